{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}

{{- /* `ambient install` renders these templates too. There `set`, `unset` and `merge` return a copy, so assign their result. */ -}}

{{- /* The full name of an image. The arguments are the context and its short name. No one can own the default registry, which a
release replaces with its own. */ -}}
{{- define "culvert.image" -}}
{{- (first .).Values.image.registry | default "registry.invalid" }}/culvert/{{ last . }}:{{ (first .).Values.image.tag | default (first .).Chart.AppVersion }}
{{- with get ((first .).Values.image.digests | default dict) (last .) }}@{{ . }}{{ end }}
{{- end }}

{{- /* Settings derived from several values, as JSON. A value that is newer than the first release may be missing:
`helm upgrade --reuse-values` does not add new defaults. */ -}}
{{- define "culvert.settings" -}}
{{- $global := .Values.global | default dict }}

{{- $installed := lookup "apps/v1" "Deployment" "istio-system" "istiod" }}
{{- $ours := eq (dig "metadata" "annotations" "meta.helm.sh/release-name" "" $installed) .Release.Name }}
{{- $revisions := splitList "," .Values.revision | compact }}
{{- $sideBySide := and (eq (first $revisions | toString) "culvert") (not $ours) }}
{{- if kindIs "bool" .Values.sideBySide }}
{{- $sideBySide = .Values.sideBySide }}
{{- end }}
{{- if $sideBySide }}
{{- $revisions = concat (list "culvert") $revisions (list "default") | uniq }}
{{- else if and (dig "spec" "selector" "matchLabels" "istio" "" $installed) (not $ours) }}
{{- fail "Istio is installed in istio-system, and this install has the same names: add --set revision=culvert and follow docs/guides/migrating-from-istio.md" }}
{{- end }}

{{- /* Argo CD passes the version without its suffix, but it passes the APIs. */}}
{{- $isGke := or (contains "-gke" .Capabilities.KubeVersion.Version) (has "nodemanagement.gke.io/v1alpha1" .Capabilities.APIVersions) }}
{{- $platform := .Values.platform | default $global.platform | default ($isGke | ternary "gke" "") }}
{{- $k3s := "/var/lib/rancher/k3s/agent/etc/cni/net.d" }}
{{- $folders := get (dict
  "gke" (dict "binDir" "/home/kubernetes/bin")
  "k3s" (dict "netDir" $k3s "binDir" "/var/lib/rancher/k3s/data/cni")
  "k3d" (dict "netDir" $k3s "binDir" "/bin")
  "microk8s" (dict "netDir" "/var/snap/microk8s/current/args/cni-network" "binDir" "/var/snap/microk8s/current/opt/cni/bin")
  "minikube" (dict "netnsDir" "/var/run/docker/netns")
  "openshift" (dict "netDir" "/etc/cni/multus/net.d" "binDir" "/var/lib/cni/bin")
) $platform | default dict }}
{{- $chosen := dict "netDir" (.Values.cni.confPath | default .Values.cni.netDir) "binDir" (.Values.cni.binPath | default .Values.cni.binDir) "netnsDir" .Values.cni.netnsDir }}
{{- range $name, $default := dict "netDir" "/etc/cni/net.d" "binDir" "/opt/cni/bin" "netnsDir" "/var/run/netns" }}
{{- $given := get $chosen $name | default $default }}
{{- if or (ne $given $default) (not (hasKey $folders $name)) }}
{{- $folders = set $folders $name $given }}
{{- end }}
{{- end }}

{{- if eq (int (.Values.cni.healthPort | default 8000)) (int (.Values.cni.metricsPort | default 15014)) }}
{{- fail "cni.healthPort and cni.metricsPort must differ" }}
{{- end }}

{{- $pullSecrets := list }}
{{- range .Values.image.pullSecrets | default $global.imagePullSecrets }}
{{- $pullSecrets = append $pullSecrets (kindIs "map" . | ternary . (dict "name" .)).name }}
{{- end }}

{{- $defaultTaint := "cni.istio.io/not-ready" }}
{{- $taint := (.Values.istiod.taint).name | default $defaultTaint }}

{{- if and .Values.istiod.watchSecrets (eq (toString .Values.ingress) "false") }}
{{- fail "istiod.watchSecrets needs ingress=true: without it, the control plane reads no Secrets of Gateways" }}
{{- end }}

{{- $multiCluster := (.Values.multiCluster).enabled | default false }}
{{- $trustDomains := list }}
{{- range $cluster, $domain := (.Values.multiCluster).trustDomains }}{{ $trustDomains = append $trustDomains (print $cluster "=" $domain) }}{{ end }}

{{- $signer := (.Values.signer).type | default "built-in" }}
{{- if and (ne $signer "built-in") (.Values.linkerd).enabled }}
{{- fail "linkerd.enabled needs signer.type=built-in: the control plane signs with Linkerd's issuer" }}
{{- end }}
{{- $adminSocket := ((.Values.signer).spire).adminSocket | default "/run/spire/agent/sockets/csi.spiffe.io/admin/admin.sock" }}
{{- $adminName := splitList "/" $adminSocket | last }}
{{- $spire := dict
  "adminDir" (trimSuffix (print "/" $adminName) $adminSocket)
  "adminName" $adminName
  "csiDriver" (((.Values.signer).spire).csiDriver | default "csi.spiffe.io")
  "socketName" (((.Values.signer).spire).socketName | default "spire-agent.sock") }}
{{- $istioCsr := ((.Values.signer).istioCsr).address | default "cert-manager-istio-csr.cert-manager.svc:443" }}

{{- $ipam := include "culvert.ipam" (list . $sideBySide) | fromJson }}

{{- dict
  "externalCa" (eq $signer "istio-csr" | ternary $istioCsr "")
  "spire" (eq $signer "spire" | ternary $spire dict)
  "suffix" ($sideBySide | ternary "-culvert" "")
  "labelledNodes" (and $sideBySide (not .Values.allNodes))
  "revisions" (join "," $revisions)
  "openshift" (eq $platform "openshift")
  "eks" (eq $platform "eks")
  "folders" $folders
  "hostNetwork" (ne (toString .Values.cni.hostNetwork) "false")
  "healthPort" (.Values.cni.healthPort | default 8000)
  "metricsPort" (.Values.cni.metricsPort | default 15014)
  "seLinuxOptions" (.Values.seLinuxOptions | default (eq $platform "openshift" | ternary (dict "type" "spc_t") dict))
  "taint" $taint
  "customTaint" (ne $taint $defaultTaint | ternary $taint "")
  "pullSecrets" $pullSecrets
  "pullPolicy" (.Values.image.pullPolicy | default $global.imagePullPolicy)
  "clusterDomain" (.Values.clusterDomain | default ($global.proxy).clusterDomain)
  "clusterId" (.Values.clusterId | default ($global.multiCluster).clusterName)
  "multiCluster" $multiCluster
  "remoteTrustDomains" (join "," $trustDomains)
  "linkerd" ((.Values.linkerd).enabled | default false | ternary .Values.linkerd dict)
  "ipam" $ipam
  "enforcesNetworkPolicy" $ipam.meshEnforces
  "network" (.Values.network | default (ternary $global.network "" $multiCluster))
  "istiodNodeSelector" (.Values.istiod.nodeSelector | default $global.defaultNodeSelector)
  "istiodTolerations" (.Values.istiod.tolerations | default $global.defaultTolerations)
  | toJson }}
{{- end }}

{{- /* One line for each value of Istio or Cilium that is set and has no effect. */ -}}
{{- define "culvert.warnings" -}}
{{- if eq (toString .Values.kubeProxyReplacement) "true" }}
WARNING: kubeProxyReplacement is not supported: kube-proxy must run on every node
{{- end }}
{{- if and .Values.devices (not (include "culvert.settings" . | fromJson).ipam.l2) }}
WARNING: devices has no effect without l2announcements.enabled
{{- end }}
{{- if eq (toString .Values.rollOutCiliumPods) "false" }}
WARNING: despite rollOutCiliumPods=false, the IPAM agents restart when their settings change. In a migration, each waits for the operator
{{- end }}
{{- if hasKey (.Values.capture | default dict) "holdSyn" }}
WARNING: capture.holdSyn has no effect: SYNs are held, unless a namespace or a pod has the label culvert.io/hold-syn=disabled
{{- end }}
{{- range $key, $value := omit (.Values.networkPolicy | default dict) "enforce" }}
WARNING: networkPolicy.{{ $key }} has no effect: it follows from ipam.enabled and ipam.k8sNetworkPolicy.enabled
{{- end }}
{{- if .Values.k8sClientRateLimit }}
WARNING: k8sClientRateLimit has no effect: the agents do not limit their requests
{{- end }}
{{- range $group, $type := dict "istioCsr" "istio-csr" "spire" "spire" }}
{{- range $key, $value := get ($.Values.signer | default dict) $group | default dict }}
{{- if and $value (ne ($.Values.signer.type | default "") $type) }}
WARNING: signer.{{ $group }}.{{ $key }} has no effect without signer.type={{ $type }}
{{- end }}
{{- end }}
{{- end }}
{{- $istiod := .Values.istiod }}
{{- if $istiod.autoscaleEnabled }}
{{- if ne (int $istiod.replicas) 2 }}
WARNING: istiod.replicas has no effect with istiod.autoscaleEnabled; use istiod.autoscaleMin
{{- end }}
{{- else }}
{{- range $key, $value := pick $istiod "autoscaleMin" "autoscaleMax" "autoscaleBehavior" "cpu" "memory" }}
WARNING: istiod.{{ $key }} has no effect without istiod.autoscaleEnabled
{{- end }}
{{- end }}
{{- range $class, $patches := .Values.gatewayClasses }}
{{- if not (has $class (list "istio" "istio-waypoint" "istio-east-west")) }}
WARNING: gatewayClasses.{{ $class }} is none of the built-in classes istio, istio-waypoint and istio-east-west
{{- end }}
{{- end }}
{{- $supported := list "imagePullSecrets" "imagePullPolicy" "defaultNodeSelector" "defaultTolerations" "priorityClassName" "proxy.clusterDomain" "multiCluster.clusterName" }}
{{- if (.Values.multiCluster).enabled }}{{ $supported = append $supported "network" }}{{ end }}
{{- $platforms := list "eks" "gke" "aks" "k3s" "k3d" "microk8s" "minikube" "openshift" }}
{{- $instead := dict "platform" (print "one of " (join ", " $platforms)) "caAddress" "signer.type=istio-csr and signer.istioCsr.address" "hub" "image.registry" "tag" "image.tag" "trustDomain" "trustDomain" "network" "network, or set multiCluster.enabled" "multiCluster.enabled" "multiCluster.enabled" "logging" "logLevel" "defaultResources" "requests and limits of istiod, cni and ztunnel" }}
{{- $given := dict }}
{{- range $key, $value := .Values.global }}
{{- if and (has $key (list "proxy" "multiCluster")) (kindIs "map" $value) }}
{{- range $inner, $value := $value }}{{ $given = set $given (print $key "." $inner) $value }}{{ end }}
{{- else }}{{ $given = set $given $key $value }}{{ end }}
{{- end }}
{{- range $key, $value := $given }}
{{- $matches := or (and (eq $key "platform") (has $value $platforms)) (and (eq $key "istioNamespace") (eq (toString $value) "istio-system")) }}
{{- if not (or (has $key $supported) $matches) }}
WARNING: global.{{ $key }} is not supported and has no effect{{ with get $instead $key }}; use {{ . }}{{ end }}
{{- end }}
{{- end }}
{{- end }}
