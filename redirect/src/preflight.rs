// SPDX-License-Identifier: Apache-2.0
//! `redirect preflight`: checks whether the mesh will work on this node, and reports what to change if not.
//!
//! `checks` evaluates node and cluster settings, and `self_test` tests the kernel. This module runs both and prints the
//! findings.

mod checks;
mod gather;
pub(crate) mod self_test;

use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use admin_api::preflight::{self as api, Level};
use clap::{Parser, ValueEnum};
use ops::env_vars::ConfigError;

use crate::cni::install::conflist::InstallMode;
use crate::rules::model::Family;
use crate::rules::probes::ProbeMode;
use self_test::{SelfTestError, SelfTestStep};

#[derive(Debug, Parser)]
#[command(
    name = "redirect preflight",
    about = "Checks whether the mesh will work on this node, and reports what to change if not",
    after_help = "Examples:\n  redirect preflight                                    # on a node, as root\n  redirect preflight --host-root /host --in-cluster     # in the agent's pod\n  redirect preflight --kubeconfig admin.conf            # also reads the CNI's settings from the cluster\n\nThe exit status is 0 if nothing fails, 1 if something does, 2 for a usage error."
)]
pub struct Arguments {
    /// Where the node's root file system is mounted
    #[arg(long, default_value = "/")]
    host_root: PathBuf,
    /// The node's network namespace, if it is not our own
    #[arg(long, env = "HOST_NETNS")]
    host_netns: Option<PathBuf>,
    /// The node's CNI configuration directory, relative to the host root
    #[arg(long, default_value = "/etc/cni/net.d")]
    cni_net_dir: PathBuf,
    /// The node's CNI binary directory, relative to the host root; if set, the primary plugin must be in it
    #[arg(long)]
    cni_bin_dir: Option<PathBuf>,
    /// Path to a kubeconfig file, used to read the CNI's settings from the cluster
    #[arg(long)]
    kubeconfig: Option<PathBuf>,
    /// Read the CNI's settings from the cluster with the pod's service account
    #[arg(long, conflicts_with = "kubeconfig")]
    in_cluster: bool,
    /// How the agent exempts kubelet probes from capture
    #[arg(long, env = "KUBELET_PROBES", value_enum, default_value_t = ProbeMode::Rewritten)]
    kubelet_probes: ProbeMode,
    /// Also test the capture of UDP
    #[arg(long, env = "ENABLE_UDP")]
    udp: bool,
    /// Also test what Culvert's own pod network needs
    #[arg(long)]
    pod_network: bool,
    /// The name of the agent's own network configuration
    #[arg(
        long,
        env = "ISTIO_OWNED_CNI_CONFIG_FILENAME",
        default_value = "02-istio-cni.conflist"
    )]
    owned_cni_config_filename: String,
    /// Whether the agent uses its own configuration file; otherwise its plugin is added to the primary plugin's file
    #[arg(long, env = "ISTIO_OWNED_CNI_CONFIG", default_value_t = true, action = clap::ArgAction::Set)]
    owned_cni_config: bool,
    /// Whether the plugin runs after the primary one; otherwise Multus calls it
    #[arg(long, env = "CHAINED_CNI_PLUGIN", default_value_t = true, action = clap::ArgAction::Set)]
    chained_cni_plugin: bool,
    /// Also check that the agent accepts the variables of this environment
    #[arg(long)]
    agent_settings: bool,
    /// Output format
    #[arg(long, value_enum, default_value_t = Output::Table)]
    output: Output,
    /// Do not exit after the report, so that a DaemonSet does not repeat it
    #[arg(long)]
    pub keep_running: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Finding {
    pub check: &'static str,
    pub level: Level,
    pub message: String,
    /// The setting to change.
    pub change: Option<String>,
}

impl Finding {
    pub(crate) fn ok(check: &'static str, message: impl Into<String>) -> Self {
        Self {
            check,
            level: Level::Ok,
            message: message.into(),
            change: None,
        }
    }

    pub(crate) fn problem(
        check: &'static str,
        level: Level,
        message: impl Into<String>,
        change: impl Into<String>,
    ) -> Self {
        Self {
            check,
            level,
            message: message.into(),
            change: Some(change.into()),
        }
    }
}

/// Runs all checks. Returns the report and whether none failed.
///
/// `settings_error` is why an agent would not start with the variables of this process.
pub fn run(arguments: &Arguments, settings_error: Option<ConfigError>) -> (String, bool) {
    let mut findings = kernel_findings(arguments);
    let (probes, finding) = check_probes(arguments.kubelet_probes, self_test::probe);
    findings.push(finding);
    let root = &arguments.host_root;
    findings.extend(check_node_pods(probes, || {
        self_test::pods_cgroup(root).map(drop)
    }));
    let files = gather::configurations(root, &arguments.cni_net_dir);
    let mode = match arguments.owned_cni_config {
        _ if !arguments.chained_cni_plugin => InstallMode::Standalone,
        true => InstallMode::Owned,
        false => InstallMode::Chained,
    };
    findings.push(checks::primary(
        &files,
        mode,
        &arguments.owned_cni_config_filename,
    ));
    if let Some(directory) = &arguments.cni_bin_dir
        && mode != InstallMode::Standalone
    {
        // A plugin may be a link that resolves only on the host.
        let directory = root.join(directory.strip_prefix("/").unwrap_or(directory));
        let has_binary = |plugin: &str| directory.join(plugin).symlink_metadata().is_ok();
        findings.extend(checks::binaries(
            &files,
            &arguments.owned_cni_config_filename,
            has_binary,
        ));
    }
    findings.extend(gather::sysctls(
        root,
        arguments.host_netns.as_deref(),
        &files,
    ));
    findings.push(checks::resolver(&gather::resolv_conf(root)));
    // Culvert's own pod network may read `cilium-config`, whose settings then describe no Cilium.
    let is_foreign = !checks::has_own_pod_network(&files, &arguments.owned_cni_config_filename);
    if is_foreign && (arguments.in_cluster || arguments.kubeconfig.is_some()) {
        findings.extend(gather::cluster(
            arguments.kubeconfig.as_deref(),
            &files,
            probes,
        ));
    }
    if arguments.agent_settings
        && let Some(error) = settings_error
    {
        findings.push(Finding::problem(
            "agent settings",
            Level::Failure,
            error.to_string(),
            "the agent's environment, which is cni.env in the chart",
        ));
    }

    let passed = findings
        .iter()
        .all(|finding| finding.level < Level::Failure);
    let text = match arguments.output {
        Output::Table => format_table(&findings),
        Output::Json => format_json(&findings, passed),
    };
    (text, passed)
}

fn kernel_findings(arguments: &Arguments) -> Vec<Finding> {
    let mut findings = vec![self_test_finding(Family::V4, self_test::run(Family::V4))];
    findings.push(if Path::new("/proc/sys/net/ipv6").exists() {
        self_test_finding(Family::V6, self_test::run(Family::V6))
    } else {
        Finding::ok("capture of IPv6", "the kernel has no IPv6")
    });
    if nftables::fib::is_missing() {
        findings.push(Finding::ok(
            "local addresses",
            "the kernel lacks the module nft_fib_inet, so rules list the addresses",
        ));
    }

    if arguments.udp {
        findings.push(udp_finding(self_test::udp()));
    }
    if arguments.pod_network {
        findings.push(pod_network_finding(self_test::pod_network::run()));
    }
    findings
}

fn pod_network_finding(outcome: Result<(), String>) -> Finding {
    const CHECK: &str = "pod network";
    match outcome {
        Ok(()) => Finding::ok(CHECK, "a masqueraded datagram passes a VXLAN tunnel"),
        Err(cause) => Finding::problem(
            CHECK,
            Level::Failure,
            cause,
            "kernel: CONFIG_VXLAN, CONFIG_NFT_MASQ, CONFIG_NFT_LIMIT, CONFIG_NFT_LOG",
        ),
    }
}

/// Converts a self-test result to a finding.
fn self_test_finding(family: Family, outcome: Result<(), SelfTestError>) -> Finding {
    let (check, level) = match family {
        Family::V4 => ("capture of IPv4", Level::Failure),
        // IPv4 traffic is still captured.
        Family::V6 => ("capture of IPv6", Level::Warning),
    };
    let SelfTestError { step, cause } = match outcome {
        Ok(()) => {
            return Finding::ok(
                check,
                "rules, redirection and source address preservation work",
            );
        }
        Err(failed) => failed,
    };
    let (problem, change) = match step {
        SelfTestStep::Namespaces => (
            "cannot create network namespaces",
            "run as root, or grant CAP_SYS_ADMIN",
        ),
        SelfTestStep::Link => (
            "cannot create or configure a veth pair",
            "kernel: CONFIG_VETH, and for IPv6 net.ipv6.conf.default.disable_ipv6=0",
        ),
        SelfTestStep::Rules => (
            "the kernel rejects the pod rules",
            "kernel: CONFIG_NF_TABLES, CONFIG_NF_TABLES_INET, CONFIG_NFT_CT, CONFIG_NFT_NAT, CONFIG_NFT_REDIR, CONFIG_NF_CONNTRACK_ZONES, CONFIG_IP_MULTIPLE_TABLES, CONFIG_IPV6_MULTIPLE_TABLES; as modules: modprobe -a nf_tables nft_ct nft_redir nft_nat nft_chain_nat, and nft_counter before Linux 5.17",
        ),
        SelfTestStep::Outbound => (
            "outbound traffic is not redirected",
            "kernel: CONFIG_NFT_REDIR, CONFIG_NF_NAT",
        ),
        SelfTestStep::Inbound => (
            "inbound traffic is not redirected",
            "kernel: CONFIG_NFT_REDIR, CONFIG_NF_NAT",
        ),
        SelfTestStep::OriginalSource => (
            "cannot connect from the original source address",
            "grant CAP_NET_ADMIN",
        ),
    };
    let change = match family {
        Family::V4 => change.to_owned(),
        Family::V6 => format!("{change}; or AMBIENT_IPV6=false for the agent"),
    };
    Finding::problem(check, level, format!("{problem}: {cause}"), change)
}

fn udp_finding(outcome: Result<(), String>) -> Finding {
    const CHECK: &str = "capture of UDP";
    match outcome {
        Ok(()) => Finding::ok(
            CHECK,
            "datagrams pass through ztunnel's sockets in both directions",
        ),
        Err(cause) => Finding::problem(
            CHECK,
            Level::Failure,
            cause,
            "kernel: CONFIG_NFT_TPROXY; or udp.enabled=false in the chart",
        ),
    }
}

/// Tests kubelet probes. Returns the mode that the agent would use on this kernel, and the finding.
fn check_probes(
    configured: ProbeMode,
    probe: impl Fn(ProbeMode) -> Result<(), String>,
) -> (ProbeMode, Finding) {
    const CHECK: &str = "kubelet probes";
    let tag_error = match (configured == ProbeMode::Tagged).then(|| probe(ProbeMode::Tagged)) {
        Some(Ok(())) => {
            return (
                configured,
                Finding::ok(CHECK, "pass by a tag, from the node's own address"),
            );
        }
        Some(Err(cause)) => Some(cause),
        None => None,
    };
    let finding = match (probe(ProbeMode::Rewritten), tag_error) {
        (Ok(()), None) => Finding::ok(CHECK, "pass by a rewritten source"),
        (Ok(()), Some(cause)) => Finding::problem(
            CHECK,
            Level::Warning,
            format!("pass by a rewritten source, since they can't be tagged: {cause}"),
            "KUBELET_PROBES=rewritten for the agent",
        ),
        (Err(cause), _) => Finding::problem(
            CHECK,
            Level::Failure,
            format!("do not reach a captured pod: {cause}"),
            "first correct the checks of capture; then kernel: CONFIG_NFT_NAT; as a module: modprobe nft_nat",
        ),
    };
    (ProbeMode::Rewritten, finding)
}

/// Warns if a root pod with `hostNetwork` can pass as the kubelet.
fn check_node_pods(mode: ProbeMode, test: impl Fn() -> Result<(), String>) -> Option<Finding> {
    let cause = match mode {
        ProbeMode::Tagged => test().err()?,
        ProbeMode::Rewritten => "probes are not tagged".to_owned(),
    };
    Some(Finding::problem(
        "hostNetwork pods",
        Level::Warning,
        format!("pass as the kubelet on the ports of probes, if they run as its user: {cause}"),
        "KUBELET_PROBES=tagged for the agent; Linux 5.13 with cgroup v2 and CONFIG_NFT_SOCKET",
    ))
}

fn format_json(findings: &[Finding], passed: bool) -> String {
    let findings = findings.iter().map(|finding| api::Finding {
        check: finding.check.to_owned(),
        level: finding.level,
        message: finding.message.clone(),
        change: finding.change.clone(),
    });
    let report = api::Report {
        ok: passed,
        findings: findings.collect(),
    };
    format!("{:#}\n", serde_json::json!(report))
}

fn format_table(findings: &[Finding]) -> String {
    let width = findings.iter().map(|finding| finding.check.len()).max();
    let width = width.unwrap_or_default();
    let mut text = String::new();
    for Finding {
        check,
        level,
        message,
        change,
    } in findings
    {
        let mark = match level {
            Level::Ok => "ok  ",
            Level::Warning => "warn",
            Level::Failure => "FAIL",
        };
        let _written = writeln!(text, "{mark}  {check:width$}  {message}");
        if let Some(change) = change {
            let _written = writeln!(text, "      {:width$}  change: {change}", "");
        }
    }
    text
}

#[cfg(test)]
mod tests;
