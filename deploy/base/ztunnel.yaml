# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 cargo test -p chart` writes this file.
# The node proxy. It makes no requests to the API server, so its service account has no role.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ztunnel
  namespace: istio-system
  labels: {app: ztunnel}
# It uses only the projected token below, for the control plane.
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ztunnel
  namespace: istio-system
  # Kiali recognizes ambient mode by the second label.
  labels: {app: ztunnel, app.kubernetes.io/name: ztunnel}
spec:
  selector:
    matchLabels: {app: ztunnel}
  # The new pod takes over the listeners, and becomes ready 5 s later. The old pod resumes if it fails before that, and is
  # otherwise terminated and moves its open connections. Do not add minReadySeconds, which can stall a rollout with maxSurge.
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {"maxSurge":1,"maxUnavailable":0}
  template:
    metadata:
      labels:
        app: ztunnel
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations: {"prometheus.io/port":"15020","prometheus.io/scrape":"true"}
    spec:
      serviceAccountName: ztunnel
      priorityClassName: "system-node-critical"
      # The time to move open connections to the new pod, and to drain those that cannot move.
      terminationGracePeriodSeconds: 30
      nodeSelector: {"kubernetes.io/os":"linux"}
      # Pods of the mesh may run on any node.
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: istio-proxy
        image: "registry.invalid/culvert/ztunnel:0.3.0"
        args: [proxy, ztunnel]
        env:
        - {"name":"CA_ADDRESS","value":"istiod.istio-system.svc:15012"}
        - {"name":"XDS_ADDRESS","value":"istiod.istio-system.svc:15012"}
        - {"name":"CA_ROOT_CA","value":"/var/run/secrets/istio/root-cert.pem"}
        - {"name":"XDS_ROOT_CA","value":"/var/run/secrets/istio/root-cert.pem"}
        - {"name":"CRL_PATH","value":"/var/run/secrets/istio/crl/ca-crl.pem"}
        - {"name":"AUTH_TOKEN","value":"/var/run/secrets/tokens/istio-token"}
        - {"name":"INPOD_UDS","value":"/var/run/ztunnel/ztunnel.sock"}
        - {"name":"ISTIO_META_CLUSTER_ID","value":"Kubernetes"}
        - {"name":"ISTIO_META_ENABLE_HBONE","value":"true"}
        - {"name":"TERMINATION_GRACE_PERIOD_SECONDS","value":"30"}
        - {"name":"POD_NAME","valueFrom":{"fieldRef":{"fieldPath":"metadata.name"}}}
        - {"name":"POD_NAMESPACE","valueFrom":{"fieldRef":{"fieldPath":"metadata.namespace"}}}
        - {"name":"NODE_NAME","valueFrom":{"fieldRef":{"fieldPath":"spec.nodeName"}}}
        - {"name":"INSTANCE_IP","valueFrom":{"fieldRef":{"fieldPath":"status.podIP"}}}
        - {"name":"ZTUNNEL_RESOURCE_CPU_REQUEST","valueFrom":{"resourceFieldRef":{"divisor":"1","resource":"requests.cpu"}}}
        - {"name":"RUST_LOG","value":"info"}
        - {"name":"RUST_BACKTRACE","value":"1"}
        - {"name":"LOG_FORMAT","value":"json"}
        ports:
        - {name: ztunnel-stats, containerPort: 15020}
        - {name: ready, containerPort: 15021}
        readinessProbe:
          httpGet: {path: /healthz/ready, port: ready}
          # A rollout waits for the first success on each node. It deletes an unready old pod without waiting for the new one.
          periodSeconds: 2
          failureThreshold: 15
        # No liveness probe: a restart would reset every connection on the node.
        resources:
          requests: {"cpu":"200m","memory":"512Mi"}
        securityContext:
          # Root, to hold the capabilities. Istio's group ID identifies the proxy's traffic.
          runAsUser: 0
          runAsGroup: 1337
          privileged: false
          # Implied by SYS_ADMIN; the API server rejects `false`.
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          # SYS_ADMIN: to enter pod network namespaces. NET_ADMIN: for socket marks and transparent sockets there. NET_RAW:
          # to bind to a client's address.
          capabilities: {drop: [ALL], add: [NET_ADMIN, SYS_ADMIN, NET_RAW]}
        volumeMounts:
        - {name: roots, mountPath: /var/run/secrets/istio, readOnly: true}
        - {name: ca-crl, mountPath: /var/run/secrets/istio/crl, readOnly: true}
        - {name: token, mountPath: /var/run/secrets/tokens, readOnly: true}
        - {name: sockets, mountPath: /var/run/ztunnel}
        - {name: tmp, mountPath: /tmp}
      volumes:
      # Written by the control plane. The pod does not start until it exists.
      - name: roots
        configMap: {name: istio-ca-root-cert}
      # Revocation lists. The control plane writes it once the CA has any.
      - name: ca-crl
        configMap: {name: istio-ca-crl, optional: true}
      - name: token
        projected:
          sources:
          - serviceAccountToken: {audience: istio-ca, expirationSeconds: 43200, path: istio-token}
      # Holds the node agent's socket and ztunnel's hot restart socket.
      - name: sockets
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      - name: tmp
        emptyDir: {}
