{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- $settings := include "culvert.settings" . | fromJson }}
{{- $suffix := $settings.suffix }}
{{- if $settings.linkerd }}
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: istiod-linkerd
  labels: {app: istiod}
rules:
# Linkerd's resources. The cluster keeps Linkerd's own CRDs.
- apiGroups: [policy.linkerd.io]
  resources: [authorizationpolicies, egressnetworks, httplocalratelimitpolicies, httproutes, meshtlsauthentications, networkauthentications, serverauthorizations, servers]
  verbs: [list, watch]
- apiGroups: [linkerd.io]
  resources: [serviceprofiles]
  verbs: [list, watch]
- apiGroups: [workload.linkerd.io]
  resources: [externalworkloads]
  verbs: [list, watch]
- apiGroups: [policy.linkerd.io]
  resources: [egressnetworks/status, httplocalratelimitpolicies/status, httproutes/status]
  verbs: [patch]
# The injector reads a new pod's namespace, which may be newer than the watched state.
- apiGroups: [""]
  resources: [namespaces]
  verbs: [get]
# The caBundle of the webhooks follows Linkerd's trust anchors.
- apiGroups: [admissionregistration.k8s.io]
  resources: [mutatingwebhookconfigurations]
  resourceNames: [culvert-linkerd-injector, linkerd-proxy-injector-webhook-config]
  verbs: [get, patch]
- apiGroups: [admissionregistration.k8s.io]
  resources: [validatingwebhookconfigurations]
  resourceNames: [culvert-linkerd-validator]
  verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: istiod-linkerd
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: istiod-linkerd}
subjects:
- {kind: ServiceAccount, name: istiod{{ $suffix }}, namespace: istio-system}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: istiod-linkerd
  namespace: {{ $settings.linkerd.namespace | default "linkerd" | quote }}
  labels: {app: istiod}
rules:
# The CA signs with Linkerd's issuer. The base role already allows reading the trust anchors' ConfigMap by name.
- apiGroups: [""]
  resources: [secrets]
  resourceNames: [linkerd-identity-issuer]
  verbs: [get]
# IssuerUpdated.
- apiGroups: [""]
  resources: [events]
  verbs: [create]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: istiod-linkerd
  namespace: {{ $settings.linkerd.namespace | default "linkerd" | quote }}
  labels: {app: istiod}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: istiod-linkerd}
subjects:
- {kind: ServiceAccount, name: istiod{{ $suffix }}, namespace: istio-system}
---
# Sidecars and the API server can reach Linkerd's APIs and the injector. All four ports use TLS.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: istiod-linkerd
  namespace: istio-system
  labels: {app: istiod}
spec:
  podSelector:
    matchLabels: {app: istiod{{ if $suffix }}, istio.io/rev: culvert{{ end }}}
  policyTypes: [Ingress]
  ingress:
  - ports:
    - {protocol: TCP, port: l5d-identity}
    - {protocol: TCP, port: l5d-destination}
    - {protocol: TCP, port: l5d-policy}
    - {protocol: TCP, port: linkerd-inject}
---
# The takeover points Linkerd's names at these Services. Each has one port, because a sidecar takes the port from any SRV
# record of the name.
apiVersion: v1
kind: Service
metadata:
  name: istiod-l5d-identity
  namespace: istio-system
  labels: {app: istiod}
spec:
  clusterIP: None
  selector: {app: istiod{{ if $suffix }}, istio.io/rev: culvert{{ end }}}
  ports:
  - {name: grpc, port: 8080, targetPort: l5d-identity, appProtocol: tls}
---
apiVersion: v1
kind: Service
metadata:
  name: istiod-l5d-destination
  namespace: istio-system
  labels: {app: istiod}
spec:
  clusterIP: None
  selector: {app: istiod{{ if $suffix }}, istio.io/rev: culvert{{ end }}}
  ports:
  - {name: grpc, port: 8086, targetPort: l5d-destination, appProtocol: tls}
---
apiVersion: v1
kind: Service
metadata:
  name: istiod-l5d-policy
  namespace: istio-system
  labels: {app: istiod}
spec:
  clusterIP: None
  selector: {app: istiod{{ if $suffix }}, istio.io/rev: culvert{{ end }}}
  ports:
  - {name: grpc, port: 8090, targetPort: l5d-policy, appProtocol: tls}
{{- end }}
