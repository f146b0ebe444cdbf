// SPDX-License-Identifier: Apache-2.0
//! Agent configuration from flags and environment variables.

mod variables;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ops::env_vars::{ConfigError, Reader, parse_duration};
use ops::logging::LogConfig;

pub use self::variables::COMMAND_LINE;
use crate::cni::install;
use crate::cni::install::conflist;
use crate::cni::install::conflist::{DesiredConfig, InstallMode};
use crate::cni::plugin::DAEMON_SET;
use crate::enroll::{EnrolmentSettings, LinkerdAnnotations, parse_selectors};
use crate::rules::plan::{Dns, Families, HostOptions};
use crate::rules::probes::{ProbeMode, ProbeSources};

const SELECTORS: &str = "AMBIENT_ENABLEMENT_SELECTOR";

#[derive(Debug)]
pub struct Config {
    pub(crate) source: SourceConfig,
    pub(crate) node: String,
    pub(crate) run_dir: PathBuf,
    pub(crate) ztunnel_socket: PathBuf,
    pub(crate) health: SocketAddr,
    pub(crate) monitoring: SocketAddr,
    pub(crate) enrolment: EnrolmentSettings,
    /// The text of its selectors, unless they are the default.
    pub(crate) selectors: Option<String>,
    pub(crate) dns: Dns,
    pub(crate) exclusion_namespaces: Vec<String>,
    pub(crate) denies_egress: bool,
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
    /// The key of the taint that the agent removes from its node.
    pub(crate) startup_taint: String,
    pub(crate) rule_check_interval: Duration,
    pub(crate) release_deadline: Duration,
    pub(crate) on_exit: OnExit,
    pub log: LogConfig,
    /// The effective settings, which are logged at start.
    pub(crate) effective: BTreeMap<String, String>,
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

impl Config {
    /// Parses the variables that [`COMMAND_LINE`] returns.
    ///
    /// # Errors
    /// Lists every invalid setting.
    pub fn read(variables: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        let mut reader = Reader::new(COMMAND_LINE.table, variables);
        let run_dir: PathBuf = reader.parse("CNI_AGENT_RUN_DIR");
        let selectors = reader.text(SELECTORS);
        let enrolment = enrolment(&mut reader, selectors.as_deref());
        let pod_namespace = reader.text_with_default("POD_NAMESPACE");
        let rule_check_interval = reader.value("RULE_CHECK_INTERVAL", parse_seconds);
        if rule_check_interval < Duration::from_secs(1) {
            reader.add_error("RULE_CHECK_INTERVAL", "must be at least 1 second");
        }
        Ok(Self {
            source: source(&mut reader),
            node: reader.required("NODE_NAME"),
            ztunnel_socket: reader.parse("ZTUNNEL_UDS_ADDRESS"),
            health: reader.parse("HEALTH_ADDRESS"),
            monitoring: reader.parse("MONITORING_ADDRESS"),
            dns: reader.select_by_bool("AMBIENT_DNS_CAPTURE", Dns::Captured, Dns::Untouched),
            exclusion_namespaces: reader.list("TRAFFIC_EXCLUSION_NAMESPACES"),
            denies_egress: &*reader.choice("EGRESS_MODE") == "deny",
            host: HostOptions {
                families: reader.select_by_bool("AMBIENT_IPV6", Families::Dual, Families::V4),
                kubelet_uid: reader.number("KUBELET_UID"),
                probe_sources: ProbeSources {
                    v4: reader.parse("HOST_PROBE_SNAT_IP"),
                    v6: reader.parse("HOST_PROBE_SNAT_IPV6"),
                },
                probe_key: None,
                pods_cgroup: None,
            },
            probes: match &*reader.choice("KUBELET_PROBES") {
                "tagged" => ProbeMode::Tagged,
                _ => ProbeMode::Rewritten,
            },
            host_netns: reader.optional("HOST_NETNS"),
            host_root: reader.parse("HOST_ROOT"),
            install: install(&mut reader, &run_dir, &enrolment, &pod_namespace),
            run_dir,
            enrolment,
            selectors,
            pod_namespace,
            daemon_set: reader.parse("DAEMON_SET_NAME"),
            startup_taint: reader.parse("PILOT_NODE_UNTAINT_CONTROLLERS_TAINT_NAME"),
            rule_check_interval,
            release_deadline: reader.value("RELEASE_DEADLINE", parse_seconds),
            on_exit: reader.select_by_bool(
                "AMBIENT_DISABLE_SAFE_UPGRADE",
                OnExit::CleanUp,
                OnExit::Leave,
            ),
            log: reader.log(),
            effective: reader.finish()?,
        })
    }
}

fn source(reader: &mut Reader<'_>) -> SourceConfig {
    let kubeconfig = reader.optional("KUBECONFIG");
    reader.value("SOURCE", |text| match text.strip_prefix("dir:") {
        Some(path) if !path.is_empty() => Ok(SourceConfig::Directory(path.into())),
        _ if text == "kubernetes" => Ok(SourceConfig::Kubernetes(kubeconfig.clone())),
        _ => Err("is neither kubernetes nor of the form dir:PATH".to_owned()),
    })
}

fn enrolment(reader: &mut Reader<'_>, selectors: Option<&str>) -> EnrolmentSettings {
    let enabled = reader.select_by_bool(
        "LINKERD_INJECT_ENROLS",
        LinkerdAnnotations::SkipAndInject,
        LinkerdAnnotations::Skip,
    );
    let mut settings = EnrolmentSettings {
        linkerd: reader.select_by_bool("LINKERD_ENABLED", enabled, LinkerdAnnotations::None),
        excluded_namespaces: reader.list("EXCLUDE_NAMESPACES"),
        ..EnrolmentSettings::default()
    };
    match selectors.map(parse_selectors) {
        Some(Ok(selectors)) => settings.selectors = selectors,
        Some(Err(cause)) => reader.add_error(SELECTORS, &cause),
        None => {}
    }
    settings
}

/// Validates the plugin's settings even if it is not installed.
fn install(
    reader: &mut Reader<'_>,
    run_dir: &Path,
    enrolment: &EnrolmentSettings,
    pod_namespace: &str,
) -> Option<install::Settings> {
    let mut entry = conflist::entry(run_dir, &enrolment.excluded_namespaces, pod_namespace);
    for (name, key) in [
        ("CNI_ADD_TIMEOUT_MS", "add_timeout_ms"),
        ("CNI_DEL_TIMEOUT_MS", "del_timeout_ms"),
    ] {
        if let Some(timeout) = reader.optional_number::<NonZeroU32>(name) {
            entry[key] = timeout.get().into();
        }
    }
    let daemon_set: String = reader.parse("DAEMON_SET_NAME");
    if daemon_set != DAEMON_SET {
        entry["daemon_set_name"] = daemon_set.into();
    }
    let chained = reader.select_by_bool(
        "ISTIO_OWNED_CNI_CONFIG",
        InstallMode::Owned,
        InstallMode::Chained,
    );
    let desired = DesiredConfig {
        mode: reader.select_by_bool("CHAINED_CNI_PLUGIN", chained, InstallMode::Standalone),
        owned_file: reader.value("ISTIO_OWNED_CNI_CONFIG_FILENAME", parse_conflist_name),
        entry,
    };
    Some(install::Settings {
        net_dir: reader.optional("MOUNTED_CNI_NET_DIR")?,
        bin_dir: reader.parse("MOUNTED_CNI_BIN_DIR"),
        plugin: reader.parse("CNI_PLUGIN"),
        desired,
        check_interval: install::CHECK_INTERVAL,
    })
}

fn parse_conflist_name(name: &str) -> Result<String, String> {
    if !name.ends_with(".conflist") || name.starts_with('.') || name.contains('/') {
        return Err("is not a valid conflist file name, such as 02-istio-cni.conflist".to_owned());
    }
    Ok(name.to_owned())
}

/// A duration, or any `u64` of seconds: the syntax of durations has no `+5` and a lower maximum.
fn parse_seconds(text: &str) -> Result<Duration, String> {
    text.parse()
        .map(Duration::from_secs)
        .or_else(|_| parse_duration(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(flags: &[&str]) -> Result<Config, ConfigError> {
        Config::read(&COMMAND_LINE.apply(flags, BTreeMap::new()).unwrap())
    }

    fn config(flags: &[&str]) -> Result<Config, ConfigError> {
        read(&[&["--source", "dir:/manifests", "--node-name", "a"], flags].concat())
    }

    #[test]
    fn the_node_name_is_required() {
        for flags in [&[][..], &["--node-name="]] {
            let error = read(flags).unwrap_err().to_string();
            assert!(
                error.ends_with("--node-name (NODE_NAME): is required"),
                "{error}"
            );
        }
    }

    #[test]
    fn default_probe_sources_are_those_that_ztunnel_expects() {
        assert_eq!(
            config(&[]).unwrap().host.probe_sources,
            ProbeSources::default()
        );
    }

    #[test]
    fn durations_are_seconds_or_have_a_unit() {
        for (text, seconds) in [
            ("0", 0.0),
            ("60", 60.0),
            ("+5", 5.0),
            ("1.5s", 1.5),
            ("1d", 86_400.0),
        ] {
            let deadline = config(&["--release-deadline", text])
                .unwrap()
                .release_deadline;
            assert_eq!(deadline, Duration::from_secs_f64(seconds), "{text}");
        }
    }

    #[test]
    fn excluded_namespaces_accumulate_and_may_be_empty() {
        let excluded = |flags| config(flags).unwrap().enrolment.excluded_namespaces;
        assert_eq!(excluded(&[]), ["kube-system"]);
        assert!(excluded(&["--exclude-namespaces="]).is_empty());
        assert_eq!(
            excluded(&["--exclude-namespaces=a, b", "--exclude-namespaces=c"]),
            ["a", "b", "c"]
        );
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
            let config = read(&[&["--node-name", "a"], flags].concat());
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
        assert!(error.contains("requirement for \"mesh\""), "{error}");
    }
}
