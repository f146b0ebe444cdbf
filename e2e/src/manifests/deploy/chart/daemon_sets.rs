// SPDX-License-Identifier: Apache-2.0
//! The templates of the node agent and ztunnel.

use super::{
    CLUSTER_DOMAIN, NO_WRAPPER, PULL_SECRETS, RUST_LOG_LINE, SELINUX, TOLERATIONS, Template,
};

pub(super) const AGENT: Template = Template {
    file: "redirect.yaml",
    lines: &[
        (
            "      nodeSelector: {kubernetes.io/os: linux}",
            r#"      {{- $labelled := $settings.labelledNodes | ternary (dict "culvert.io/agent" "culvert") dict }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") $labelled (.Values.cni.nodeSelector | default dict) | toJson }}"#,
        ),
        (
            TOLERATIONS,
            "      {{- with .Values.cni.tolerations }}\n      tolerations: {{ toJson . }}\n      {{- else }}\nLINE\n      {{- end }}",
        ),
        PULL_SECRETS,
        (
            "        image: registry.invalid/culvert/redirect:VERSION",
            "        image: IMAGE(redirect)",
        ),
        (
            "        - {name: KUBELET_PROBES, value: tagged}",
            "LINE
        {{- if $suffix }}
        - {name: DAEMON_SET_NAME, value: istio-cni-node{{ $suffix }}}
        {{- end }}
        {{- if not $settings.hostNetwork }}
        - {name: HOST_NETNS, value: /host/proc/1/ns/net}
        {{- end }}
        {{- if $settings.openshift }}
        - {name: CHAINED_CNI_PLUGIN, value: 'false'}
        {{- end }}",
        ),
        (
            "      hostNetwork: true",
            "      hostNetwork: {{ $settings.hostNetwork }}",
        ),
        (
            "        - --health=127.0.0.1:8000",
            "        {{- if $settings.hostNetwork }}
        - --health=127.0.0.1:{{ $settings.healthPort }}
        {{- else }}
        - --health=[::]:{{ $settings.healthPort }}
        {{- end }}",
        ),
        (
            "        - {name: LOG_FORMAT, value: json}",
            r#"LINE
        {{- with $settings.linkerd }}
        - {name: LINKERD_ENABLED, value: "true"}
        {{- if .injectEnrols }}
        - {name: LINKERD_INJECT_ENROLS, value: "true"}
        {{- end }}
        {{- end }}"#,
        ),
        (RUST_LOG_LINE, "VARIABLES(cni)"),
        (
            "          requests: {cpu: 100m, memory: 100Mi}",
            "RESOURCES(cni)",
        ),
        SELINUX,
    ],
    everywhere: &[
        ("15014", "{{ $settings.metricsPort }}"),
        (
            "8000, host: 127.0.0.1}",
            "{{ $settings.healthPort }}{{ if $settings.hostNetwork }}, host: 127.0.0.1{{ end }}}",
        ),
        (
            "{path: /etc/cni/net.d,",
            "{path: {{ quote $settings.folders.netDir }},",
        ),
        (
            "{path: /opt/cni/bin,",
            "{path: {{ quote $settings.folders.binDir }},",
        ),
        (
            "{path: /var/run/netns,",
            "{path: {{ quote $settings.folders.netnsDir }},",
        ),
        // The runtime passes paths of the node, which the agent opens under /host.
        (
            "mountPath: /host/var/run/netns,",
            r#"mountPath: {{ print "/host" $settings.folders.netnsDir | quote }},"#,
        ),
        (": istio-cni\n", ": istio-cni{{ $suffix }}\n"),
        (": istio-cni,", ": istio-cni{{ $suffix }},"),
        (": istio-cni}", ": istio-cni{{ $suffix }}}"),
        (":istio-cni\"", ":istio-cni{{ $suffix }}\""),
        (": istio-cni-own-node", ": istio-cni-own-node{{ $suffix }}"),
        (": istio-cni-node\n", ": istio-cni-node{{ $suffix }}\n"),
        (": istio-cni-node}", ": istio-cni-node{{ $suffix }}}"),
        ("[istio-cni-node]", "[istio-cni-node{{ $suffix }}]"),
    ],
    wrapper: NO_WRAPPER,
};

pub(super) const ZTUNNEL: Template = Template {
    file: "ztunnel.yaml",
    lines: &[
        (
            "      nodeSelector: {kubernetes.io/os: linux}",
            r#"      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") (.Values.ztunnel.nodeSelector | default dict) | toJson }}
      {{- if $settings.labelledNodes }}
      {{- if .Values.ztunnel.affinity }}{{ fail "ztunnel.affinity needs allNodes=true: until then, node labels select the nodes" }}{{ end }}
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
            - matchExpressions: [{key: culvert.io/ztunnel, operator: In, values: [both, culvert]}]
      {{- end }}"#,
        ),
        (
            TOLERATIONS,
            "      {{- with .Values.ztunnel.tolerations }}\n      tolerations: {{ toJson . }}\n      {{- else }}\nLINE\n      {{- end }}",
        ),
        PULL_SECRETS,
        (
            "        image: registry.invalid/culvert/ztunnel:VERSION",
            "        image: IMAGE(ztunnel)",
        ),
        (
            "        - {name: ZTUNNEL_RESOURCE_CPU_REQUEST, valueFrom: {resourceFieldRef: {resource: requests.cpu}}}",
            "LINE
        {{- with (.Values.ztunnel.limits).cpu }}
        - {name: ZTUNNEL_RESOURCE_CPU_LIMIT, value: {{ quote . }}}
        {{- end }}",
        ),
        CLUSTER_DOMAIN,
        (RUST_LOG_LINE, "VARIABLES(ztunnel)"),
        (
            "          requests: {cpu: 200m, memory: 512Mi}",
            "RESOURCES(ztunnel)",
        ),
        (
            "      terminationGracePeriodSeconds: 30",
            "      terminationGracePeriodSeconds: {{ .Values.ztunnel.gracePeriodSeconds }}",
        ),
        (
            r#"        - {name: TERMINATION_GRACE_PERIOD_SECONDS, value: "30"}"#,
            "        - {name: TERMINATION_GRACE_PERIOD_SECONDS, value: {{ .Values.ztunnel.gracePeriodSeconds | quote }}}",
        ),
        (
            "        - {name: ISTIO_META_CLUSTER_ID, value: Kubernetes}",
            r#"        - {name: ISTIO_META_CLUSTER_ID, value: {{ $settings.clusterId | default "Kubernetes" | quote }}}
        {{- if (.Values.udp).enabled }}
        - {name: ENABLE_UDP, value: "true"}
        {{- end }}
        {{- with $settings.remoteTrustDomains }}
        - {name: REMOTE_TRUST_DOMAINS, value: {{ quote . }}}
        {{- end }}
        {{- with $settings.network }}
        - {name: NETWORK, value: {{ quote . }}}
        {{- end }}"#,
        ),
        SELINUX,
    ],
    everywhere: &[
        (": ztunnel\n", ": ztunnel{{ $suffix }}\n"),
        ("{app: ztunnel}", "{app: ztunnel{{ $suffix }}}"),
        (
            "istiod.istio-system.svc",
            "istiod{{ $suffix }}.istio-system.svc",
        ),
    ],
    wrapper: NO_WRAPPER,
};
