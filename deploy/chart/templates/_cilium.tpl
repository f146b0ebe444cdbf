{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}

{{- /* The values under `ipam` as JSON, with those added that are written where Cilium's chart has them. The schema accepts some
more that only describe what Culvert always does. */ -}}
{{- define "culvert.ipam.values" -}}
{{- $values := .Values.ipam | default dict | deepCopy }}
{{- $cilium := pick .Values
  "ipv4" "ipv6" "autoDirectNodeRoutes" "enableIPv4Masquerade" "enableIPv6Masquerade" "ipv4NativeRoutingCIDR" "ipv6NativeRoutingCIDR"
  "MTU" "eni" "enableLBIPAM" "defaultLBServiceIPAM" "nodeIPAM" "l2announcements" "devices" "routingMode" "tunnelProtocol"
  "tunnelPort" "directRoutingSkipUnreachable" "egressMasqueradeInterfaces" "nativeRoutingCIDRFromClusterPool" "installIptablesRules"
  "daemon" "healthChecking" "endpointHealthChecking" "agentNotReadyTaintKey" "cluster" "k8sServiceHost" "k8sServicePort"
  "extraConfig" "azure" "alibabacloud" "bgpControlPlane" "operator" "extraArgs" "kubeProxyReplacement"
  "k8sNetworkPolicy" "policyEnforcementMode"
  | deepCopy }}
{{- with pick .Values.cni "customConf" "chainingMode" }}{{ $cilium = set $cilium "cni" . }}{{ end }}
{{- with $cilium.operator }}{{ $cilium = set $cilium "operator" (merge . (.resources | default dict)) }}{{ end }}

{{- /* Cilium has no direct routes by default, and uses the tunnel without them. */}}
{{- if and (eq (toString $cilium.routingMode) "native") (not (hasKey $cilium "autoDirectNodeRoutes")) }}
{{- $cilium = set $cilium "autoDirectNodeRoutes" false }}
{{- end }}
{{- $values = mergeOverwrite $values $cilium }}
{{- if eq (toString $values.policyEnforcementMode) "never" }}{{ $values = set $values "k8sNetworkPolicy" (dict "enabled" false) }}{{ end }}
{{- if not $values.tunnelPort }}{{ $values = unset $values "tunnelPort" }}{{ end }}
{{- $clouds := list "eni" "azure" "alibabacloud" }}
{{- range $cloud := $clouds }}
{{- if dig $cloud "enabled" false $values }}
{{- if and (has $values.mode $clouds) (ne (toString $values.mode) $cloud) }}{{ fail (printf "%s.enabled needs ipam.mode=%s" $cloud $cloud) }}{{ end }}
{{- $values = set $values "mode" $cloud }}
{{- end }}
{{- end }}
{{- if and (eq (toString $cilium.autoDirectNodeRoutes) "false") (not $values.routingMode) (not (has $values.mode (append $clouds "delegated-plugin"))) }}
{{- $values = set $values "routingMode" "tunnel" }}
{{- end }}

{{- /* Cilium has no switch for address management, so its values turn it on. */}}
{{- $pool := $values.operator | default dict }}
{{- $hasPool := or $pool.autoCreateCiliumPodIPPools
  (ne (join "," ($pool.clusterPoolIPv4PodCIDRList | default "10.0.0.0/8")) "10.0.0.0/8") (ne (int ($pool.clusterPoolIPv4MaskSize | default 24)) 24)
  (ne (join "," ($pool.clusterPoolIPv6PodCIDRList | default "fd00::/104")) "fd00::/104") (ne (int ($pool.clusterPoolIPv6MaskSize | default 120)) 120) }}
{{- if hasKey $values "enabled" }}
{{- if and $cilium (not $values.enabled) }}
{{- fail (printf "these values need ipam.enabled=true: %s" (keys $cilium | sortAlpha | join ", ")) }}
{{- end }}
{{- else if or $cilium $hasPool $values.mode $values.readCiliumConfig }}
{{- if and .Release.IsUpgrade (not (lookup "v1" "ServiceAccount" "istio-system" "ipam-operator")) }}
{{- fail "these values would add address management to a running cluster: set ipam.enabled to true or false" }}
{{- end }}
{{- $values = set $values "enabled" true }}
{{- end }}

{{- if and (eq (toString $values.kubeProxyReplacement) "true") (lookup "v1" "Namespace" "" "kube-system") (not (lookup "apps/v1" "DaemonSet" "kube-system" "kube-proxy")) }}
{{- fail "kubeProxyReplacement is not supported, and the cluster has no DaemonSet kube-proxy, which Services need: add it with `kubeadm init phase addon kube-proxy` or as your provider's add-on, or remove this value if kube-proxy runs in another way" }}
{{- end }}

{{- /* The keys of Cilium's configuration that decide which workloads and rights are needed. */}}
{{- $config := dict }}
{{- if $values.readCiliumConfig }}{{ $config = dig "data" dict (lookup "v1" "ConfigMap" "kube-system" "cilium-config") }}{{ end }}
{{- $config = mergeOverwrite $config ($values.extraConfig | default dict) }}
{{- $values = set $values "mode" (($values.extraConfig).ipam | default $values.mode | default $config.ipam) }}
{{- if and $values.readCiliumConfig (not $values.mode) }}
{{- fail "ipam.readCiliumConfig: Helm cannot read the key ipam of the ConfigMap kube-system/cilium-config, so set ipam.mode too" }}
{{- end }}
{{- range $key, $part := dict "enable-l2-announcements" "l2announcements" "enable-bgp-control-plane" "bgpControlPlane" "enable-node-ipam" "nodeIPAM" }}
{{- if eq (toString (get $config $key)) "true" }}{{ $values = mergeOverwrite $values (dict $part (dict "enabled" true)) }}{{ end }}
{{- end }}
{{- if eq (toString (get $config "custom-cni-conf")) "true" }}{{ $values = set $values "cni" (dict "customConf" true) }}{{ end }}
{{- toJson $values }}
{{- end }}

{{- /* A workload's keys of Cilium's configuration, as JSON. The arguments are the values, the workload's flags, and the keys
that are for other workloads. */ -}}
{{- define "culvert.ipam.extraConfig" -}}
{{- $values := index . 0 }}
{{- $config := dict }}
{{- range $key, $value := $values.extraConfig }}{{ $config = set $config $key (include "culvert.ipam.text" $value) }}{{ end }}
{{- range index . 1 }}
{{- $flag := trimPrefix "--" . | splitn "=" 2 }}
{{- $config = set $config $flag._0 (dig "_1" "true" ($flag | toJson | fromJson)) }}
{{- end }}
{{- range index . 2 }}
{{- if or $values.readCiliumConfig (hasKey $config .) }}{{ $config = set $config . "" }}{{ end }}
{{- end }}
{{- toJson (omit $config "ipam") }}
{{- end }}
