# SPDX-License-Identifier: Apache-2.0
# Generated from deploy/chart: `BLESS=1 scripts/test -p e2e --test render` writes this file.
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
spec:
  podSelector:
    matchLabels: {app: istiod, istio.io/rev: culvert}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {protocol: TCP, port: grpc}
  - ports:
    - {protocol: TCP, port: http}
    from:
    - podSelector: {}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
spec:
  minAvailable: 1
  selector:
    matchLabels: {app: istiod, istio.io/rev: culvert}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-clusterrole-istio-system-culvert
  labels: {app: istiod}
rules:
- apiGroups: [""]
  resources: [namespaces, nodes, pods, services]
  verbs: [list, watch]
- apiGroups: [discovery.k8s.io]
  resources: [endpointslices]
  verbs: [list, watch]
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies, peerauthentications, requestauthentications]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [destinationrules, gateways, serviceentries, virtualservices, workloadentries]
  verbs: [list, watch]
- apiGroups: [extensions.istio.io]
  resources: [trafficextensions, wasmplugins]
  verbs: [list, watch]
- apiGroups: [telemetry.istio.io]
  resources: [telemetries]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies, gatewayclasses, gateways, grpcroutes, httproutes, tcproutes, tlsroutes]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [networkpolicies]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [envoyfilters, proxyconfigs, sidecars, workloadgroups]
  verbs: [list, watch]
- apiGroups: [networking.istio.io]
  resources: [workloadgroups]
  verbs: [get]
- apiGroups: [networking.istio.io]
  resources: [workloadentries]
  verbs: [create, patch, delete]
- apiGroups: [apiextensions.k8s.io]
  resources: [customresourcedefinitions]
  verbs: [get]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get]
- apiGroups: [""]
  resources: [services/status]
  verbs: [patch]
- apiGroups: [security.istio.io]
  resources: [authorizationpolicies/status, peerauthentications/status, requestauthentications/status]
  verbs: [patch]
- apiGroups: [networking.istio.io]
  resources: [destinationrules/status, gateways/status, serviceentries/status, virtualservices/status, workloadentries/status]
  verbs: [patch]
- apiGroups: [extensions.istio.io]
  resources: [trafficextensions/status, wasmplugins/status]
  verbs: [patch]
- apiGroups: [telemetry.istio.io]
  resources: [telemetries/status]
  verbs: [patch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [backendtlspolicies/status, gatewayclasses/status, gateways/status, grpcroutes/status, httproutes/status, tcproutes/status, tlsroutes/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [services]
  verbs: [get, create, patch]
- apiGroups: [""]
  resources: [serviceaccounts]
  verbs: [list, watch, get, create, patch]
- apiGroups: [apps]
  resources: [deployments]
  verbs: [list, watch, get, create, patch]
- apiGroups: [autoscaling]
  resources: [horizontalpodautoscalers]
  verbs: [list, watch, get, create, patch, delete]
- apiGroups: [policy]
  resources: [poddisruptionbudgets]
  verbs: [list, watch, get, create, patch, delete]
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses]
  resourceNames: [istio-waypoint]
  verbs: [create, patch]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [get]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istio, istio-ca-root-cert, istio-ca-crl]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istio-ca-root-cert, istio-ca-crl]
  verbs: [create, patch]
- apiGroups: [""]
  resources: [secrets]
  verbs: [get]
- apiGroups: [gateway.networking.k8s.io]
  resources: [listenersets, referencegrants, udproutes]
  verbs: [list, watch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [listenersets/status, udproutes/status]
  verbs: [patch]
- apiGroups: [networking.k8s.io]
  resources: [ingressclasses, ingresses]
  verbs: [list, watch]
- apiGroups: [networking.k8s.io]
  resources: [ingresses/status]
  verbs: [patch]
- apiGroups: [culvert.io]
  resources: [gatewaypolicies]
  verbs: [list, watch]
- apiGroups: [culvert.io]
  resources: [gatewaypolicies/status]
  verbs: [patch]
- apiGroups: [gateway.networking.k8s.io]
  resources: [gatewayclasses]
  resourceNames: [istio]
  verbs: [create, patch]
- apiGroups: [authentication.k8s.io]
  resources: [tokenreviews]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-clusterrole-istio-system-culvert
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-clusterrole-istio-system-culvert}
subjects:
- {kind: ServiceAccount, name: istiod-culvert, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
rules:
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [cacerts, istio-ca-secret]
  verbs: [get]
- apiGroups: [""]
  resources: [secrets]
  verbs: [create]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istiod-lite-authority, istiod-lite-plugins]
  verbs: [get, create, patch]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [istiod-lite-public-keys-culvert, istiod-lite-remote-exports-culvert]
  verbs: [get, create, patch]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [list, watch]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: [istiod-lite-leader-culvert]
  verbs: [get, patch]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create, list]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istiod-culvert}
subjects:
- {kind: ServiceAccount, name: istiod-culvert, namespace: istio-system}
---
apiVersion: v1
kind: Service
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod, istio: istiod, istio.io/rev: culvert}
spec:
  selector: {app: istiod, istio.io/rev: culvert}
  ipFamilyPolicy: PreferDualStack
  ports:
  - {name: https-dns, port: 15012, targetPort: grpc, appProtocol: tls}
  - {name: http-monitoring, port: 15014, targetPort: http, appProtocol: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: istiod-culvert
  namespace: istio-system
  labels: {app: istiod, istio: istiod, istio.io/rev: culvert}
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels: {app: istiod, istio.io/rev: culvert}
  template:
    metadata:
      labels:
        app: istiod
        istio: istiod
        istio.io/rev: culvert
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "15014"
    spec:
      serviceAccountName: istiod-culvert
      priorityClassName: system-cluster-critical
      securityContext:
        runAsNonRoot: true
        runAsUser: 1337
        runAsGroup: 1337
        fsGroup: 1337
        seccompProfile: {type: RuntimeDefault}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        matchLabelKeys: [pod-template-hash]
        labelSelector:
          matchLabels: {app: istiod, istio.io/rev: culvert}
      nodeSelector: {"kubernetes.io/os":"linux"}
      containers:
      - name: discovery
        image: "registry.invalid/culvert/istiod-lite:0.2.0"
        args:
        - --source=kubernetes
        - --state=/var/lib/istiod-lite
        - --admin=127.0.0.1:8080
        - "--revision=culvert,default"
        env:
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: WAYPOINT_IMAGE, value: "registry.invalid/culvert/waypoint:0.2.0"}
        - {name: RUST_LOG, value: "info"}
        - {name: RUST_BACKTRACE, value: "1"}
        - {name: LOG_FORMAT, value: json}
        ports:
        - {name: grpc, containerPort: 15012}
        - {name: http, containerPort: 15014}
        readinessProbe:
          httpGet: {path: /ready, port: http}
          periodSeconds: 3
          timeoutSeconds: 5
        startupProbe:
          httpGet: {path: /live, port: http}
          periodSeconds: 2
          timeoutSeconds: 10
          failureThreshold: 1800
        livenessProbe:
          httpGet: {path: /live, port: http}
          initialDelaySeconds: 30
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {"cpu":"100m","memory":"256Mi"}
          limits: {"memory":"1Gi"}
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        volumeMounts:
        - {name: state, mountPath: /var/lib/istiod-lite}
      volumes:
      - name: state
        emptyDir: {sizeLimit: 16Mi}
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: istio-cni-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istio-cni-culvert
  labels: {k8s-app: istio-cni-node-culvert}
rules:
- apiGroups: [""]
  resources: [pods, namespaces]
  verbs: [list, watch]
- apiGroups: [""]
  resources: [pods/status]
  verbs: [patch]
- apiGroups: [""]
  resources: [nodes]
  verbs: [get, patch]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: [cilium-config]
  verbs: [get]
- apiGroups: [crd.projectcalico.org]
  resources: [felixconfigurations]
  resourceNames: [default]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istio-cni-culvert
  labels: {k8s-app: istio-cni-node-culvert}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istio-cni-culvert}
subjects:
- {kind: ServiceAccount, name: istio-cni-culvert, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istio-cni-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
rules:
- apiGroups: [apps]
  resources: [daemonsets]
  resourceNames: [istio-cni-node-culvert]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istio-cni-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istio-cni-culvert}
subjects:
- {kind: ServiceAccount, name: istio-cni-culvert, namespace: istio-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: istio-cni-node-culvert
  namespace: istio-system
  labels: {k8s-app: istio-cni-node-culvert}
spec:
  selector:
    matchLabels: {k8s-app: istio-cni-node-culvert}
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxUnavailable: 1}
  template:
    metadata:
      labels:
        k8s-app: istio-cni-node-culvert
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "15014"
    spec:
      serviceAccountName: istio-cni-culvert
      priorityClassName: system-node-critical
      hostNetwork: true
      terminationGracePeriodSeconds: 30
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
        appArmorProfile: {type: Unconfined}
      containers:
      - name: install-cni
        image: "registry.invalid/culvert/redirect:0.2.0"
        args:
        - --source=kubernetes
        - --node-name=$(NODE_NAME)
        - --run-dir=/var/run/istio-cni
        - --ztunnel-socket=/var/run/ztunnel/ztunnel.sock
        - --host-root=/host
        - --cni-net-dir=/host/etc/cni/net.d
        - --cni-bin-dir=/host/opt/cni/bin
        - --health=127.0.0.1:8000
        - --monitoring=[::]:15014
        env:
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: KUBELET_PROBES, value: tagged}
        - {name: DAEMON_SET_NAME, value: istio-cni-node-culvert}
        - {name: RUST_LOG, value: "info"}
        - {name: RUST_BACKTRACE, value: "1"}
        - {name: LOG_FORMAT, value: json}
        ports:
        - {name: metrics, containerPort: 15014}
        readinessProbe:
          httpGet: {path: /readyz, port: 8000, host: 127.0.0.1}
        livenessProbe:
          httpGet: {path: /healthz, port: 8000, host: 127.0.0.1}
          periodSeconds: 30
          timeoutSeconds: 10
          failureThreshold: 4
        resources:
          requests: {"cpu":"100m","memory":"100Mi"}
        securityContext:
          runAsUser: 0
          runAsGroup: 0
          privileged: false
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL], add: [NET_ADMIN, NET_RAW, SYS_PTRACE, SYS_ADMIN, DAC_OVERRIDE]}
        volumeMounts:
        - {name: run, mountPath: /var/run/istio-cni}
        - {name: ztunnel, mountPath: /var/run/ztunnel}
        - {name: cni-net, mountPath: /host/etc/cni/net.d}
        - {name: cni-bin, mountPath: /host/opt/cni/bin}
        - {name: proc, mountPath: /host/proc, readOnly: true}
        - {name: netns, mountPath: "/host/var/run/netns", mountPropagation: HostToContainer}
      volumes:
      - name: run
        hostPath: {path: /var/run/istio-cni, type: DirectoryOrCreate}
      - name: ztunnel
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      - name: cni-net
        hostPath: {path: "/etc/cni/net.d", type: DirectoryOrCreate}
      - name: cni-bin
        hostPath: {path: "/opt/cni/bin", type: DirectoryOrCreate}
      - name: proc
        hostPath: {path: /proc, type: Directory}
      - name: netns
        hostPath: {path: "/var/run/netns", type: DirectoryOrCreate}
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: istio-cni-own-node-culvert
  labels: {k8s-app: istio-cni-node-culvert}
spec:
  failurePolicy: Fail
  matchConstraints:
    resourceRules:
    - {apiGroups: [""], apiVersions: [v1], operations: [UPDATE], resources: [nodes, pods/status]}
  matchConditions:
  - name: by-an-agent
    expression: request.userInfo.username == "system:serviceaccount:istio-system:istio-cni-culvert"
  variables:
  - name: node
    expression: request.userInfo.extra[?"authentication.kubernetes.io/node-name"].orValue(["none"])[0]
  - name: isNode
    expression: request.resource.resource == "nodes"
  - name: annotations
    expression: object.metadata.?annotations.orValue({})
  - name: oldAnnotations
    expression: oldObject.metadata.?annotations.orValue({})
  validations:
  - expression: 'variables.isNode ? object.metadata.name == variables.node : object.spec.?nodeName.orValue("") == variables.node'
    message: an agent may modify only its own node and the pods on it
    reason: Forbidden
  - expression: >-
      object.metadata.?labels == oldObject.metadata.?labels
      && object.metadata.?finalizers == oldObject.metadata.?finalizers
      && object.metadata.?ownerReferences == oldObject.metadata.?ownerReferences
    message: an agent may not modify labels, finalizers or owner references
    reason: Forbidden
  - expression: >-
      !variables.isNode || (
      object.spec.?taints.orValue([]) == oldObject.spec.?taints.orValue([]).filter(taint, taint.key != "cni.istio.io/not-ready")
      && object.spec.?unschedulable == oldObject.spec.?unschedulable
      && object.spec.?providerID == oldObject.spec.?providerID
      && object.spec.?podCIDR == oldObject.spec.?podCIDR
      && object.spec.?podCIDRs == oldObject.spec.?podCIDRs
      && object.spec.?configSource == oldObject.spec.?configSource
      && variables.annotations == variables.oldAnnotations)
    message: on a node, an agent may only remove the taint cni.istio.io/not-ready
    reason: Forbidden
  - expression: >-
      variables.isNode || (
      object.?status == oldObject.?status
      && variables.annotations.all(key, key in ["ambient.istio.io/redirection", "culvert.io/udp-redirection"]
      || variables.oldAnnotations[?key] == optional.of(variables.annotations[key]))
      && variables.oldAnnotations.all(key, key in ["ambient.istio.io/redirection", "culvert.io/udp-redirection"] || key in variables.annotations))
    message: on a pod, an agent may modify only the annotation ambient.istio.io/redirection and its counterpart for UDP
    reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: istio-cni-own-node-culvert
  labels: {k8s-app: istio-cni-node-culvert}
spec:
  policyName: istio-cni-own-node-culvert
  validationActions: [Deny]
---
apiVersion: v1
kind: ServiceAccount
metadata:
  name: ztunnel-culvert
  namespace: istio-system
  labels: {app: ztunnel-culvert}
automountServiceAccountToken: false
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: ztunnel-culvert
  namespace: istio-system
  labels: {app: ztunnel-culvert}
spec:
  selector:
    matchLabels: {app: ztunnel-culvert}
  minReadySeconds: 5
  updateStrategy:
    type: RollingUpdate
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  template:
    metadata:
      labels:
        app: ztunnel-culvert
        istio.io/dataplane-mode: none
        sidecar.istio.io/inject: "false"
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "15020"
    spec:
      serviceAccountName: ztunnel-culvert
      priorityClassName: system-node-critical
      terminationGracePeriodSeconds: 30
      nodeSelector: {"kubernetes.io/os":"linux"}
      tolerations:
      - {effect: NoSchedule, operator: Exists}
      - {effect: NoExecute, operator: Exists}
      - {key: CriticalAddonsOnly, operator: Exists}
      securityContext:
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: istio-proxy
        image: "registry.invalid/culvert/ztunnel:0.2.0"
        args: [proxy, ztunnel]
        env:
        - {name: CA_ADDRESS, value: "istiod-culvert.istio-system.svc:15012"}
        - {name: XDS_ADDRESS, value: "istiod-culvert.istio-system.svc:15012"}
        - {name: CA_ROOT_CA, value: /var/run/secrets/istio/root-cert.pem}
        - {name: XDS_ROOT_CA, value: /var/run/secrets/istio/root-cert.pem}
        - {name: CRL_PATH, value: /var/run/secrets/istio/crl/ca-crl.pem}
        - {name: AUTH_TOKEN, value: /var/run/secrets/tokens/istio-token}
        - {name: INPOD_UDS, value: /var/run/ztunnel/ztunnel.sock}
        - {name: ISTIO_META_CLUSTER_ID, value: "Kubernetes"}
        - {name: ISTIO_META_ENABLE_HBONE, value: "true"}
        - {name: TERMINATION_GRACE_PERIOD_SECONDS, value: "30"}
        - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
        - {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
        - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
        - {name: INSTANCE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
        - {name: ZTUNNEL_RESOURCE_CPU_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}
        - {name: RUST_LOG, value: "info"}
        - {name: RUST_BACKTRACE, value: "1"}
        - {name: LOG_FORMAT, value: json}
        ports:
        - {name: ztunnel-stats, containerPort: 15020}
        - {name: ready, containerPort: 15021}
        readinessProbe:
          httpGet: {path: /healthz/ready, port: ready}
          periodSeconds: 2
          failureThreshold: 15
        resources:
          requests: {"cpu":"200m","memory":"512Mi"}
        securityContext:
          runAsUser: 0
          runAsGroup: 1337
          privileged: false
          allowPrivilegeEscalation: true
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL], add: [NET_ADMIN, SYS_ADMIN, NET_RAW]}
        volumeMounts:
        - {name: roots, mountPath: /var/run/secrets/istio, readOnly: true}
        - {name: ca-crl, mountPath: /var/run/secrets/istio/crl, readOnly: true}
        - {name: token, mountPath: /var/run/secrets/tokens, readOnly: true}
        - {name: sockets, mountPath: /var/run/ztunnel}
        - {name: tmp, mountPath: /tmp}
      volumes:
      - name: roots
        configMap: {name: istio-ca-root-cert}
      - name: ca-crl
        configMap: {name: istio-ca-crl, optional: true}
      - name: token
        projected:
          sources:
          - serviceAccountToken: {audience: istio-ca, expirationSeconds: 43200, path: istio-token}
      - name: sockets
        hostPath: {path: /var/run/ztunnel, type: DirectoryOrCreate}
      - name: tmp
        emptyDir: {}
