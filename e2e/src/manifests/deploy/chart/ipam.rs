// SPDX-License-Identifier: Apache-2.0
//! The templates for the components of `deploy/ipam`. `_ipam.tpl` derives `$settings.ipam` from the values.

use super::{METADATA, PULL_SECRETS, RUST_LOG_LINE, SELINUX, TOLERATIONS, Template, annotate_crds};

pub(super) const CRDS: &str = "ipam/crds/crds.yaml";
const END: &str = "{{- end }}\n";

pub(super) const TEMPLATES: [Template; 10] = [
    conditional(CRDS, "{{- if $settings.ipam.crds }}\n"),
    conditional("ipam/operator-rbac.yaml", "{{- if $settings.ipam.pods }}\n"),
    conditional("ipam/eni/rbac.yaml", "{{- if $settings.ipam.cloud }}\n"),
    conditional(
        "ipam/services/load-balancer.yaml",
        "{{- if $settings.ipam.loadBalancer }}\n",
    ),
    conditional(
        "ipam/node-ipam/rbac.yaml",
        "{{- if $settings.ipam.nodeIpam }}\n",
    ),
    Template {
        everywhere: &[
            ("name: istiod,", "name: istiod{{ $suffix }},"),
            ("istiod-cidr-groups", "istiod-cidr-groups{{ $suffix }}"),
        ],
        ..conditional(
            "ipam/cidr-groups/rbac.yaml",
            "{{- if $settings.ipam.cidrGroups }}\n",
        )
    },
    Template {
        file: "ipam/services/operator.yaml",
        lines: &[
            (
                "kind: ServiceAccount\nmetadata:",
                "LINE
  {{- with $settings.ipam.iamRole }}
  annotations: {eks.amazonaws.com/role-arn: {{ quote . }}}
  {{- end }}",
            ),
            (
                "  replicas: 1",
                "  replicas: {{ $workload.replicas | default 1 }}",
            ),
            (
                "      - {key: CriticalAddonsOnly, operator: Exists}",
                "LINE\n      {{- range $workload.tolerations }}\n      - {{ toJson . }}\n      {{- end }}",
            ),
            (
                "        args: [operator]",
                "LINE
        {{- with $settings.ipam.cloud }}
        envFrom:
        - secretRef: {name: cilium-{{ . }}, optional: true}
        {{- end }}",
            ),
            ("        - {name: CILIUM_IPAM, value: none}", VARIABLES),
            NODE_SELECTOR,
            PULL_SECRETS,
            IMAGE,
            LOG_LEVEL,
            RESOURCES,
        ],
        everywhere: &[],
        wrapper: ("{{- if $workload := $settings.ipam.operator }}\n", END),
    },
    Template {
        file: "ipam/agent.yaml",
        lines: &[
            (
                "        - {name: CILIUM_IPAM, value: cluster-pool}
        - {name: CILIUM_WRITE_CNI_CONF_WHEN_READY, value: /host/etc/cni/net.d/10-culvert.conflist}",
                VARIABLES,
            ),
            NODE_SELECTOR,
            DAEMON_SET_TOLERATIONS,
            PULL_SECRETS,
            IMAGE,
            LOG_LEVEL,
            RESOURCES,
            SELINUX,
        ],
        everywhere: &[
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
        ],
        wrapper: ("{{- if $workload := $settings.ipam.agent }}\n", END),
    },
    Template {
        file: "ipam/l2/l2.yaml",
        lines: &[
            (
                r#"        - {name: CILIUM_IPAM, value: none}
        - {name: CILIUM_ENABLE_L2_ANNOUNCEMENTS, value: "true"}"#,
                VARIABLES,
            ),
            NODE_SELECTOR,
            DAEMON_SET_TOLERATIONS,
            PULL_SECRETS,
            IMAGE,
            LOG_LEVEL,
            RESOURCES,
            SELINUX,
        ],
        everywhere: &[],
        wrapper: ("{{- if $workload := $settings.ipam.l2 }}\n", END),
    },
    Template {
        file: "ipam/bgp/bgp.yaml",
        lines: &[
            (
                r#"        - {name: CILIUM_IPAM, value: none}
        - {name: CILIUM_ENABLE_BGP_CONTROL_PLANE, value: "true"}"#,
                VARIABLES,
            ),
            (
                "  resourceNames: [bgp-auth-secret]",
                r#"  resourceNames: {{ $workload.secretNames | default (list "bgp-auth-secret") | toJson }}"#,
            ),
            NODE_SELECTOR,
            DAEMON_SET_TOLERATIONS,
            PULL_SECRETS,
            IMAGE,
            LOG_LEVEL,
            RESOURCES,
        ],
        everywhere: &[(
            "ipam-bgp-passwords\n  namespace: kube-system",
            "ipam-bgp-passwords\n  namespace: {{ ($workload.secretsNamespace).name | default \"kube-system\" | quote }}",
        )],
        wrapper: ("{{- if $workload := $settings.ipam.bgp }}\n", END),
    },
];

/// A file that is copied unchanged, under a condition.
const fn conditional(file: &'static str, condition: &'static str) -> Template {
    Template {
        file,
        lines: &[],
        everywhere: &[],
        wrapper: (condition, END),
    }
}

const VARIABLES: &str = "        {{- range $name, $value := $workload.env }}
        - {name: {{ quote $name }}, value: {{ toJson $value }}}
        {{- end }}";
const NODE_SELECTOR: (&str, &str) = (
    "      nodeSelector: {kubernetes.io/os: linux}",
    r#"      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") ($workload.nodeSelector | default dict) | toJson }}"#,
);
const DAEMON_SET_TOLERATIONS: (&str, &str) = (
    TOLERATIONS,
    "      {{- with $workload.tolerations }}\n      tolerations: {{ toJson . }}\n      {{- else }}\nLINE\n      {{- end }}",
);
const IMAGE: (&str, &str) = (
    "        image: registry.invalid/culvert/ipam:VERSION",
    "        image: IMAGE(ipam)",
);
const LOG_LEVEL: (&str, &str) = (
    RUST_LOG_LINE,
    "        - {name: RUST_LOG, value: {{ .Values.logLevel | quote }}}",
);
const RESOURCES: (&str, &str) = (
    "          requests: {cpu: 10m, memory: 32Mi}",
    "          requests: {{ toJson $workload.requests }}
          {{- with $workload.limits }}
          limits: {{ toJson . }}
          {{- end }}",
);

/// Renders each CRD only if its part is enabled, and if it would not replace another installation's.
pub(super) fn guard_crds(text: &str) -> String {
    let guarded = text.split("---\n").map(|crd| {
        let metadata = crd.split_once(METADATA).unwrap_or_default().1;
        let name = metadata.split_whitespace().nth(1).unwrap_or_default();
        let part = match name {
            "ciliumcidrgroups.cilium.io" => "cidrGroups",
            _ => "enabled",
        };
        let condition = format!(
            r#"and $settings.ipam.{part} (include "culvert.ipam.ownsCrd" (list $ "{name}"))"#
        );
        [
            "{{- if ",
            &condition,
            " }}\n---\n",
            &annotate_crds(crd),
            END,
        ]
        .concat()
    });
    guarded.collect()
}
