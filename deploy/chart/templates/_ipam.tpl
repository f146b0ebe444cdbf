{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}

{{- /* The enabled parts of address management, and the settings of each workload, as JSON. Any value may be missing. The arguments are
the context, and whether the install is beside Istio. */ -}}
{{- define "culvert.ipam" -}}
{{- $besideIstio := last . }}
{{- with first . }}
{{- $values := include "culvert.ipam.values" . | fromJson }}
{{- $mode := $values.mode | default "cluster-pool" }}
{{- $cloud := get (dict "eni" "aws" "azure" "azure" "alibabacloud" "alibabacloud") $mode }}
{{- $enabled := $values.enabled | default false }}
{{- $pods := and $enabled (ne $mode "none") }}
{{- $ipv4 := dig "ipv4" "enabled" true $values }}
{{- $ipv6 := dig "ipv6" "enabled" false $values }}
{{- $loadBalancer := dig "enableLBIPAM" true $values }}
{{- $nodeIpam := dig "nodeIPAM" "enabled" false $values }}
{{- $l2 := dig "l2announcements" "enabled" false $values }}
{{- $bgp := dig "bgpControlPlane" "enabled" false $values }}
{{- $hasOperator := or $pods $loadBalancer $nodeIpam $bgp }}
{{- if and (not $enabled) (or $nodeIpam $l2 $bgp) }}
{{- fail "ipam.nodeIPAM, ipam.bgpControlPlane and ipam.l2announcements need ipam.enabled=true, with ipam.mode=none if the cluster has a pod network" }}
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
{{- else if and (or $cloud (eq $mode "delegated-plugin")) (has $values.routingMode (list "auto" "tunnel")) }}
{{- fail (printf "ipam.mode=%s needs routingMode=native" $mode) }}
{{- else if and (not $cloud) (or $values.nodeSpec ($values.operator).externalAPILimitQPS ($values.operator).externalAPILimitBurstSize) }}
{{- fail "ipam.nodeSpec and ipam.operator.externalAPILimit* need the mode eni, azure or alibabacloud" }}
{{- else if and $ipv6 $cloud (ne $mode "eni") }}
{{- fail (printf "ipam.mode=%s has no IPv6" $mode) }}
{{- else if eq (toString $values.k8sServiceHost) "auto" }}
{{- fail "k8sServiceHost=auto is not supported: give the API server's address, or remove this value" }}
{{- else if and $pods $values.MTU (lt (int $values.MTU) (ternary 1280 576 $ipv6)) }}
{{- fail "MTU must be at least 576, or 1280 with IPv6" }}
{{- else if and $values.nativeRoutingCIDRFromClusterPool (ne $mode "cluster-pool") }}
{{- fail "nativeRoutingCIDRFromClusterPool needs ipam.mode=cluster-pool" }}
{{- end }}
{{- range $name, $given := dict "eni" (.Values.eni | default ($values.eni).nodeSpec) "azure" $values.azure "alibabacloud" $values.alibabacloud }}
{{- if and (ne $mode $name) (omit ($given | default dict) "enabled") }}{{ fail (printf "the values of %s need ipam.mode=%s" $name $name) }}{{ end }}
{{- end }}

{{- /* Each row is a value, its variable without CILIUM_, and the program's default, which is left out. */}}
{{- $common := list (list "ipv4.enabled" "ENABLE_IPV4" "true") (list "ipv6.enabled" "ENABLE_IPV6" "false") }}
{{- $bgpRow := list "bgpControlPlane.enabled" "ENABLE_BGP_CONTROL_PLANE" "false" }}
{{- $bgpRows := concat $common (list $bgpRow (list "bgpControlPlane.secretsNamespace.name" "BGP_SECRETS_NAMESPACE" "kube-system")) }}
{{- $operatorRows := concat $common (list
  $bgpRow
  (list "agentNotReadyTaintKey" "AGENT_NOT_READY_TAINT_KEY" "node.cilium.io/agent-not-ready")
  (list "operator.removeNodeTaints" "REMOVE_CILIUM_NODE_TAINTS" "true")
  (list "operator.setNodeNetworkStatus" "SET_CILIUM_IS_UP_CONDITION" "true")
  (list "operator.nodeGCInterval" "NODES_GC_INTERVAL" "5m")
  (list "operator.externalAPILimitQPS" "LIMIT_IPAM_API_QPS" "4")
  (list "operator.externalAPILimitBurstSize" "LIMIT_IPAM_API_BURST" "20")
  (list "cluster.name" "CLUSTER_NAME" "default")
  (list "azure.userAssignedIdentityID" "AZURE_USER_ASSIGNED_IDENTITY_ID" "")
  (list "enableLBIPAM" "ENABLE_LB_IPAM" "true")
  (list "defaultLBServiceIPAM" "DEFAULT_LB_SERVICE_IPAM" "lbipam")
  (list "nodeIPAM.enabled" "ENABLE_NODE_IPAM" "false")
  (list "l2announcements.enabled" "ENABLE_L2_ANNOUNCEMENTS" "false")
) }}
{{- $agentRows := concat $common (list
  (list "ciliumNodeUpdateRate" "IPAM_CILIUM_NODE_UPDATE_RATE" "15s")
  (list "multiPoolPreAllocation" "IPAM_MULTI_POOL_PRE_ALLOCATION" "")
  (list "autoDirectNodeRoutes" "AUTO_DIRECT_NODE_ROUTES" "true")
  (list "enableIPv4Masquerade" "ENABLE_IPV4_MASQUERADE" "")
  (list "enableIPv6Masquerade" "ENABLE_IPV6_MASQUERADE" "")
  (list "ipv4NativeRoutingCIDR" "IPV4_NATIVE_ROUTING_CIDR" "")
  (list "ipv6NativeRoutingCIDR" "IPV6_NATIVE_ROUTING_CIDR" "")
  (list "MTU" "MTU" "0")
  (list "routingMode" "ROUTING_MODE" "")
  (list "tunnelPort" "TUNNEL_PORT" "8472")
  (list "directRoutingSkipUnreachable" "DIRECT_ROUTING_SKIP_UNREACHABLE" "false")
  (list "egressMasqueradeInterfaces" "EGRESS_MASQUERADE_INTERFACES" "")
  (list "installIptablesRules" "INSTALL_IPTABLES_RULES" "")
  (list "daemon.enableSourceIPVerification" "ENABLE_SOURCE_IP_VERIFICATION" "")
  (list "k8sNetworkPolicy.enabled" "ENABLE_K8S_NETWORKPOLICY" "")
  (list "healthChecking" "ENABLE_HEALTH_CHECKING" "true")
  (list "endpointHealthChecking.enabled" "ENABLE_ENDPOINT_HEALTH_CHECKING" "true")
  (list "nodeSpec.ipamMinAllocate" "IPAM_MIN_ALLOCATE" "")
  (list "nodeSpec.ipamPreAllocate" "IPAM_PRE_ALLOCATE" "8")
  (list "nodeSpec.ipamMaxAllocate" "IPAM_MAX_ALLOCATE" "")
  (list "eni.nodeSpec.firstInterfaceIndex" "ENI_FIRST_INTERFACE_INDEX" "")
  (list "eni.nodeSpec.subnetIDs" "ENI_SUBNET_IDS" "")
  (list "eni.nodeSpec.subnetTags" "ENI_SUBNET_TAGS" "")
  (list "eni.nodeSpec.securityGroups" "ENI_SECURITY_GROUPS" "")
  (list "eni.nodeSpec.securityGroupTags" "ENI_SECURITY_GROUP_TAGS" "")
  (list "eni.nodeSpec.excludeInterfaceTags" "ENI_EXCLUDE_INTERFACE_TAGS" "")
  (list "eni.nodeSpec.usePrimaryAddress" "ENI_USE_PRIMARY_ADDRESS" "")
  (list "eni.nodeSpec.disablePrefixDelegation" "ENI_DISABLE_PREFIX_DELEGATION" "")
  (list "eni.nodeSpec.deleteOnTermination" "ENI_DELETE_ON_TERMINATION" "")
  (list "azure.nodeSpec.azureInterfaceName" "AZURE_INTERFACE_NAME" "")
  (list "alibabacloud.nodeSpec.vSwitches" "ALIBABACLOUD_VSWITCHES" "")
  (list "alibabacloud.nodeSpec.vSwitchTags" "ALIBABACLOUD_VSWITCH_TAGS" "")
  (list "alibabacloud.nodeSpec.securityGroups" "ALIBABACLOUD_SECURITY_GROUPS" "")
  (list "alibabacloud.nodeSpec.securityGroupTags" "ALIBABACLOUD_SECURITY_GROUP_TAGS" "")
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
{{- $agentEnv := dict "CILIUM_IPAM" $mode }}
{{- /* Where the agent enforces policies, the mesh does too, unless some ztunnels may be Istio's. The agent then passes its tunnels. */}}
{{- $policies := and $pods (ne $mode "delegated-plugin") (ne (dig "k8sNetworkPolicy" "enabled" true $values | toString) "false") }}
{{- $meshEnforces := or (and .Values.networkPolicy .Values.networkPolicy.enforce) (and $policies (not $besideIstio)) }}
{{- if and $policies $meshEnforces }}
{{- $agentEnv = set $agentEnv "CILIUM_MESH_ENFORCES_NETWORK_POLICY" "true" }}
{{- end }}
{{- range $value, $name := dict "subscriptionID" "SUBSCRIPTION_ID" "resourceGroup" "RESOURCE_GROUP" "tenantID" "TENANT_ID" "clientID" "CLIENT_ID" }}
{{- with dig "azure" $value "" $values }}{{ $operatorEnv = set $operatorEnv (print "AZURE_" $name) . }}{{ end }}
{{- end }}
{{- if and (eq $mode "cluster-pool") $ipv4 }}
{{- $operatorEnv = set $operatorEnv "CILIUM_CLUSTER_POOL_IPV4_CIDR" ($operator.clusterPoolIPv4PodCIDRList | default "10.0.0.0/8") }}
{{- $operatorEnv = set $operatorEnv "CILIUM_CLUSTER_POOL_IPV4_MASK_SIZE" ($operator.clusterPoolIPv4MaskSize | default 24) }}
{{- end }}
{{- if and (eq $mode "cluster-pool") $ipv6 }}
{{- $operatorEnv = set $operatorEnv "CILIUM_CLUSTER_POOL_IPV6_CIDR" ($operator.clusterPoolIPv6PodCIDRList | default "fd00::/104") }}
{{- $operatorEnv = set $operatorEnv "CILIUM_CLUSTER_POOL_IPV6_MASK_SIZE" ($operator.clusterPoolIPv6MaskSize | default 120) }}
{{- end }}
{{- range $family := list "IPv4" "IPv6" }}
{{- $prefix := print "CILIUM_CLUSTER_POOL_" (upper $family) }}
{{- with get $operatorEnv (print $prefix "_CIDR") }}
{{- include "culvert.ipam.checkMask" (list (printf "ipam.operator.clusterPool%sMaskSize" $family) . (get $operatorEnv (print $prefix "_MASK_SIZE"))) }}
{{- $native := print (lower $family) "NativeRoutingCIDR" }}
{{- if and $values.nativeRoutingCIDRFromClusterPool (not (get $values $native)) }}
{{- if contains " " (join " " .) }}{{ fail (printf "nativeRoutingCIDRFromClusterPool needs a single %s range: set %s" $family $native) }}{{ end }}
{{- $values = set $values $native . }}
{{- end }}
{{- end }}
{{- end }}
{{- /* A variable would override the ConfigMap. */}}
{{- range $name, $default := dict "IPV4_CIDR" "10.0.0.0/8" "IPV4_MASK_SIZE" "24" "IPV6_CIDR" "fd00::/104" "IPV6_MASK_SIZE" "120" }}
{{- $name = print "CILIUM_CLUSTER_POOL_" $name }}
{{- if and $values.readCiliumConfig (eq (include "culvert.ipam.text" (get $operatorEnv $name)) $default) }}{{ $operatorEnv = unset $operatorEnv $name }}{{ end }}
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
{{- $operatorEnv = set $operatorEnv "CILIUM_AUTO_CREATE_CILIUM_POD_IP_POOLS" $pools }}
{{- end }}
{{- if not (dig "cni" "customConf" false $values) }}
{{- $agentEnv = set $agentEnv "CILIUM_WRITE_CNI_CONF_WHEN_READY" "/host/etc/cni/net.d/10-culvert.conflist" }}
{{- end }}

{{- $l2Key := "enable-l2-announcements" }}
{{- $bgpKey := "enable-bgp-control-plane" }}
{{- $metricsKey := "prometheus-serve-addr" }}
{{- $noPods := dict "CILIUM_IPAM" "none" }}
{{- dict
  "crds" (dig "crds" true $values)
  "enabled" $enabled
  "pods" $pods
  "cloud" $cloud
  "azureSecret" ($values.azure).clientSecret
  "iamRole" (eq $mode "eni" | ternary (dig "eni" "iamRole" "" $values) "")
  "loadBalancer" (and $enabled $loadBalancer)
  "nodeIpam" $nodeIpam
  "cidrGroups" (dig "cidrGroups" "enabled" false $values)
  "ciliumPolicies" $policies
  "meshEnforces" $meshEnforces
  "operator" (and $enabled $hasOperator | ternary (include "culvert.ipam.workload" (list $values $operator $operatorRows $operatorEnv $operator.extraArgs list) | fromJson) dict)
  "agent" ($pods | ternary (include "culvert.ipam.workload" (list $values $values.agent $agentRows $agentEnv $values.extraArgs (list $l2Key $bgpKey)) | fromJson) dict)
  "l2" ($l2 | ternary (include "culvert.ipam.workload" (list $values $values.l2announcements $l2Rows $noPods $values.extraArgs (list $bgpKey $metricsKey)) | fromJson) dict)
  "bgp" ($bgp | ternary (include "culvert.ipam.workload" (list $values $values.bgpControlPlane $bgpRows $noPods $values.extraArgs (list $l2Key $metricsKey)) | fromJson) dict)
  | toJson }}
{{- end }}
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
workload's values, its rows, its other variables, its flags, and the keys of Cilium's configuration that it must not get. */ -}}
{{- define "culvert.ipam.workload" -}}
{{- $values := index . 0 }}
{{- $workload := index . 1 | default dict | deepCopy }}
{{- $env := dict }}
{{- range $row := index . 2 }}
{{- $value := $values }}
{{- range splitList "." (first $row) }}{{ $value = kindIs "map" $value | ternary $value dict | dig . "" }}{{ end }}
{{- $text := include "culvert.ipam.text" $value }}
{{- if and $text (ne $text (last $row)) }}{{ $env = set $env (print "CILIUM_" (index $row 1)) $text }}{{ end }}
{{- end }}
{{- range $name, $value := index . 3 }}{{ $env = set $env $name (include "culvert.ipam.text" $value) }}{{ end }}
{{- with $values.k8sServiceHost }}{{ $env = set $env "KUBERNETES_SERVICE_HOST" . }}{{ end }}
{{- with $values.k8sServicePort }}{{ $env = set $env "KUBERNETES_SERVICE_PORT" (toString .) }}{{ end }}
{{- if $values.readCiliumConfig }}{{ $env = set $env "CILIUM_CONFIG_MAP" "cilium-config" }}{{ end }}
{{- with include "culvert.ipam.extraConfig" (list $values (index . 4) (index . 5)) | fromJson }}
{{- range $key, $value := . }}{{ if $value }}{{ $env = unset $env (print "CILIUM_" (upper $key | replace "-" "_")) }}{{ end }}{{ end }}
{{- $env = set $env "CILIUM_EXTRA_CONFIG" (toJson .) }}
{{- end }}
{{- range $name, $value := $workload.env }}{{ $env = set $env $name (include "culvert.ipam.text" $value) }}{{ end }}
{{- $workload = set $workload "env" $env }}
{{- $workload = set $workload "requests" ($workload.requests | default (dict "cpu" "10m" "memory" "32Mi")) }}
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
