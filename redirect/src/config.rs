// SPDX-License-Identifier: Apache-2.0
//! Agent configuration from flags and environment variables. Uses Istio's names where they exist.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use capture::contract::{PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use clap::Parser;
use clap::builder::NonEmptyStringValueParser;
use ops::logging::{Format, LogConfig};

use crate::agent::enroll::{EnrolmentSettings, Selector};
use crate::cni::install;
use crate::cni::install::conflist;
use crate::cni::install::conflist::{DesiredConfig, InstallMode};
use crate::cni::plugin::DAEMON_SET;
use crate::rules::plan::{Dns, Families, HostOptions};
use crate::rules::probes::{ProbeMode, ProbeSources};

#[derive(Debug, Parser)]
#[command(
    name = "redirect",
    version = build_info::version!(),
    about = "Redirects the traffic of this node's pods to ztunnel",
    after_help = "`redirect preflight` checks whether this node supports that, and reports what to change if not.\n`redirect cleanup` removes this agent's rules from a node that Istio's agent now serves."
)]
struct Arguments {
    /// Source of cluster objects: `kubernetes` (the API server) or `dir:PATH` (a directory of manifests)
    #[arg(long, env = "SOURCE", default_value = "kubernetes")]
    source: String,
    /// Path to a kubeconfig file; by default the pod's service account is used
    #[arg(long, env = "KUBECONFIG")]
    kubeconfig: Option<PathBuf>,
    /// Name of the node that this agent serves
    #[arg(long, env = "NODE_NAME")]
    node_name: String,
    /// Directory for the plugin's socket and the pod checkpoints
    #[arg(long, env = "CNI_AGENT_RUN_DIR", default_value = "/var/run/istio-cni")]
    run_dir: PathBuf,
    /// Path of the ZDS socket that ztunnel connects to
    #[arg(
        long,
        env = "ZTUNNEL_UDS_ADDRESS",
        default_value = "/var/run/ztunnel/ztunnel.sock"
    )]
    ztunnel_socket: PathBuf,
    /// Listen address for /healthz and /readyz
    #[arg(long, env = "HEALTH_ADDRESS", default_value = "[::]:8000")]
    health: SocketAddr,
    /// Listen address for /metrics
    #[arg(long, env = "MONITORING_ADDRESS", default_value = "[::]:15014")]
    monitoring: SocketAddr,
    /// Which pods are in the mesh, as YAML: a list of podSelector and namespaceSelector
    #[arg(long, env = "AMBIENT_ENABLEMENT_SELECTOR", allow_hyphen_values = true)]
    enablement_selector: Option<String>,
    /// Namespaces whose pods are never in the mesh
    #[arg(
        long,
        env = "EXCLUDE_NAMESPACES",
        default_value = "kube-system",
        value_delimiter = ','
    )]
    exclude_namespaces: Vec<String>,
    /// Capture DNS in pods where ztunnel listens for it, unless a pod annotation overrides this
    #[arg(long, env = "AMBIENT_DNS_CAPTURE", default_value_t = true, action = clap::ArgAction::Set)]
    dns_capture: bool,
    /// Program IPv6 as well
    #[arg(long, env = "AMBIENT_IPV6", default_value_t = true, action = clap::ArgAction::Set)]
    ipv6: bool,
    /// How pods recognize kubelet probes: by a rewritten source address (SNAT), or by a tag if the kernel supports it
    #[arg(long, env = "KUBELET_PROBES", value_enum, default_value_t = ProbeMode::Rewritten)]
    kubelet_probes: ProbeMode,
    /// IPv4 source address of rewritten probes
    #[arg(long, env = "HOST_PROBE_SNAT_IP", default_value_t = PROBE_SOURCE_V4)]
    host_probe_snat_ip: Ipv4Addr,
    /// IPv6 source address of rewritten probes
    #[arg(long, env = "HOST_PROBE_SNAT_IPV6", default_value_t = PROBE_SOURCE_V6)]
    host_probe_snat_ipv6: Ipv6Addr,
    /// The user that the kubelet runs as
    #[arg(long, env = "KUBELET_UID", default_value_t = 0)]
    kubelet_uid: u32,
    /// The node's network namespace, if it is not our own
    #[arg(long, env = "HOST_NETNS")]
    host_netns: Option<PathBuf>,
    /// Prefix for the paths that the container runtime reports
    #[arg(long, env = "HOST_ROOT", default_value = "/")]
    host_root: PathBuf,
    /// The node's CNI configuration directory; if unset, the CNI plugin is not installed
    #[arg(long, env = "MOUNTED_CNI_NET_DIR")]
    cni_net_dir: Option<PathBuf>,
    /// The node's CNI binary directory
    #[arg(long, env = "MOUNTED_CNI_BIN_DIR", default_value = "/host/opt/cni/bin")]
    cni_bin_dir: PathBuf,
    /// Path of the plugin binary in the agent's image
    #[arg(long, env = "CNI_PLUGIN", default_value = "/opt/cni/bin/istio-cni")]
    cni_plugin: PathBuf,
    /// Install the plugin in its own configuration file, which sorts first; otherwise in the primary plugin's file
    #[arg(long, env = "ISTIO_OWNED_CNI_CONFIG", default_value_t = true, action = clap::ArgAction::Set)]
    owned_cni_config: bool,
    /// Chain after the primary plugin; otherwise write a standalone configuration for Multus, which pods must reference
    #[arg(long, env = "CHAINED_CNI_PLUGIN", default_value_t = true, action = clap::ArgAction::Set)]
    chained_cni_plugin: bool,
    /// The name of the plugin's own file
    #[arg(
        long,
        env = "ISTIO_OWNED_CNI_CONFIG_FILENAME",
        default_value = "02-istio-cni.conflist"
    )]
    owned_cni_config_filename: String,
    /// Milliseconds that the CNI plugin waits for the agent when a pod starts [default: 5000]
    #[arg(long, env = "CNI_ADD_TIMEOUT_MS", value_parser = clap::value_parser!(u32).range(1..))]
    cni_add_timeout_ms: Option<u32>,
    /// Milliseconds that the CNI plugin waits for the agent when a pod is removed [default: 500]
    #[arg(long, env = "CNI_DEL_TIMEOUT_MS", value_parser = clap::value_parser!(u32).range(1..))]
    cni_del_timeout_ms: Option<u32>,
    /// The namespace of the agent's own pods, which the plugin skips
    #[arg(long, env = "POD_NAMESPACE", default_value = "istio-system")]
    pod_namespace: String,
    /// The name of the agent's own DaemonSet
    #[arg(long, env = "DAEMON_SET_NAME", default_value = DAEMON_SET, value_parser = NonEmptyStringValueParser::new())]
    daemon_set_name: String,
    /// Seconds between checks of every pod's rules
    #[arg(long, env = "RULE_CHECK_INTERVAL", default_value_t = 30)]
    rule_check_interval: u64,
    /// Seconds that a pod's connections may drain after it leaves the mesh
    #[arg(long, env = "RELEASE_DEADLINE", default_value_t = 300)]
    release_deadline: u64,
    /// Remove the node's rules on exit instead of leaving them to the next agent
    #[arg(long, env = "AMBIENT_DISABLE_SAFE_UPGRADE", default_value_t = false, action = clap::ArgAction::Set)]
    disable_safe_upgrade: bool,
    /// Log filter: level or target=level, separated by commas
    #[arg(long, env = "RUST_LOG", default_value = "", hide_default_value = true)]
    log: String,
    /// json, or plain
    #[arg(long, env = "LOG_FORMAT", default_value = "plain")]
    log_format: String,
}

#[derive(Debug)]
pub struct Config {
    pub(crate) source: SourceConfig,
    pub(crate) node: String,
    pub(crate) run_dir: PathBuf,
    pub(crate) ztunnel_socket: PathBuf,
    pub(crate) health: SocketAddr,
    pub(crate) monitoring: SocketAddr,
    pub(crate) enrolment: EnrolmentSettings,
    pub(crate) dns: Dns,
    /// `probe_key` is unset here. It is filled in once the self-test shows that the kernel can tag probes.
    pub(crate) host: HostOptions,
    pub(crate) probes: ProbeMode,
    pub(crate) host_netns: Option<PathBuf>,
    pub(crate) host_root: PathBuf,
    /// How the CNI plugin is installed, if it is.
    pub(crate) install: Option<install::Settings>,
    /// The namespace of the agent's own pods.
    pub(crate) pod_namespace: String,
    pub(crate) daemon_set: String,
    pub(crate) rule_check_interval: Duration,
    pub(crate) release_deadline: Duration,
    pub(crate) on_exit: OnExit,
    pub log: LogConfig,
}

/// Where the cluster's objects come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum SourceConfig {
    /// A directory of manifests.
    Directory(PathBuf),
    /// An API server, accessed with this kubeconfig or with the pod's service account.
    Kubernetes(Option<PathBuf>),
}

/// What happens to the host rules when the agent exits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OnExit {
    /// Leave them for the next agent. Pod rules are never touched.
    Leave,
    CleanUp,
}

/// All configuration errors, one per line.
#[derive(Debug, thiserror::Error)]
#[error("configuration:\n{}", .0.join("\n"))]
pub struct ConfigError(pub Vec<String>);

impl Config {
    /// Parses the command line and environment. Exits with a usage message on a syntax error.
    pub fn from_process() -> Result<Self, ConfigError> {
        Self::build(Arguments::parse())
    }

    fn build(arguments: Arguments) -> Result<Self, ConfigError> {
        let mut errors = Vec::new();
        let kubeconfig = arguments
            .kubeconfig
            .filter(|path| !path.as_os_str().is_empty());
        let source = match (&*arguments.source, arguments.source.strip_prefix("dir:")) {
            ("kubernetes", _) => SourceConfig::Kubernetes(kubeconfig),
            (_, Some(path)) if !path.is_empty() => SourceConfig::Directory(path.into()),
            (text, _) => {
                errors.push(format!(
                    "source: {text:?} is neither kubernetes nor of the form dir:PATH"
                ));
                SourceConfig::Kubernetes(None)
            }
        };
        let selectors = match arguments
            .enablement_selector
            .as_deref()
            .map(parse_selectors)
        {
            None => EnrolmentSettings::default().selectors,
            Some(Ok(selectors)) => selectors,
            Some(Err(cause)) => {
                errors.push(format!("AMBIENT_ENABLEMENT_SELECTOR: {cause}"));
                Vec::new()
            }
        };
        if arguments.node_name.is_empty() {
            errors.push("node-name: is empty".into());
        }
        if arguments.rule_check_interval == 0 {
            errors.push("rule-check-interval: must be at least 1 second".into());
        }
        let format = match arguments.log_format.as_str() {
            "json" => Format::Json,
            "plain" | "" => Format::Plain,
            other => {
                errors.push(format!("log-format: {other:?} is neither json nor plain"));
                Format::Plain
            }
        };
        let owned_file = arguments.owned_cni_config_filename;
        if !owned_file.ends_with(".conflist")
            || owned_file.starts_with('.')
            || owned_file.contains('/')
        {
            errors.push(format!(
                "owned-cni-config-filename: {owned_file:?} is not a valid conflist file name, such as 02-istio-cni.conflist"
            ));
        }
        if !errors.is_empty() {
            return Err(ConfigError(errors));
        }
        let excluded_namespaces: Vec<String> = arguments
            .exclude_namespaces
            .into_iter()
            .map(|name| name.trim().to_owned())
            .filter(|name| !name.is_empty())
            .collect();
        let mut entry = conflist::entry(
            &arguments.run_dir,
            &excluded_namespaces,
            &arguments.pod_namespace,
        );
        if let Some(timeout) = arguments.cni_add_timeout_ms {
            entry["add_timeout_ms"] = timeout.into();
        }
        if let Some(timeout) = arguments.cni_del_timeout_ms {
            entry["del_timeout_ms"] = timeout.into();
        }
        if arguments.daemon_set_name != DAEMON_SET {
            entry["daemon_set_name"] = arguments.daemon_set_name.clone().into();
        }
        let mode = match arguments.owned_cni_config {
            _ if !arguments.chained_cni_plugin => InstallMode::Standalone,
            true => InstallMode::Owned,
            false => InstallMode::Chained,
        };
        let install = arguments.cni_net_dir.map(|net_dir| install::Settings {
            net_dir,
            bin_dir: arguments.cni_bin_dir,
            plugin: arguments.cni_plugin,
            desired: DesiredConfig {
                mode,
                owned_file,
                entry,
            },
            check_interval: install::CHECK_INTERVAL,
        });
        Ok(Self {
            source,
            node: arguments.node_name,
            run_dir: arguments.run_dir,
            ztunnel_socket: arguments.ztunnel_socket,
            health: arguments.health,
            monitoring: arguments.monitoring,
            enrolment: EnrolmentSettings {
                selectors,
                excluded_namespaces,
            },
            dns: if arguments.dns_capture {
                Dns::Captured
            } else {
                Dns::Untouched
            },
            host: HostOptions {
                families: if arguments.ipv6 {
                    Families::Dual
                } else {
                    Families::V4
                },
                kubelet_uid: arguments.kubelet_uid,
                probe_sources: ProbeSources {
                    v4: arguments.host_probe_snat_ip,
                    v6: arguments.host_probe_snat_ipv6,
                },
                probe_key: None,
            },
            probes: arguments.kubelet_probes,
            host_netns: arguments.host_netns,
            host_root: arguments.host_root,
            install,
            pod_namespace: arguments.pod_namespace,
            daemon_set: arguments.daemon_set_name,
            rule_check_interval: Duration::from_secs(arguments.rule_check_interval),
            release_deadline: Duration::from_secs(arguments.release_deadline),
            on_exit: if arguments.disable_safe_upgrade {
                OnExit::CleanUp
            } else {
                OnExit::Leave
            },
            log: LogConfig {
                format,
                filter: arguments.log,
                base_directives: "",
            },
        })
    }
}

fn parse_selectors(yaml: &str) -> Result<Vec<Selector>, String> {
    let selectors: Vec<Selector> =
        serde_saphyr::from_str(yaml).map_err(|cause| cause.to_string())?;
    for (index, selector) in selectors.iter().enumerate() {
        for requirement in selector
            .pod_selector
            .match_expressions
            .iter()
            .chain(&selector.namespace_selector.match_expressions)
        {
            use crate::agent::enroll::Operator;
            let needs_values = matches!(requirement.operator, Operator::In | Operator::NotIn);
            if needs_values == requirement.values.is_empty() {
                let key = &requirement.key;
                return Err(format!(
                    "entry {}: key {key}: {:?} with {} values",
                    index + 1,
                    requirement.operator,
                    requirement.values.len()
                ));
            }
        }
    }
    Ok(selectors)
}

/// The effective values, to be logged at start.
impl Config {
    pub(crate) fn values(&self) -> BTreeMap<&'static str, String> {
        [
            ("source", format!("{:?}", self.source)),
            ("node", self.node.clone()),
            ("run_dir", self.run_dir.display().to_string()),
            ("ztunnel_socket", self.ztunnel_socket.display().to_string()),
            ("health", self.health.to_string()),
            ("monitoring", self.monitoring.to_string()),
            (
                "excluded_namespaces",
                self.enrolment.excluded_namespaces.join(","),
            ),
            ("selectors", self.enrolment.selectors.len().to_string()),
            ("dns", format!("{:?}", self.dns)),
            ("host", format!("{:?}", self.host)),
            ("probes", format!("{:?}", self.probes)),
            ("install", format!("{:?}", self.install)),
            (
                "rule_check_interval",
                format!("{:?}", self.rule_check_interval),
            ),
            ("release_deadline", format!("{:?}", self.release_deadline)),
            ("on_exit", format!("{:?}", self.on_exit)),
        ]
        .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(flags: &[&str]) -> Result<Config, ConfigError> {
        let args = ["redirect", "--source", "dir:/manifests", "--node-name", "a"]
            .iter()
            .chain(flags);
        Config::build(Arguments::try_parse_from(args).unwrap())
    }

    #[test]
    fn istio_selector_yaml_is_parsed() {
        let yaml = "- podSelector:\n    matchLabels:\n      istio.io/dataplane-mode: ambient\n- podSelector:\n    matchExpressions:\n    - {key: istio.io/dataplane-mode, operator: NotIn, values: [none]}\n  namespaceSelector:\n    matchLabels: {istio.io/dataplane-mode: ambient}\n";
        assert_eq!(
            config(&["--enablement-selector", yaml])
                .unwrap()
                .enrolment
                .selectors
                .len(),
            2
        );
    }

    #[test]
    fn all_errors_are_reported_at_once() {
        let error = config(&[
            "--enablement-selector",
            "- podSelector: 7",
            "--log-format",
            "xml",
            "--rule-check-interval",
            "0",
        ])
        .unwrap_err()
        .to_string();
        for part in [
            "AMBIENT_ENABLEMENT_SELECTOR",
            "log-format",
            "rule-check-interval",
        ] {
            assert!(error.contains(part), "{part} is not in: {error}");
        }
    }

    #[test]
    fn source_defaults_to_the_api_server() {
        let source = |flags: &[&str]| {
            let args = ["redirect", "--node-name", "a"].iter().chain(flags);
            let config = Config::build(Arguments::try_parse_from(args).unwrap());
            config.map(|config| config.source)
        };
        assert_eq!(source(&[]).unwrap(), SourceConfig::Kubernetes(None));
        let file = SourceConfig::Kubernetes(Some("/k".into()));
        assert_eq!(source(&["--kubeconfig", "/k"]).unwrap(), file);
        let directory = SourceConfig::Directory("/m".into());
        assert_eq!(source(&["--source", "dir:/m"]).unwrap(), directory);
        let error = source(&["--source", "/m"]).unwrap_err().to_string();
        assert!(error.contains("\"/m\" is neither"), "{error}");
    }

    #[test]
    fn dns_is_captured_unless_it_is_switched_off() {
        assert_eq!(config(&[]).unwrap().dns, Dns::Captured);
        let off = config(&["--dns-capture", "false"]).unwrap();
        assert_eq!(off.dns, Dns::Untouched);
    }

    #[test]
    fn operator_without_values_is_reported_with_its_key() {
        let yaml = "- podSelector:\n    matchExpressions:\n    - {key: mesh, operator: In}\n";
        let error = config(&["--enablement-selector", yaml])
            .unwrap_err()
            .to_string();
        assert!(error.contains("key mesh"), "{error}");
    }
}
