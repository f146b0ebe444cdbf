# SPDX-License-Identifier: Apache-2.0
# The mesh's per-node components: the proxy and the node agent, with the capabilities, labels and annotations of deploy/base.
# $(LAB_...) are placeholders for the lab's paths and settings. The agent's token is for the API server, if the lab has one.
apiVersion: v1
kind: ServiceAccount
metadata: {name: ztunnel, namespace: istio-system}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: istio-cni, namespace: istio-system}
automountServiceAccountToken: false
---
apiVersion: v1
kind: Pod
metadata:
  name: istio-cni-node-a
  namespace: istio-system
  labels: {k8s-app: istio-cni-node, istio.io/dataplane-mode: none, sidecar.istio.io/inject: "false"}
  annotations: {prometheus.io/scrape: "true", prometheus.io/port: "15014"}
spec:
  nodeName: node-a
  hostNetwork: true
  serviceAccountName: istio-cni
  terminationGracePeriodSeconds: 5
  volumes:
  - name: api
    projected: {sources: [{serviceAccountToken: {path: token}}]}
  containers:
  - name: install-cni
    image: culvert/redirect
    args:
    - --source=$(LAB_SOURCE)
    - --kubeconfig=$(LAB_KUBECONFIG)
    - --node-name=$(NODE_NAME)
    - --run-dir=$(LAB_NODE_DIR)/istio-cni
    - --ztunnel-socket=$(LAB_NODE_DIR)/ztunnel.sock
    - --health=0.0.0.0:8000
    env:
    - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: RUST_LOG, value: info}
    - {name: RUST_BACKTRACE, value: "1"}
    - {name: TRAFFIC_EXCLUSION_NAMESPACES, value: excluding}
    securityContext:
      capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, SYS_PTRACE, SYS_ADMIN, DAC_OVERRIDE]}
    readinessProbe: {httpGet: {path: /readyz, port: 8000}}
---
apiVersion: v1
kind: Pod
metadata:
  name: ztunnel-a
  namespace: istio-system
  labels: {app: ztunnel, istio.io/dataplane-mode: none, sidecar.istio.io/inject: "false"}
  annotations: {prometheus.io/scrape: "true", prometheus.io/port: "15020"}
spec:
  nodeName: node-a
  hostNetwork: true
  serviceAccountName: ztunnel
  terminationGracePeriodSeconds: 30
  volumes:
  - name: tokens
    projected: {sources: [{serviceAccountToken: {audience: istio-ca, expirationSeconds: 43200, path: istio-token}}]}
  containers:
  - name: istio-proxy
    image: culvert/ztunnel
    args: [proxy, ztunnel]
    env:
    - {name: CA_ADDRESS, value: $(LAB_CONTROL_PLANE)}
    - {name: XDS_ADDRESS, value: $(LAB_CONTROL_PLANE)}
    - {name: CA_ROOT_CA, value: $(LAB_ROOT_CERTIFICATES)}
    - {name: XDS_ROOT_CA, value: $(LAB_ROOT_CERTIFICATES)}
    - {name: AUTH_TOKEN, value: $(LAB_VOLUMES)/tokens/istio-token}
    - {name: INPOD_UDS, value: $(LAB_NODE_DIR)/ztunnel.sock}
    - {name: ISTIO_META_CLUSTER_ID, value: $(LAB_CLUSTER_ID)}
    - {name: NETWORK, value: $(LAB_NETWORK)}
    - {name: INPOD_ENABLED, value: "true"}
    - {name: HBONE_ENGINE, value: $(LAB_HBONE_ENGINE)}
    - {name: ISTIO_META_ENABLE_HBONE, value: "true"}
    - {name: TERMINATION_GRACE_PERIOD_SECONDS, value: "30"}
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: INSTANCE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: SERVICE_ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
    - {name: LOG_FORMAT, value: json}
    - {name: RUST_LOG, value: info}
    - {name: RUST_BACKTRACE, value: "1"}
    - {name: AUTHZ_POLICY_INFO_LOGGING, value: "true"}
    securityContext:
      capabilities: {drop: [ALL], add: [NET_ADMIN, SYS_ADMIN, NET_RAW]}
    readinessProbe: {httpGet: {path: /healthz/ready, port: 15021}}
---
apiVersion: v1
kind: Pod
metadata:
  name: istio-cni-node-b
  namespace: istio-system
  labels: {k8s-app: istio-cni-node, istio.io/dataplane-mode: none, sidecar.istio.io/inject: "false"}
  annotations: {prometheus.io/scrape: "true", prometheus.io/port: "15014"}
spec:
  nodeName: node-b
  hostNetwork: true
  serviceAccountName: istio-cni
  terminationGracePeriodSeconds: 5
  volumes:
  - name: api
    projected: {sources: [{serviceAccountToken: {path: token}}]}
  containers:
  - name: install-cni
    image: culvert/redirect
    args:
    - --source=$(LAB_SOURCE)
    - --kubeconfig=$(LAB_KUBECONFIG)
    - --node-name=$(NODE_NAME)
    - --run-dir=$(LAB_NODE_DIR)/istio-cni
    - --ztunnel-socket=$(LAB_NODE_DIR)/ztunnel.sock
    - --health=0.0.0.0:8000
    env:
    - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: RUST_LOG, value: info}
    - {name: RUST_BACKTRACE, value: "1"}
    - {name: TRAFFIC_EXCLUSION_NAMESPACES, value: excluding}
    securityContext:
      capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, SYS_PTRACE, SYS_ADMIN, DAC_OVERRIDE]}
    readinessProbe: {httpGet: {path: /readyz, port: 8000}}
---
apiVersion: v1
kind: Pod
metadata:
  name: ztunnel-b
  namespace: istio-system
  labels: {app: ztunnel, istio.io/dataplane-mode: none, sidecar.istio.io/inject: "false"}
  annotations: {prometheus.io/scrape: "true", prometheus.io/port: "15020"}
spec:
  nodeName: node-b
  hostNetwork: true
  serviceAccountName: ztunnel
  terminationGracePeriodSeconds: 30
  volumes:
  - name: tokens
    projected: {sources: [{serviceAccountToken: {audience: istio-ca, expirationSeconds: 43200, path: istio-token}}]}
  containers:
  - name: istio-proxy
    image: culvert/ztunnel
    args: [proxy, ztunnel]
    env:
    - {name: CA_ADDRESS, value: $(LAB_CONTROL_PLANE)}
    - {name: XDS_ADDRESS, value: $(LAB_CONTROL_PLANE)}
    - {name: CA_ROOT_CA, value: $(LAB_ROOT_CERTIFICATES)}
    - {name: XDS_ROOT_CA, value: $(LAB_ROOT_CERTIFICATES)}
    - {name: AUTH_TOKEN, value: $(LAB_VOLUMES)/tokens/istio-token}
    - {name: INPOD_UDS, value: $(LAB_NODE_DIR)/ztunnel.sock}
    - {name: ISTIO_META_CLUSTER_ID, value: $(LAB_CLUSTER_ID)}
    - {name: NETWORK, value: $(LAB_NETWORK)}
    - {name: INPOD_ENABLED, value: "true"}
    - {name: HBONE_ENGINE, value: $(LAB_HBONE_ENGINE)}
    - {name: ISTIO_META_ENABLE_HBONE, value: "true"}
    - {name: TERMINATION_GRACE_PERIOD_SECONDS, value: "30"}
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
    - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
    - {name: INSTANCE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
    - {name: SERVICE_ACCOUNT, valueFrom: {fieldRef: {fieldPath: spec.serviceAccountName}}}
    - {name: LOG_FORMAT, value: json}
    - {name: RUST_LOG, value: info}
    - {name: RUST_BACKTRACE, value: "1"}
    - {name: AUTHZ_POLICY_INFO_LOGGING, value: "true"}
    securityContext:
      capabilities: {drop: [ALL], add: [NET_ADMIN, SYS_ADMIN, NET_RAW]}
    readinessProbe: {httpGet: {path: /healthz/ready, port: 15021}}
