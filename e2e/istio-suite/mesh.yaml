# SPDX-License-Identifier: Apache-2.0
# What Istio's integration tests expect of an installation: the mesh configuration, and an ingress gateway.
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    accessLogFile: /dev/stdout
    defaultHttpRetryPolicy: {}
    discoverySelectors:
    - matchExpressions: [{key: istio.io/test-exclude-namespace, operator: DoesNotExist}]
    httpOnlyDeny: IGNORE
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: istio-ingressgateway-service-account, namespace: istio-system}
---
apiVersion: v1
kind: Service
metadata:
  name: istio-ingressgateway
  namespace: istio-system
  labels: {app: istio-ingressgateway, istio: ingressgateway}
spec:
  type: LoadBalancer
  selector: {app: istio-ingressgateway, istio: ingressgateway}
  ports:
  - {name: status-port, port: 15021}
  - {name: http2, port: 80, targetPort: 8080}
  - {name: https, port: 443, targetPort: 8443}
  - {name: tcp, port: 31400}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: istio-ingressgateway, namespace: istio-system}
spec:
  selector: {matchLabels: {app.kubernetes.io/name: istio-ingressgateway}}
  template:
    metadata:
      labels:
        app.kubernetes.io/name: istio-ingressgateway
        app: istio-ingressgateway
        istio: ingressgateway
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
    spec:
      serviceAccountName: istio-ingressgateway-service-account
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
        sysctls: [{name: net.ipv4.ip_unprivileged_port_start, value: "0"}]
      containers:
      - name: istio-proxy
        image: registry.invalid/culvert/waypoint:0.3.0
        args: [proxy, router]
        env:
        - {name: PROXY_MODE, value: gateway}
        - {name: ISTIO_META_CLUSTER_ID, value: $(LAB_CLUSTER_ID)}
        - {name: NETWORK, value: $(LAB_NETWORK)}
        - {name: XDS_ADDRESS, value: "istiod.istio-system.svc:15012"}
        - {name: CA_ADDRESS, value: "istiod.istio-system.svc:15012"}
        - {name: XDS_ROOT_CA, value: /var/run/secrets/istio/root-cert.pem}
        - {name: CA_ROOT_CA, value: /var/run/secrets/istio/root-cert.pem}
        - {name: CRL_PATH, value: /var/run/secrets/istio/crl/ca-crl.pem}
        - {name: AUTH_TOKEN, value: /var/run/secrets/tokens/istio-token}
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: INSTANCE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: SERVICE_ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
        readinessProbe: {httpGet: {path: /healthz/ready, port: 15021}}
        securityContext: {allowPrivilegeEscalation: false, readOnlyRootFilesystem: true, capabilities: {drop: [ALL]}}
        volumeMounts:
        - {name: roots, mountPath: /var/run/secrets/istio, readOnly: true}
        - {name: ca-crl, mountPath: /var/run/secrets/istio/crl, readOnly: true}
        - {name: token, mountPath: /var/run/secrets/tokens, readOnly: true}
      volumes:
      - {name: roots, configMap: {name: istio-ca-root-cert}}
      - {name: ca-crl, configMap: {name: istio-ca-crl, optional: true}}
      - name: token
        projected: {sources: [{serviceAccountToken: {audience: istio-ca, path: istio-token}}]}
