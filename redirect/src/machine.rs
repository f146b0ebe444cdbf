// SPDX-License-Identifier: Apache-2.0
//! `redirect machine`: installs, restores or removes the capture rules of a machine outside the cluster.
//!
//! The rules outlive the command and ztunnel, so connections are refused while ztunnel is down.

mod applied;
mod host;
mod resolver;
mod watch;

use std::fmt::Display;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::str::FromStr;

use anyhow::{Context as _, bail};
use capture::Netns;
use clap::{ArgAction, Args, Parser};
use ipnet::IpNet;
use ops::env_vars::split_list;

use self::applied::AppliedOptions;
use self::host::Host;
use crate::rules::plan::{Dns, Exclusions, Families, MachineOptions, Tunnels, machine_plan};
use crate::rules::program::{self, TunnelPorts};

#[derive(Debug, Parser)]
#[command(
    name = "redirect machine",
    about = "Captures the traffic of a machine outside the cluster for ztunnel in dedicated mode. Do not run it on a Kubernetes node",
    after_help = "The exit status is 0 on success, 1 for a conflict or if the rules cannot be changed, 2 for a usage error."
)]
pub enum Arguments {
    /// Installs or updates the rules in this network namespace; open connections are not affected
    Apply(Options),
    /// Updates only what depends on bridges and interfaces, as is needed after br_netfilter is loaded or an interface comes up
    Bridges,
    /// Prints the rules that `apply` would install, except those for bridges
    Print(Options),
    /// Removes the rules
    Remove,
    /// Keeps running, and restores what `apply` has installed when another program changes it, as a firewall reload does
    Watch,
}

#[derive(Debug, Args)]
pub struct Options {
    /// Local TCP ports that are not captured, separated by commas
    #[arg(long, env = "EXCLUDE_INBOUND_PORTS", default_value = "22", value_parser = list::<NonZeroU16>)]
    exclude_inbound_ports: List<NonZeroU16>,
    /// Client addresses and CIDR ranges that are not captured
    #[arg(long, env = "EXCLUDE_INBOUND_IP_RANGES", default_value = "", value_parser = list::<Range>)]
    exclude_inbound_ip_ranges: List<Range>,
    /// Remote TCP ports that are not captured
    #[arg(long, env = "EXCLUDE_OUTBOUND_PORTS", default_value = "", value_parser = list::<NonZeroU16>)]
    exclude_outbound_ports: List<NonZeroU16>,
    /// Remote addresses and CIDR ranges that are not captured
    #[arg(long, env = "EXCLUDE_OUTBOUND_IP_RANGES", default_value = "", value_parser = list::<Range>)]
    exclude_outbound_ip_ranges: List<Range>,
    /// Whether DNS queries are captured
    #[arg(long, env = "ISTIO_META_DNS_CAPTURE", default_value_t = true, action = ArgAction::Set)]
    dns_capture: bool,
    /// Whether IPv6 is captured; if not, IPv6 connections bypass all policies
    #[arg(long, env = "IPV6_ENABLED", default_value_t = true, action = ArgAction::Set)]
    ipv6: bool,
    /// The ports that tunnels may reach, which ztunnel enforces: a list, `*` for all, or `auto` for all unless the machine has a firewall
    #[arg(long, env = "TUNNEL_PORTS", value_name = "PORTS")]
    tunnel_ports: Option<String>,
    /// Report conflicts with the machine's own rules and routes, and install the rules nonetheless
    #[arg(long, env = "IGNORE_CONFLICTS")]
    ignore_conflicts: bool,
    /// ztunnel's certificate directory. A machine that has a certificate has joined the mesh, so a conflict does not stop its capture
    #[arg(long, env = "OUTPUT_CERTS", value_name = "DIR")]
    certificates: Option<PathBuf>,
    /// ztunnel's control plane. It is a conflict if ztunnel has no DNS server for its name
    #[arg(long, env = "XDS_ADDRESS", value_name = "URL", default_value = "")]
    control_plane: String,
    /// The file that lists ztunnel's DNS servers, if that is not the default
    #[arg(long, env = "RESOLV_CONF", value_name = "FILE")]
    resolv_conf: Option<PathBuf>,
}

/// Values separated by commas. It may be empty.
#[derive(Debug, Clone)]
struct List<T>(Vec<T>);

fn list<T: FromStr<Err: Display>>(text: &str) -> Result<List<T>, String> {
    let parse = |item: &str| item.parse().map_err(|error| format!("{item:?}: {error}"));
    split_list(text)
        .map(parse)
        .collect::<Result<_, _>>()
        .map(List)
}

/// A CIDR range or one address.
#[derive(Debug, Clone)]
struct Range(IpNet);

impl FromStr for Range {
    type Err = ipnet::AddrParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.parse::<IpAddr>() {
            Ok(address) => Ok(Self(address.into())),
            Err(_) => Ok(Self(text.parse::<IpNet>()?.trunc())),
        }
    }
}

impl From<&Options> for MachineOptions {
    fn from(options: &Options) -> Self {
        let exclusions = |ports: &List<NonZeroU16>, ranges: &List<Range>| Exclusions {
            ports: ports.0.iter().map(|port| port.get()).collect(),
            ranges: ranges.0.iter().map(|range| range.0).collect(),
        };
        Self {
            families: match options.ipv6 {
                true => Families::Dual,
                false => Families::V4,
            },
            dns: match options.dns_capture {
                true => Dns::Captured,
                false => Dns::Untouched,
            },
            inbound: exclusions(
                &options.exclude_inbound_ports,
                &options.exclude_inbound_ip_ranges,
            ),
            outbound: exclusions(
                &options.exclude_outbound_ports,
                &options.exclude_outbound_ip_ranges,
            ),
            tunnels: Tunnels::Accepted,
        }
    }
}

/// Returns the text to print.
///
/// # Errors
/// The rules cannot be changed, typically for a missing capability.
pub fn run(arguments: &Arguments) -> anyhow::Result<String> {
    let netns = || Netns::current().context("own network namespace");
    Ok(match arguments {
        Arguments::Print(options) => machine_plan(&options.into()).to_string(),
        Arguments::Apply(options) => apply(&netns()?, options)?,
        Arguments::Bridges => apply_bridges(&netns()?)?.to_owned(),
        Arguments::Remove => {
            let netns = netns()?;
            // Without access to the directory, `apply` has recorded nothing.
            let applied = AppliedOptions::lock(&netns);
            if let Ok(applied) = &applied {
                applied.delete().context(applied::DIRECTORY)?;
            }
            program::remove_machine(&netns).context("removing the capture rules")?;
            "the capture rules are removed".to_owned()
        }
        Arguments::Watch => match watch::run()? {},
    })
}

fn apply(netns: &Netns, options: &Options) -> anyhow::Result<String> {
    let mut plan = MachineOptions::from(options);
    let host = Host::read().context("reading the machine's rules and routes")?;
    let conflicts = host.conflicts.iter().map(ToString::to_string);
    let unresolvable = resolver::check(&options.control_plane, options.resolv_conf.as_deref());
    let mut report = Vec::from_iter(
        conflicts
            .chain(unresolvable.map(|conflict| conflict.to_string()))
            .map(|conflict| format!("conflict: {conflict}")),
    );

    // Without its rules, a member of the mesh would accept and send plaintext.
    let certificate = options
        .certificates
        .as_ref()
        .map(|directory| directory.join("cert-chain.pem"));
    let has_joined = host.is_captured || certificate.is_some_and(|file| file.exists());
    if !(report.is_empty() || has_joined || options.ignore_conflicts) {
        bail!(
            "nothing was changed; resolve each conflict, or set IGNORE_CONFLICTS=true\n{}",
            report.join("\n")
        );
    }

    if !host.firewall.is_empty() {
        let cause = format!(
            "the firewall ({}) sees only port 15008 of a tunnel",
            host.firewall.join(", ")
        );
        let remedy = "list the ports for the mesh in TUNNEL_PORTS, or set it to *";

        // Someone who restores the rules by hand may not have loaded the settings.
        let running = program::running_tunnel_ports(netns)?;
        let wanted = match options.tunnel_ports.as_deref() {
            None | Some("") => running.filter(|ports| *ports != TunnelPorts::All),
            Some("*") => Some(TunnelPorts::All),
            Some("auto") => Some(TunnelPorts::Auto),
            Some(_) => Some(TunnelPorts::List),
        };
        match wanted {
            Some(TunnelPorts::Auto) => {
                plan.tunnels = Tunnels::Dropped;
                report.push(format!(
                    "warning: {cause}, so that port is closed; {remedy}"
                ));
            }
            None => report.push(format!(
                "warning: {cause}, so mesh workloads reach every port; {remedy}"
            )),
            Some(TunnelPorts::List) if running.is_some_and(|ports| ports != TunnelPorts::List) => {
                plan.tunnels = Tunnels::Dropped;
                report.push("warning: port 15008 stays closed until ztunnel is restarted with TUNNEL_PORTS, and `apply` runs again, as its unit does".to_owned());
            }
            Some(_) => {}
        }
    }

    if host.has_published_ports {
        report.push(
            "note: policies apply to this machine's own addresses; what it forwards to other addresses, such as a container's own, is not captured"
                .to_owned(),
        );
    }

    let applied = AppliedOptions::lock(netns);
    program::apply(netns, &host::plan(&plan)).context("installing the capture rules")?;
    apply_bridges(netns)?;
    if let Err(error) = applied.and_then(|applied| applied.write(&plan)) {
        report.push(format!(
            "warning: `watch` cannot restore these rules: {}: {error}",
            applied::DIRECTORY
        ));
    }
    report.push("the capture rules are installed".to_owned());
    Ok(report.join("\n"))
}

fn apply_bridges(netns: &Netns) -> anyhow::Result<&'static str> {
    let is_captured = program::apply_bridges(netns, host::bridges()?)
        .context("installing the rules for bridges")?;
    Ok(if is_captured {
        "the rules for bridges are installed"
    } else {
        "the machine is not captured, so nothing was changed"
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(flags: &[&str]) -> Result<MachineOptions, String> {
        match Arguments::try_parse_from([&["machine", "print"], flags].concat()) {
            Ok(Arguments::Print(options)) => Ok((&options).into()),
            other => Err(other.unwrap_err().to_string()),
        }
    }

    #[test]
    fn ssh_is_excluded_unless_the_list_is_replaced() {
        let ports = |flags| options(flags).unwrap().inbound.ports;
        assert_eq!(ports(&[]), [22]);
        assert!(ports(&["--exclude-inbound-ports="]).is_empty());
        assert_eq!(ports(&["--exclude-inbound-ports=2222, 9100"]), [2222, 9100]);
    }

    #[test]
    fn an_invalid_item_is_named() {
        for (flag, item) in [
            ("--exclude-inbound-ports=22,0", "\"0\""),
            (
                "--exclude-outbound-ip-ranges=192.0.2.1,192.0.2.0/33",
                "\"192.0.2.0/33\"",
            ),
        ] {
            let error = options(&[flag]).unwrap_err();
            assert!(error.contains(item), "{error}");
        }
    }
}
