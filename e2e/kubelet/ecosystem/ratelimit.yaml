# SPDX-License-Identifier: Apache-2.0
# envoyproxy/ratelimit with Redis, which only the gateway may call, and a route for each kind of limit.
apiVersion: v1
kind: ConfigMap
metadata: {name: ratelimit, namespace: tools}
data:
  culvert.yaml: |
    domain: culvert
    descriptors: []
---
apiVersion: v1
kind: Service
metadata: {name: ratelimit, namespace: tools}
spec:
  selector: {app: ratelimit}
  ports: [{name: grpc, port: 8081}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: ratelimit, namespace: tools}
spec:
  selector: {matchLabels: {app: ratelimit}}
  rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/edge-istio]}}]}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: ratelimit, namespace: tools}
spec:
  selector: {matchLabels: {app: ratelimit}}
  template:
    metadata: {labels: {app: ratelimit}}
    spec:
      terminationGracePeriodSeconds: 2
      initContainers:
      - name: redis
        image: registry.invalid/curl:1
        restartPolicy: Always
        command: [redis-server, --save, ""]
        startupProbe: {tcpSocket: {port: 6379}, periodSeconds: 1, failureThreshold: 60}
      containers:
      - name: ratelimit
        image: registry.invalid/curl:1
        command: [ratelimit]
        env:
        - {name: REDIS_SOCKET_TYPE, value: tcp}
        - {name: REDIS_URL, value: "127.0.0.1:6379"}
        - {name: USE_STATSD, value: "false"}
        - {name: RUNTIME_ROOT, value: /data}
        - {name: RUNTIME_SUBDIRECTORY, value: ratelimit}
        - {name: RUNTIME_WATCH_ROOT, value: "false"}
        - {name: RUNTIME_IGNOREDOTFILES, value: "true"}
        readinessProbe: {httpGet: {path: /healthcheck, port: 8080}, periodSeconds: 1}
        volumeMounts: [{name: config, mountPath: /data/ratelimit/config}]
      volumes: [{name: config, configMap: {name: ratelimit}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: warm, namespace: shop, annotations: {culvert.io/rate-limit: "1000/1s; server=shared"}}
spec: {parentRefs: [{name: edge}], rules: [{matches: [{path: {value: /warm}}], backendRefs: [{name: server, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: alone, namespace: shop, annotations: {culvert.io/rate-limit: "10/24h; by=header:x-key"}}
spec: {parentRefs: [{name: edge}], rules: [{matches: [{path: {value: /alone}}], backendRefs: [{name: server, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: shared, namespace: shop, annotations: {culvert.io/rate-limit: "10/24h; by=header:x-key; server=shared"}}
spec: {parentRefs: [{name: edge}], rules: [{matches: [{path: {value: /shared}}], backendRefs: [{name: server, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: open, namespace: shop, annotations: {culvert.io/rate-limit: "10/24h; by=header:x-key; server=open"}}
spec: {parentRefs: [{name: edge}], rules: [{matches: [{path: {value: /open}}], backendRefs: [{name: server, port: 80}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: misnamed, namespace: shop, annotations: {culvert.io/rate-limit: "10/24h; server=misnamed"}}
spec: {parentRefs: [{name: edge}], rules: [{matches: [{path: {value: /misnamed}}], backendRefs: [{name: server, port: 80}]}]}
