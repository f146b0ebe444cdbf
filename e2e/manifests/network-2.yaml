# SPDX-License-Identifier: Apache-2.0
# The second cluster's network and its east-west gateway, on the address of node-b.
apiVersion: v1
kind: Namespace
metadata: {name: istio-system, labels: {topology.istio.io/network: network-2}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: istio-eastwestgateway, namespace: istio-system}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: istio-eastwestgateway, namespace: istio-system, labels: {topology.istio.io/network: network-2}}
spec:
  gatewayClassName: istio-east-west
  listeners: [{name: mesh, port: 15008, protocol: HBONE, tls: {mode: Terminate}}]
---
apiVersion: v1
kind: Pod
metadata:
  name: gateway-b
  namespace: istio-system
  labels: {gateway.networking.k8s.io/gateway-name: istio-eastwestgateway, istio.io/dataplane-mode: none}
spec:
  nodeName: node-b
  hostNetwork: true
  serviceAccountName: istio-eastwestgateway
  terminationGracePeriodSeconds: 3
  volumes:
  - name: tokens
    projected: {sources: [{serviceAccountToken: {audience: istio-ca, expirationSeconds: 43200, path: istio-token}}]}
  containers:
  - name: gateway
    image: culvert/gateway
    args:
    - --account=$(NAMESPACE)/$(ACCOUNT)
    - --control-plane=$(LAB_CONTROL_PLANE)
    - --cluster-id=$(LAB_CLUSTER_ID)
    - --token=$(LAB_VOLUMES)/tokens/istio-token
    - --roots=$(LAB_ROOT_CERTIFICATES)
    - --pod=$(POD_NAME)
    - --network=$(LAB_NETWORK)
    env:
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
    securityContext: {capabilities: {drop: [ALL]}}
    readinessProbe: {tcpSocket: {port: 15008}}
