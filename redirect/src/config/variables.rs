// SPDX-License-Identifier: Apache-2.0
//! The agent's flags and environment variables with their defaults, as `redirect --help` prints them.

use ops::env_vars::{CommandLine, Syntax, Variable, variable};

use crate::cni::plugin::DAEMON_SET;

pub const COMMAND_LINE: CommandLine = CommandLine {
    name: ("redirect", build_info::version!()),
    usage: "Redirects the traffic of this node's pods to ztunnel\n\n\
            Usage: redirect [OPTIONS] --node-name <VALUE>\n\n\
            `redirect preflight` checks whether this node supports that, and reports what to change if not.\n\
            `redirect cleanup` removes this agent's rules from a node that Istio's agent now serves.\n\
            `redirect uninstall` removes the CNI plugin from a node that has no agent.\n\
            `redirect machine` captures the traffic of a machine outside the cluster.",
    table: VARIABLES,
};

/// Names match Istio's where Istio has the setting.
#[rustfmt::skip]
const VARIABLES: &[Variable] = &[
    variable("SOURCE", "kubernetes",
        "Source of cluster objects: `kubernetes` (the API server) or `dir:PATH` (a directory of manifests)")
        .flag("source"),
    variable("KUBECONFIG", "",
        "Path to a kubeconfig file; by default the pod's service account is used").flag("kubeconfig"),
    variable("NODE_NAME", "", "Name of the node that this agent serves; required").flag("node-name"),
    variable("CNI_AGENT_RUN_DIR", "/var/run/istio-cni",
        "Directory for the plugin's socket and the pod checkpoints").flag("run-dir"),
    variable("ZTUNNEL_UDS_ADDRESS", "/var/run/ztunnel/ztunnel.sock",
        "Path of the ZDS socket that ztunnel connects to").flag("ztunnel-socket"),
    variable("HEALTH_ADDRESS", "[::]:8000", "Listen address for /healthz and /readyz").flag("health"),
    variable("MONITORING_ADDRESS", "[::]:15014", "Listen address for /metrics").flag("monitoring"),
    variable("AMBIENT_ENABLEMENT_SELECTOR", "",
        "Which pods are in the mesh, as YAML: a list of podSelector and namespaceSelector")
        .flag("enablement-selector").syntax(Syntax::Yaml),
    variable("EXCLUDE_NAMESPACES", "kube-system",
        "Namespaces whose pods are never in the mesh, separated by commas; empty: none")
        .flag("exclude-namespaces").syntax(Syntax::List),
    variable("TRAFFIC_EXCLUSION_NAMESPACES", "",
        "Namespaces whose pods may exempt ports and addresses from capture and policy, separated by commas; set it on \
         the control plane too")
        .flag("traffic-exclusion-namespaces").syntax(Syntax::List),
    variable("EGRESS_MODE", "allow",
        "The control plane's setting; with deny, Linkerd's skip-outbound-ports counts only in TRAFFIC_EXCLUSION_NAMESPACES")
        .flag("egress-mode").syntax(Syntax::OneOf(&["allow", "audit", "deny"])),
    variable("LINKERD_ENABLED", "false", "Honour Linkerd's annotations that skip ports and subnets")
        .flag("linkerd").syntax(Syntax::BOOLEAN),
    variable("LINKERD_INJECT_ENROLS", "false",
        "With `--linkerd`, also enrol pods without a sidecar by `linkerd.io/inject`; set it on the control plane too")
        .flag("linkerd-inject-enrols").syntax(Syntax::BOOLEAN),
    variable("AMBIENT_DNS_CAPTURE", "true",
        "Capture DNS in pods where ztunnel listens for it, unless a pod annotation overrides this")
        .flag("dns-capture").syntax(Syntax::BOOLEAN),
    variable("AMBIENT_IPV6", "true", "Program IPv6 as well").flag("ipv6").syntax(Syntax::BOOLEAN),
    variable("KUBELET_PROBES", "rewritten",
        "How pods recognize kubelet probes: by a rewritten source address (SNAT), or by a tag if the kernel \
         supports it").flag("kubelet-probes").syntax(Syntax::OneOf(&["rewritten", "tagged"])),
    variable("HOST_PROBE_SNAT_IP", "169.254.7.127",
        "IPv4 source address of rewritten probes").flag("host-probe-snat-ip"),
    variable("HOST_PROBE_SNAT_IPV6", "fd16:9254:7127:1337:ffff:ffff:ffff:ffff",
        "IPv6 source address of rewritten probes").flag("host-probe-snat-ipv6"),
    variable("KUBELET_UID", "0", "The user that the kubelet runs as").flag("kubelet-uid"),
    variable("HOST_NETNS", "",
        "The node's network namespace, if it is not the agent's own; with /host/proc/1/ns/net the agent needs no \
         hostNetwork and no node ports").flag("host-netns"),
    variable("HOST_ROOT", "/", "Prefix for the paths that the container runtime reports").flag("host-root"),
    variable("MOUNTED_CNI_NET_DIR", "",
        "The node's CNI configuration directory; if unset, the CNI plugin is not installed").flag("cni-net-dir"),
    variable("MOUNTED_CNI_BIN_DIR", "/host/opt/cni/bin", "The node's CNI binary directory").flag("cni-bin-dir"),
    variable("CNI_PLUGIN", "/opt/cni/bin/istio-cni",
        "Path of the plugin binary in the agent's image").flag("cni-plugin"),
    variable("ISTIO_OWNED_CNI_CONFIG", "true",
        "Install the plugin in its own configuration file, which sorts first; otherwise in the primary plugin's \
         file").flag("owned-cni-config").syntax(Syntax::BOOLEAN),
    variable("CHAINED_CNI_PLUGIN", "true",
        "Chain after the primary plugin; otherwise write a standalone configuration for Multus, which pods must \
         reference").flag("chained-cni-plugin").syntax(Syntax::BOOLEAN),
    variable("ISTIO_OWNED_CNI_CONFIG_FILENAME", "02-istio-cni.conflist",
        "The name of the plugin's own file").flag("owned-cni-config-filename"),
    variable("CNI_ADD_TIMEOUT_MS", "5000",
        "Milliseconds that the CNI plugin waits for the agent when a pod starts; up to 12 times while the agent reports that it is busy").flag("cni-add-timeout-ms"),
    variable("CNI_DEL_TIMEOUT_MS", "500",
        "Milliseconds that the CNI plugin waits for the agent when a pod is removed").flag("cni-del-timeout-ms"),
    variable("POD_NAMESPACE", "istio-system",
        "The namespace of the agent's own pods, which the plugin skips").flag("pod-namespace"),
    variable("DAEMON_SET_NAME", DAEMON_SET,
        "The agent's own DaemonSet; a stopping agent leaves its plugin installed while that exists and selects the \
         node").flag("daemon-set-name"),
    variable("PILOT_NODE_UNTAINT_CONTROLLERS_TAINT_NAME", "cni.istio.io/not-ready",
        "The key of the taint that the agent removes from its node once pods can be captured there").flag("startup-taint"),
    variable("RULE_CHECK_INTERVAL", "30",
        "Time between checks of every pod's rules, in seconds or with a unit; at least 1s").flag("rule-check-interval"),
    variable("RELEASE_DEADLINE", "300",
        "Time that a pod's connections may drain after it leaves the mesh, in seconds or with a unit")
        .flag("release-deadline"),
    variable("AMBIENT_DISABLE_SAFE_UPGRADE", "false",
        "Remove the node's rules on exit instead of leaving them to the next agent")
        .flag("disable-safe-upgrade").syntax(Syntax::BOOLEAN),
    variable("RUST_LOG", "info", "Log filter: level or target=level, separated by commas").flag("log"),
    variable("LOG_FORMAT", "plain", "Log format").flag("log-format").syntax(Syntax::OneOf(&["plain", "json"])),
];
