# SPDX-License-Identifier: Apache-2.0
# A TLS server in the mesh, behind a passthrough listener of a second east-west gateway.
apiVersion: v1
kind: Pod
metadata: {name: api, namespace: strict, labels: {app: api}}
spec:
  nodeName: node-b
  terminationGracePeriodSeconds: 1
  volumes: [{name: tls, configMap: {name: api}}]
  containers:
  - name: app
    image: culvert/app
    args: [https=8443]
    env: [{name: TLS_FILE, value: /etc/tls/tls.pem}]
    volumeMounts: [{name: tls, mountPath: /etc/tls}]
---
apiVersion: v1
kind: Service
metadata: {name: api, namespace: strict}
spec: {selector: {app: api}, ports: [{name: tls, port: 443, targetPort: 8443}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: passthrough, namespace: istio-system, labels: {topology.istio.io/network: network-2}}
spec:
  gatewayClassName: istio-east-west
  addresses: [{type: IPAddress, value: 10.77.4.9}]
  listeners:
  - name: mesh
    port: 15008
    protocol: HBONE
    tls: {mode: Terminate, options: {gateway.istio.io/tls-terminate-mode: ISTIO_MUTUAL}}
  - {name: api, port: 443, protocol: TLS, tls: {mode: Passthrough}, allowedRoutes: {namespaces: {from: All}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: api, namespace: strict}
spec:
  parentRefs: [{name: passthrough, namespace: istio-system, sectionName: api}]
  hostnames: [api.lab.example]
  rules: [{backendRefs: [{name: api, port: 443}]}]
