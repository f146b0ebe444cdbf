{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}

{{- /* A container's variables. The arguments are the context, the settings, the name of a list below, and the workload's `env`,
whose entries replace those of the same name. They come last, so that they can refer to the others as $(NAME). */ -}}
{{- define "culvert.env" -}}
{{- $context := dict "Values" (first .).Values "Chart" (first .).Chart "settings" (index . 1) }}
{{- $given := last . | default dict }}
{{- range print (include (print "culvert.env." (index . 2)) $context) (include "culvert.env.logs" $context) | fromYamlArray }}
{{- if not (hasKey $given .name) }}
        - {{ toJson . }}
{{- end }}
{{- end }}
{{- /* Helm reads a number in a values file as a float, which `toString` would print with an exponent. */}}
{{- range $name, $value := $given }}
        - {{ dict "name" $name "value" (kindIs "string" $value | ternary $value (toJson $value)) | toJson }}
{{- end }}
{{- end }}

{{- define "culvert.env.logs" }}
- {name: RUST_LOG, value: {{ .Values.logLevel | quote }}}
- {name: RUST_BACKTRACE, value: "1"}
- {name: LOG_FORMAT, value: json}
{{- end }}

{{- define "culvert.env.istiod" }}
# This replica's holder identity in the Lease.
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
# Without it, Kiali takes the control plane for that of another cluster.
- {name: CLUSTER_ID, value: {{ .settings.clusterId | default "Kubernetes" | quote }}}
# The image deployed for Gateways of class istio-waypoint and istio.
- {name: WAYPOINT_IMAGE, value: {{ include "culvert.image" (list $ "waypoint") | quote }}}
{{- with .settings.pullSecrets }}
- {name: WAYPOINT_IMAGE_PULL_SECRETS, value: {{ join "," . | quote }}}
{{- end }}
{{- with .settings.pullPolicy }}
- {name: WAYPOINT_IMAGE_PULL_POLICY, value: {{ quote . }}}
{{- end }}
{{- if .settings.openshift }}
- {name: PLATFORM, value: openshift}
{{- end }}
{{- if .settings.multiCluster }}
- {name: AMBIENT_ENABLE_MULTI_NETWORK, value: "true"}
{{- end }}
{{- with .settings.remoteTrustDomains }}
- {name: REMOTE_TRUST_DOMAINS, value: {{ quote . }}}
{{- end }}
{{- with .settings.network }}
- {name: NETWORK, value: {{ quote . }}}
{{- end }}
{{- if .settings.enforcesNetworkPolicy }}
- {name: ENFORCE_NETWORK_POLICY, value: "true"}
{{- if .settings.ipam.ciliumPolicies }}
- {name: ENFORCE_CILIUM_NETWORK_POLICY, value: "true"}
{{- end }}
{{- end }}
{{- with (.Values.capture).trafficExclusionNamespaces }}
- {name: TRAFFIC_EXCLUSION_NAMESPACES, value: {{ join "," . | quote }}}
{{- end }}
{{- if ne ((.Values.egress).mode | default "allow") "allow" }}
- {name: EGRESS_MODE, value: {{ quote .Values.egress.mode }}}
{{- end }}
{{- with (.Values.egress).serviceEntryNamespaces }}
- {name: EGRESS_SERVICE_ENTRY_NAMESPACES, value: {{ join "," . | quote }}}
{{- end }}
{{- with .settings.externalCa }}
- {name: EXTERNAL_CA_ADDRESS, value: {{ quote . }}}
{{- end }}
{{- with .settings.spire }}
- {name: SPIRE_SOCKET, value: "/var/run/secrets/workload-spiffe-uds/{{ .socketName }}"}
- {name: SPIRE_CSI_DRIVER, value: {{ quote .csiDriver }}}
{{- end }}
{{- if .Values.istiod.watchSecrets }}
- {name: WATCH_SECRETS, value: "true"}
{{- end }}
{{- if .settings.ipam.cidrGroups }}
- {name: CIDR_GROUPS_ENABLED, value: "true"}
{{- end }}
{{- with .settings.linkerd }}
- {name: LINKERD_ENABLED, value: "true"}
- {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
{{- if .injectEnrols }}
- {name: LINKERD_INJECT_ENROLS, value: "true"}
{{- end }}
{{- range $name, $value := dict "NAMESPACE" .namespace "TRUST_DOMAIN" .trustDomain "DEFAULT_INBOUND_POLICY" .defaultInboundPolicy "CLUSTER_NETWORKS" .clusterNetworks "OPAQUE_PORTS" .opaquePorts }}
{{- with $value }}
- {name: LINKERD_{{ $name }}, value: {{ quote . }}}
{{- end }}
{{- end }}
{{- end }}
{{- with .settings.clusterDomain }}
- {name: CLUSTER_DOMAIN, value: {{ quote . }}}
{{- end }}
{{- end }}

{{- define "culvert.env.cni" }}
- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
# Probes keep the node's source address. `rewritten` is Istio's method, and the fallback if the kernel cannot tag.
- {name: KUBELET_PROBES, value: tagged}
{{- with (.Values.capture).trafficExclusionNamespaces }}
- {name: TRAFFIC_EXCLUSION_NAMESPACES, value: {{ join "," . | quote }}}
{{- end }}
{{- if ne ((.Values.egress).mode | default "allow") "allow" }}
- {name: EGRESS_MODE, value: {{ quote .Values.egress.mode }}}
{{- end }}
{{- if (.Values.udp).enabled }}
# For the preflight.
- {name: ENABLE_UDP, value: "true"}
{{- end }}
{{- with .settings.customTaint }}
- {name: PILOT_NODE_UNTAINT_CONTROLLERS_TAINT_NAME, value: {{ quote . }}}
{{- end }}
{{- if .settings.suffix }}
- {name: DAEMON_SET_NAME, value: istio-cni-node{{ .settings.suffix }}}
{{- end }}
{{- if not .settings.hostNetwork }}
- {name: HOST_NETNS, value: /host/proc/1/ns/net}
{{- end }}
{{- if .settings.openshift }}
- {name: CHAINED_CNI_PLUGIN, value: 'false'}
{{- end }}
{{- with .settings.linkerd }}
- {name: LINKERD_ENABLED, value: "true"}
{{- if .injectEnrols }}
- {name: LINKERD_INJECT_ENROLS, value: "true"}
{{- end }}
{{- end }}
{{- end }}

{{- define "culvert.env.ztunnel" }}
- {name: CA_ADDRESS, value: {{ .settings.externalCa | default (print "istiod" .settings.suffix ".istio-system.svc:15012") | quote }}}
{{- with .settings.spire }}
- {name: SPIRE_ADMIN_SOCKET, value: "/var/run/spire-admin/{{ .adminName }}"}
{{- end }}
- {name: XDS_ADDRESS, value: "istiod{{ .settings.suffix }}.istio-system.svc:15012"}
- {name: CA_ROOT_CA, value: /var/run/secrets/istio/root-cert.pem}
- {name: XDS_ROOT_CA, value: /var/run/secrets/istio/root-cert.pem}
- {name: CRL_PATH, value: /var/run/secrets/istio/crl/ca-crl.pem}
- {name: AUTH_TOKEN, value: /var/run/secrets/tokens/istio-token}
- {name: INPOD_UDS, value: /var/run/ztunnel/ztunnel.sock}
- {name: ISTIO_META_CLUSTER_ID, value: {{ .settings.clusterId | default "Kubernetes" | quote }}}
{{- if (.Values.udp).enabled }}
- {name: ENABLE_UDP, value: "true"}
{{- end }}
{{- with .settings.remoteTrustDomains }}
- {name: REMOTE_TRUST_DOMAINS, value: {{ quote . }}}
{{- end }}
{{- with .settings.network }}
- {name: NETWORK, value: {{ quote . }}}
{{- end }}
- {name: ISTIO_META_ENABLE_HBONE, value: "true"}
# Must match terminationGracePeriodSeconds.
- {name: TERMINATION_GRACE_PERIOD_SECONDS, value: {{ .Values.ztunnel.gracePeriodSeconds | quote }}}
- {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
- {name: POD_NAMESPACE, valueFrom: {fieldRef: {fieldPath: metadata.namespace}}}
- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: INSTANCE_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
- {name: ZTUNNEL_RESOURCE_CPU_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.cpu, divisor: "1"}}}
{{- with (.Values.ztunnel.limits).cpu }}
- {name: ZTUNNEL_RESOURCE_CPU_LIMIT, value: {{ quote . }}}
{{- end }}
{{- with .settings.clusterDomain }}
- {name: CLUSTER_DOMAIN, value: {{ quote . }}}
{{- end }}
{{- end }}

{{- define "culvert.env.ipam-operator" }}
- {name: ADMIN_ADDRESS, value: "[::]:9234"}
{{- end }}

{{- define "culvert.env.ipam-agent" }}
- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: CILIUM_CNI_BIN_DIR, value: /host/opt/cni/bin}
- {name: CILIUM_PROCFS, value: /host/proc}
# The admin port lists the owner of each address, so it needs access to the node or `kubectl port-forward`.
- {name: ADMIN_ADDRESS, value: "127.0.0.1:9879"}
- {name: CILIUM_PROMETHEUS_SERVE_ADDR, value: "[::]:9962"}
{{- end }}

{{- define "culvert.env.ipam-l2" }}
- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: CILIUM_L2_ANNOUNCEMENTS_STATE_FILE, value: /var/run/ipam-l2/announced.json}
- {name: ADMIN_ADDRESS, value: "[::]:9878"}
{{- end }}

{{- define "culvert.env.ipam-bgp" }}
- {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
- {name: ADMIN_ADDRESS, value: "[::]:9877"}
{{- end }}
