{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}

{{- /* The enabled parts of address management, and the settings of each workload, as JSON. Any value may be missing. */ -}}
{{- define "culvert.ipam" -}}
{{- $values := .Values.ipam | default dict }}
{{- $mode := $values.mode | default "cluster-pool" }}
{{- if has $mode (list "azure" "alibabacloud") }}
{{- fail (printf "ipam.mode=%s is not supported: use crd with a controller that fills in each CiliumNode, or delegated-plugin with the platform's IPAM plugin" $mode) }}
{{- end }}
{{- $enabled := $values.enabled | default false }}
{{- $pods := and $enabled (ne $mode "none") }}
{{- $ipv4 := dig "ipv4" "enabled" true $values }}
{{- $ipv6 := dig "ipv6" "enabled" false $values }}
{{- $loadBalancer := dig "enableLBIPAM" true $values }}
{{- $nodeIpam := dig "nodeIPAM" "enabled" false $values }}
{{- $l2 := dig "l2announcements" "enabled" false $values }}
{{- $hasOperator := or $pods $loadBalancer $nodeIpam }}
{{- if and (not $enabled) (or $nodeIpam $l2) }}
{{- fail "ipam.nodeIPAM and ipam.l2announcements need ipam.enabled=true, with ipam.mode=none if the cluster has a pod network" }}
{{- else if and (not $enabled) (ne $mode "cluster-pool") }}
{{- fail (printf "ipam.mode=%s needs ipam.enabled=true; to turn address management off, also remove ipam.mode" $mode) }}
{{- else if and (eq $mode "delegated-plugin") (not (dig "cni" "customConf" false $values)) }}
{{- fail "ipam.mode=delegated-plugin needs ipam.cni.customConf=true, and a CNI configuration on the nodes that names the IPAM plugin" }}
{{- else if and $enabled (not (or $hasOperator $l2)) }}
{{- fail "ipam.mode=none and ipam.enableLBIPAM=false leave nothing to do: set ipam.enabled=false" }}
{{- else if not (or $ipv4 $ipv6) }}
{{- fail "ipam.ipv4.enabled or ipam.ipv6.enabled must be true" }}
{{- else if and (eq (toString $values.defaultLBServiceIPAM) "nodeipam") (not $nodeIpam) }}
{{- fail "ipam.defaultLBServiceIPAM=nodeipam needs ipam.nodeIPAM.enabled=true" }}
{{- end }}

{{- /* Each row is a value, its variable without CILIUM_, and the program's default, which is left out. */}}
{{- $common := list (list "ipv4.enabled" "ENABLE_IPV4" "true") (list "ipv6.enabled" "ENABLE_IPV6" "false") }}
{{- $operatorRows := concat $common (list
  (list "enableLBIPAM" "ENABLE_LB_IPAM" "true")
  (list "defaultLBServiceIPAM" "DEFAULT_LB_SERVICE_IPAM" "lbipam")
  (list "nodeIPAM.enabled" "ENABLE_NODE_IPAM" "false")
  (list "l2announcements.enabled" "ENABLE_L2_ANNOUNCEMENTS" "false")
) }}
{{- $agentRows := concat $common (list
  (list "ciliumNodeUpdateRate" "IPAM_CILIUM_NODE_UPDATE_RATE" "15s")
  (list "multiPoolPreAllocation" "IPAM_MULTI_POOL_PRE_ALLOCATION" "")
  (list "autoDirectNodeRoutes" "AUTO_DIRECT_NODE_ROUTES" "true")
  (list "enableIPv4Masquerade" "ENABLE_IPV4_MASQUERADE" "false")
  (list "enableIPv6Masquerade" "ENABLE_IPV6_MASQUERADE" "false")
  (list "ipv4NativeRoutingCIDR" "IPV4_NATIVE_ROUTING_CIDR" "")
  (list "ipv6NativeRoutingCIDR" "IPV6_NATIVE_ROUTING_CIDR" "")
  (list "MTU" "MTU" "0")
) }}
{{- $l2Rows := concat $common (list
  (list "l2announcements.enabled" "ENABLE_L2_ANNOUNCEMENTS" "false")
  (list "l2announcements.leaseDuration" "L2_ANNOUNCEMENTS_LEASE_DURATION" "15s")
  (list "l2announcements.leaseRenewDeadline" "L2_ANNOUNCEMENTS_RENEW_DEADLINE" "5s")
  (list "l2announcements.leaseRetryPeriod" "L2_ANNOUNCEMENTS_RETRY_PERIOD" "2s")
  (list "devices" "DEVICES" "")
) }}
{{- if eq $mode "eni" }}
{{- $operatorRows = concat $operatorRows (list
  (list "eni.awsEnablePrefixDelegation" "AWS_ENABLE_PREFIX_DELEGATION" "false")
  (list "eni.awsReleaseExcessIPs" "AWS_RELEASE_EXCESS_IPS" "false")
  (list "eni.ec2APIEndpoint" "EC2_API_ENDPOINT" "")
  (list "eni.eniTags" "ENI_TAGS" "")
  (list "eni.gcInterval" "ENI_GC_INTERVAL" "5m")
  (list "eni.gcTags" "ENI_GC_TAGS" "")
  (list "eni.subnetIDsFilter" "SUBNET_IDS_FILTER" "")
  (list "eni.subnetTagsFilter" "SUBNET_TAGS_FILTER" "")
) }}
{{- end }}

{{- $operator := $values.operator | default dict }}
{{- $operatorEnv := dict "CILIUM_IPAM" $mode }}
{{- if and (eq $mode "cluster-pool") $ipv4 }}
{{- $_ := set $operatorEnv "CILIUM_CLUSTER_POOL_IPV4_CIDR" ($operator.clusterPoolIPv4PodCIDRList | default "10.0.0.0/8") }}
{{- $_ := set $operatorEnv "CILIUM_CLUSTER_POOL_IPV4_MASK_SIZE" ($operator.clusterPoolIPv4MaskSize | default 24) }}
{{- end }}
{{- if and (eq $mode "cluster-pool") $ipv6 }}
{{- $_ := set $operatorEnv "CILIUM_CLUSTER_POOL_IPV6_CIDR" ($operator.clusterPoolIPv6PodCIDRList | default "fd00::/104") }}
{{- $_ := set $operatorEnv "CILIUM_CLUSTER_POOL_IPV6_MASK_SIZE" ($operator.clusterPoolIPv6MaskSize | default 120) }}
{{- end }}
{{- range $family := list "IPv4" "IPv6" }}
{{- $prefix := print "CILIUM_CLUSTER_POOL_" (upper $family) }}
{{- with get $operatorEnv (print $prefix "_CIDR") }}
{{- include "culvert.ipam.checkMask" (list (printf "ipam.operator.clusterPool%sMaskSize" $family) . (get $operatorEnv (print $prefix "_MASK_SIZE"))) }}
{{- end }}
{{- end }}
{{- $pools := list }}
{{- range $name, $pool := $operator.autoCreateCiliumPodIPPools }}
{{- $fields := list }}
{{- range $family, $spec := pick $pool "ipv4" "ipv6" }}
{{- include "culvert.ipam.checkMask" (list (printf "ipam.operator.autoCreateCiliumPodIPPools.%s.%s.maskSize" $name $family) $spec.cidrs $spec.maskSize) }}
{{- $fields = append $fields (printf "%s-cidrs:%s;%s-mask-size:%d" $family (join "," $spec.cidrs) $family (int $spec.maskSize)) }}
{{- end }}
{{- if $pool.allowFirstIP }}{{ $fields = append $fields "allow-first-ip:true" }}{{ end }}
{{- if $pool.allowLastIP }}{{ $fields = append $fields "allow-last-ip:true" }}{{ end }}
{{- $pools = append $pools (printf "%s=%s" $name (join ";" $fields)) }}
{{- end }}
{{- if and $pools $enabled (ne $mode "multi-pool") }}
{{- fail "ipam.operator.autoCreateCiliumPodIPPools needs ipam.mode=multi-pool" }}
{{- else if $pools }}
{{- $_ := set $operatorEnv "CILIUM_AUTO_CREATE_CILIUM_POD_IP_POOLS" $pools }}
{{- end }}
{{- $agentEnv := dict "CILIUM_IPAM" $mode }}
{{- if not (dig "cni" "customConf" false $values) }}
{{- $_ := set $agentEnv "CILIUM_WRITE_CNI_CONF_WHEN_READY" "/host/etc/cni/net.d/10-culvert.conflist" }}
{{- end }}

{{- dict
  "crds" (dig "crds" true $values)
  "enabled" $enabled
  "pods" $pods
  "eni" (and $enabled (eq $mode "eni"))
  "iamRole" (eq $mode "eni" | ternary (dig "eni" "iamRole" "" $values) "")
  "loadBalancer" (and $enabled $loadBalancer)
  "nodeIpam" $nodeIpam
  "cidrGroups" (dig "cidrGroups" "enabled" false $values)
  "operator" (and $enabled $hasOperator | ternary (include "culvert.ipam.workload" (list $values $operator $operatorRows $operatorEnv) | fromJson) dict)
  "agent" ($pods | ternary (include "culvert.ipam.workload" (list $values $values.agent $agentRows $agentEnv) | fromJson) dict)
  "l2" ($l2 | ternary (include "culvert.ipam.workload" (list $values $values.l2announcements $l2Rows (dict "CILIUM_IPAM" "none")) | fromJson) dict)
  | toJson }}
{{- end }}

{{- /* Fails unless each CIDR can be divided into blocks. The arguments are the mask size's name, the CIDRs and the mask size. */ -}}
{{- define "culvert.ipam.checkMask" -}}
{{- $name := index . 0 }}
{{- $mask := index . 2 | int }}
{{- range $cidr := index . 1 | include "culvert.ipam.text" | replace " " "," | splitList "," | compact }}
{{- $length := splitList "/" $cidr | last | int }}
{{- if lt $mask $length }}
{{- fail (printf "%s=%d: a /%d block does not fit into %s" $name $mask $mask $cidr) }}
{{- else if and (contains ":" $cidr) (gt $mask (add $length 16)) }}
{{- fail (printf "%s=%d: %s allows a mask size of at most %d" $name $mask $cidr (add $length 16)) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* A workload's own values, with all its variables as text in `env`. The arguments are the values under `ipam`, the
workload's values, its rows, and its other variables. */ -}}
{{- define "culvert.ipam.workload" -}}
{{- $values := index . 0 }}
{{- $workload := index . 1 | default dict | deepCopy }}
{{- $env := dict }}
{{- range $row := index . 2 }}
{{- $value := $values }}
{{- range splitList "." (first $row) }}{{ $value = kindIs "map" $value | ternary $value dict | dig . "" }}{{ end }}
{{- $text := include "culvert.ipam.text" $value }}
{{- if and $text (ne $text (last $row)) }}{{ $_ := set $env (print "CILIUM_" (index $row 1)) $text }}{{ end }}
{{- end }}
{{- range $variables := list (index . 3) $workload.env }}
{{- range $name, $value := $variables }}{{ $_ := set $env $name (include "culvert.ipam.text" $value) }}{{ end }}
{{- end }}
{{- $_ := set $workload "env" $env }}
{{- $_ := set $workload "requests" ($workload.requests | default (dict "cpu" "10m" "memory" "32Mi")) }}
{{- toJson $workload }}
{{- end }}

{{- /* A value as a variable's text. Lists and the KEY=VALUE pairs of maps are separated by commas. */ -}}
{{- define "culvert.ipam.text" -}}
{{- if kindIs "string" . }}{{ . }}
{{- else if kindIs "slice" . }}{{ join "," . }}
{{- else if kindIs "map" . }}{{ $pairs := list }}{{ range $key, $value := . }}{{ $pairs = append $pairs (print $key "=" $value) }}{{ end }}{{ join "," $pairs }}
{{- else }}{{ toJson . }}
{{- end }}
{{- end }}

{{- /* Not empty if the chart may write a CRD: it is missing, or it is this release's and Cilium has not updated it. The
arguments are the context and the CRD's name. */ -}}
{{- define "culvert.ipam.ownsCrd" -}}
{{- $crd := lookup "apiextensions.k8s.io/v1" "CustomResourceDefinition" "" (last .) }}
{{- $release := dig "metadata" "annotations" "meta.helm.sh/release-name" "" $crd }}
{{- $isCiliums := dig "metadata" "labels" "io.cilium.k8s.crd.schema.version" "" $crd }}
{{- if or (not $crd) (and (eq $release (first .).Release.Name) (not $isCiliums)) }}true{{ end }}
{{- end }}
