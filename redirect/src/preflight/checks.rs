// SPDX-License-Identifier: Apache-2.0
//! Preflight checks of node and CNI settings. No I/O.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Finding, Level};
use crate::cni::install::conflist;
use crate::cni::install::conflist::{DesiredConfig, InstallMode};
use crate::rules::probes::ProbeMode;

/// The CNI configuration files, or the error from reading their directory.
pub(crate) type CniFiles = Result<conflist::ConfigFiles, String>;
/// A CNI's settings.
pub(crate) type CniSettings = BTreeMap<String, String>;

/// Usage of the kernel's conntrack table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConntrackUsage {
    pub count: u64,
    pub limit: u64,
}

fn primary_plugins(files: &CniFiles, owned_file: &str) -> Vec<String> {
    let mut configs = files.clone().unwrap_or_default();
    configs.retain(|name, _| conflist::is_configuration(name));
    conflist::primary_plugins(&configs, owned_file)
}

/// The plugins of all configurations, because Multus delegates to one that is not the first.
fn all_plugins(files: &CniFiles) -> impl Iterator<Item = Value> {
    let configs = files
        .iter()
        .flatten()
        .filter(|(name, _)| conflist::is_configuration(name));
    let configs = configs
        .filter_map(|(_, content)| serde_json::from_slice::<Value>(content.as_ref().ok()?).ok());
    configs.flat_map(|config| {
        config["plugins"]
            .as_array()
            .cloned()
            .unwrap_or_else(|| vec![config])
    })
}

pub(crate) fn has_own_pod_network(files: &CniFiles, owned_file: &str) -> bool {
    primary_plugins(files, owned_file)
        .iter()
        .any(|plugin| plugin == "ipam-cni")
}

/// A directory without the primary plugin is not the runtime's. With our plugin only there, no pod would start.
pub(crate) fn binaries(
    files: &CniFiles,
    owned_file: &str,
    has_binary: impl Fn(&str) -> bool,
) -> Option<Finding> {
    let plugins = primary_plugins(files, owned_file);
    let missing = plugins.first().filter(|plugin| !has_binary(plugin))?;
    Some(Finding::problem(
        admin_api::preflight::CNI_CONFIGURATION,
        Level::Failure,
        format!("the CNI binary directory does not have the primary plugin {missing}"),
        "the chart's platform or cni.binDir",
    ))
}

/// Checks that there is a primary CNI configuration that the plugin can be chained to.
pub(crate) fn primary(files: &CniFiles, mode: InstallMode, owned_file: &str) -> Finding {
    const CHECK: &str = admin_api::preflight::CNI_CONFIGURATION;
    let configs = match files {
        Ok(configs) => configs,
        Err(cause) => {
            let change = "set --cni-net-dir and the DaemonSet's hostPath cni-net to the container runtime's CNI configuration directory";
            return Finding::problem(CHECK, Level::Failure, cause, change);
        }
    };
    let configs = configs
        .iter()
        .filter(|(name, _)| conflist::is_configuration(name))
        .map(|(name, content)| (name.clone(), content.clone()))
        .collect();
    let desired = DesiredConfig {
        mode,
        owned_file: owned_file.to_owned(),
        entry: conflist::entry("/var/run/istio-cni".as_ref(), &[], "istio-system"),
    };
    let plan = conflist::plan(&configs, &desired);
    match plan.file {
        Ok(file) if mode == InstallMode::Standalone => Finding::problem(
            CHECK,
            Level::Warning,
            format!(
                "{file} is called only for pods that reference it; others are captured after they start"
            ),
            "annotate mesh pods with k8s.v1.cni.cncf.io/networks: default/istio-cni",
        ),
        Ok(file) => {
            let primary = conflist::primary_plugins(&configs, owned_file).join(", ");
            let state = match conflist::plan_removal(&configs, owned_file).is_empty() {
                true => "can be",
                false => "is",
            };
            Finding::ok(
                CHECK,
                format!("the plugin {state} installed in {file}, after {primary}"),
            )
        }
        Err(error @ conflist::NotInstalled::NotFirst { .. }) => {
            let change = "ISTIO_OWNED_CNI_CONFIG_FILENAME of the agent";
            Finding::problem(CHECK, Level::Failure, error.to_string(), change)
        }
        Err(error @ conflist::NotInstalled::UnsupportedVersion { .. }) => {
            let change = "cniVersion in that file";
            Finding::problem(CHECK, Level::Failure, error.to_string(), change)
        }
        Err(error @ conflist::NotInstalled::NoPrimary(_)) => {
            let change = "install the cluster's CNI first, or set its directory with --cni-net-dir, or with the chart's platform or cni.netDir";
            Finding::problem(CHECK, Level::Failure, error.to_string(), change)
        }
    }
}

/// Warns if the conntrack table is at least 80 % full. Every captured connection needs an entry.
pub(crate) fn conntrack(usage: &Option<ConntrackUsage>) -> Option<Finding> {
    const CHECK: &str = "connection tracking";
    let ConntrackUsage { count, limit } = (*usage)?;
    let message = format!("{count} of {limit} connections");
    Some(match count.saturating_mul(10) >= limit.saturating_mul(8) {
        false => Finding::ok(CHECK, message),
        true => Finding::problem(
            CHECK,
            Level::Warning,
            message,
            "net.netfilter.nf_conntrack_max",
        ),
    })
}

/// AWS VPC CNI: security groups for pods in strict mode route the kubelet's probes through the VPC. AWS requires
/// `net.ipv4.tcp_early_demux=0` on such nodes, which distinguishes them from nodes where strict is merely the default.
pub(crate) fn security_groups(files: &CniFiles, tcp_early_demux: &str) -> Option<Finding> {
    let strict = all_plugins(files)
        .any(|plugin| plugin["type"] == "aws-cni" && plugin["podSGEnforcingMode"] != "standard");
    (strict && tcp_early_demux.trim() == "0").then(|| {
        Finding::problem(
            "AWS VPC CNI",
            Level::Warning,
            "in strict mode, kubelet probes of pods with a security group pass through the VPC, which drops rewritten ones; tagged ones are untested",
            "DaemonSet aws-node: POD_SECURITY_GROUP_ENFORCING_MODE=standard",
        )
    })
}

/// Checks that the node has a name server. ztunnel's lookups of non-mesh names ultimately depend on it.
pub(crate) fn resolver(text: &Result<String, String>) -> Finding {
    const CHECK: &str = "DNS of the node";
    const CHANGE: &str = "`nameserver` in the node's /etc/resolv.conf";
    let text = match text {
        Ok(text) => text,
        Err(cause) => return Finding::problem(CHECK, Level::Warning, cause, CHANGE),
    };
    let servers: Vec<&str> = text
        .lines()
        .filter_map(|line| line.trim().strip_prefix("nameserver"))
        .filter_map(|rest| rest.split_whitespace().next())
        .collect();
    match servers.is_empty() {
        false => Finding::ok(CHECK, servers.join(", ")),
        true => Finding::problem(CHECK, Level::Warning, "no name server", CHANGE),
    }
}

/// Checks the settings of Cilium and Calico. `get` reads an object from the API server, and returns `None` if it does not exist.
pub(crate) fn cni_settings(
    files: &CniFiles,
    probes: ProbeMode,
    get: impl Fn(&str) -> Result<Option<Value>, String>,
) -> Vec<Finding> {
    const CILIUM: &str = "/api/v1/namespaces/kube-system/configmaps/cilium-config";
    const FELIX: &str = "/apis/crd.projectcalico.org/v1/felixconfigurations/default";
    const CALICO_NODE: &str = "/apis/apps/v1/namespaces/kube-system/daemonsets/calico-node";
    let get = |path: &str| get(path).map_err(|cause| format!("{path}: {cause}"));
    let has_plugin = |kind: &str| all_plugins(files).any(|plugin| plugin["type"] == kind);
    let unreadable = |cause| {
        let change = "use a --kubeconfig with permission to read it";
        vec![Finding::problem(
            "settings of the CNI",
            Level::Warning,
            cause,
            change,
        )]
    };
    let not_found = |cni, object| {
        let message = format!(
            "the node uses it, but its settings are not in {object}, and some would bypass waypoints"
        );
        let change = format!("compare them with what docs/platforms.md requires of {cni}");
        vec![Finding::problem(cni, Level::Warning, message, change)]
    };

    let mut findings = match get(CILIUM) {
        Ok(Some(config_map)) => cilium(&settings_in(&config_map["data"]), probes),
        Ok(None) if has_plugin("cilium-cni") => {
            not_found("Cilium", "the ConfigMap kube-system/cilium-config")
        }
        Ok(None) => Vec::new(),
        Err(cause) => unreadable(cause),
    };
    findings.extend(match get(FELIX) {
        Ok(Some(felix)) => match get(CALICO_NODE) {
            Ok(daemon_set) => calico(&felix_settings(&felix, &daemon_set.unwrap_or_default())),
            Err(cause) => unreadable(cause),
        },
        Ok(None) if has_plugin("calico") => not_found("Calico", "the FelixConfiguration default"),
        Ok(None) => Vec::new(),
        Err(cause) => unreadable(cause),
    });
    findings
}

fn settings_in(object: &Value) -> CniSettings {
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let fields = object.as_object().into_iter().flatten();
    fields
        .map(|(key, value)| (key.clone(), text(value)))
        .collect()
}

/// Calico's own manifests set Felix's variables, which override the FelixConfiguration.
fn felix_settings(configuration: &Value, daemon_set: &Value) -> CniSettings {
    let mut settings = settings_in(&configuration["spec"]);
    let containers = daemon_set["spec"]["template"]["spec"]["containers"].as_array();
    let variables = containers
        .into_iter()
        .flatten()
        .filter_map(|container| container["env"].as_array())
        .flatten();
    for variable in variables {
        let name = variable["name"]
            .as_str()
            .and_then(|name| name.strip_prefix("FELIX_"));
        let key = FELIX_KEYS
            .into_iter()
            .find(|key| name.is_some_and(|name| name.eq_ignore_ascii_case(key)));
        if let Some((key, value)) = key.zip(variable["value"].as_str()) {
            settings.insert(key.to_owned(), value.to_owned());
        }
    }
    settings
}

/// Checks Cilium's ConfigMap `cilium-config`.
pub(crate) fn cilium(settings: &CniSettings, probes: ProbeMode) -> Vec<Finding> {
    const CHECK: &str = "Cilium";
    let is_set = |key: &str, value: &str| settings.get(key).is_some_and(|actual| actual == value);
    let mut findings = Vec::new();
    if is_set("cni-exclusive", "true") {
        findings.push(Finding::problem(
            CHECK,
            Level::Failure,
            "it renames the configurations of other plugins, ours among them",
            "Helm value cni.exclusive=false",
        ));
    }
    if is_set("enable-bpf-masquerade", "true") {
        let (level, message) = match probes {
            ProbeMode::Rewritten => (
                Level::Failure,
                "its masquerading in eBPF rewrites the link-local address of kubelet probes, which then fail in captured pods",
            ),
            ProbeMode::Tagged => (
                Level::Warning,
                "tagged kubelet probes are untested with its masquerading in eBPF: verify that a captured pod stays ready under STRICT",
            ),
        };
        findings.push(Finding::problem(
            CHECK,
            level,
            message,
            "Helm value bpf.masquerade=false",
        ));
    }
    let replaces_kube_proxy = ["true", "strict"]
        .iter()
        .any(|value| is_set("kube-proxy-replacement", value));
    // Kube-proxy replacement enables socket load balancing, regardless of `bpf-lb-sock`.
    let socket_lb = replaces_kube_proxy || is_set("bpf-lb-sock", "true");
    if socket_lb && !is_set("bpf-lb-sock-hostns-only", "true") {
        findings.push(Finding::problem(
            CHECK,
            Level::Failure,
            "it replaces service addresses at the sockets of pods, so that ztunnel sees no service and no waypoint is used",
            "Helm value socketLB.hostNamespaceOnly=true",
        ));
    }
    if findings.is_empty() {
        findings.push(Finding::ok(CHECK, "no conflicting settings"));
    }
    findings
}

const FELIX_KEYS: [&str; 3] = [
    "bpfEnabled",
    "bpfConnectTimeLoadBalancing",
    "bpfConnectTimeLoadBalancingEnabled",
];

/// Checks the settings of Calico's Felix.
pub(crate) fn calico(settings: &CniSettings) -> Vec<Finding> {
    const CHECK: &str = "Calico";
    let is_set = |key: &str, value: &str| {
        settings
            .get(key)
            .is_some_and(|actual| actual.eq_ignore_ascii_case(value))
    };
    let [ebpf, balancing, legacy_balancing] = FELIX_KEYS;
    if is_set(ebpf, "true") && !is_set(balancing, "Disabled") && !is_set(legacy_balancing, "false")
    {
        return vec![Finding::problem(
            CHECK,
            Level::Warning,
            "its eBPF mode may replace service addresses at the sockets of pods, so that ztunnel sees no service",
            "FelixConfiguration default: bpfConnectTimeLoadBalancing: Disabled, bpfHostNetworkedNATWithoutCTLB: Enabled",
        )];
    }
    vec![Finding::ok(CHECK, "no conflicting settings")]
}
