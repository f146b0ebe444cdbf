// SPDX-License-Identifier: Apache-2.0
//! The denials among the proxies' recent failures, with their peers and the deciding rule. Pure.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::Arc;

use admin_api::waypoint::Failure;
use serde_json::{Value, json};

use super::dumps::Report;
use super::policies;
use super::topology::{Node, Topology, service_id};
use crate::client::proxies::ProxyKind;
use crate::gateway_config::L7Config;
use crate::traffic::is_denial;

const MAX_DENIALS: usize = 200;
const HBONE_PORT: &str = ":15008";

/// Whether a waypoint or gateway denied something because no ALLOW rule matched. An older one does not name the policies.
pub(super) fn needs_l7_config(report: &Arc<Report>) -> bool {
    report.proxy.kind != ProxyKind::Ztunnel
        && denials(report).any(|entry| is_implicit(&entry.reason))
}

/// The newest first.
pub(super) fn list(reports: &[Arc<Report>], topology: &Topology, l7: &L7Config) -> Vec<Value> {
    let reports = reports.iter();
    let all = reports.flat_map(|report| denials(report).map(move |entry| (report, entry)));
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, entry)| Reverse(entry.unix_milliseconds));
    let newest = all.into_iter().take(MAX_DENIALS);
    let newest = newest.map(|(report, entry)| denial(report, entry, topology, l7));
    newest.collect()
}

fn denials(report: &Report) -> impl Iterator<Item = &Failure> {
    let failures = report.failures.iter();
    // An entry has no status. Each reason for rejecting a token names the JWT or the JWKS.
    failures.filter(|entry| is_denial(&entry.flag, entry.reason.contains("Jw").then_some(401)))
}

fn denial(report: &Report, entry: &Failure, topology: &Topology, l7: &L7Config) -> Value {
    let proxy = &report.proxy;
    let source = entry.source.to_string();
    let destination = entry.destination.as_deref().unwrap_or_default();
    let server = node_at(destination, topology);
    let reason = &entry.reason;
    let rule = deciding_rule(reason);

    let allow_policies = is_implicit(reason).then(|| {
        let applying = match (proxy.kind, l7.0.get(&proxy.gateway)) {
            (ProxyKind::Ztunnel, _) => server.map(|node| policies::l4(node, topology)),
            (_, config) => config.map(|config| {
                let is_server =
                    |name: &str| server.is_some_and(|n| n.id == format!("service:{name}"));
                policies::l7(&proxy.gateway, config, is_server)
            }),
        };
        let allowing = applying.into_iter().flatten();
        let allowing = allowing.filter(|p| p.action == "ALLOW" && !p.dry_run);
        Vec::from_iter(allowing.map(|p| format!("{}/{}", p.namespace, p.name)))
    });
    // The tunnel's port says nothing about the denied connection.
    let address = destination.strip_suffix(HBONE_PORT).unwrap_or(destination);
    json!({
        "unixMilliseconds": entry.unix_milliseconds,
        "proxy": {"kind": proxy.kind.as_str(), "name": proxy.name, "gateway": proxy.gateway},
        "call": entry.details,
        "source": peer(&source, entry.identity.as_deref(), node_at(&source, topology)),
        "destination": peer(address, None, server),
        "policy": rule.map(|(policy, _)| policy).or_else(|| network_policies(reason)),
        "rule": rule.map(|(_, number)| number),
        "allowPolicies": allow_policies,
        "reason": reason,
    })
}

/// Takes IP:PORT, or a service's HOSTNAME:PORT.
fn node_at<'t>(address: &str, topology: &'t Topology) -> Option<&'t Node> {
    if let Ok(address) = address.parse::<SocketAddr>() {
        return topology.at(address.ip());
    }
    let (hostname, _) = address.rsplit_once(':')?;
    topology.get(&service_id(hostname.split('.').nth(1)?, hostname))
}

fn peer(address: &str, identity: Option<&str>, node: Option<&Node>) -> Value {
    json!({
        "address": address,
        "identity": identity,
        "namespace": node.map(|node| &node.namespace),
        "name": node.map(|node| &node.name),
        "kind": node.map(|node| node.kind.as_str()),
    })
}

/// Reads a ztunnel's "denied by policy NAMESPACE/NAME rule\[N\]", or a waypoint's "... rule N".
fn deciding_rule(reason: &str) -> Option<(&str, u32)> {
    let (_, rest) = reason.split_once("denied by policy ")?;
    let (policy, rest) = rest.split_once(" rule")?;
    let mut numbers = rest.get(1..)?.split(|c: char| !c.is_ascii_digit());
    Some((policy, numbers.next()?.parse().ok()?))
}

/// Reads "not allowed by the ingress rules of NetworkPolicy NAMESPACE/NAME, ...", and keeps the kind.
fn network_policies(reason: &str) -> Option<&str> {
    let (_, policies) = reason.split_once(" rules of ")?;
    policies.starts_with("NetworkPolicy ").then_some(policies)
}

fn is_implicit(reason: &str) -> bool {
    reason.contains("not matched by the ALLOW policy")
        || reason.contains("no rule of any ALLOW policy matches")
}

#[cfg(test)]
mod tests {
    use super::super::fixture;
    use super::*;
    use crate::json::typed;

    fn listed(kind: ProxyKind, failures: Value) -> Vec<Value> {
        let dump = json!({"refusals": failures});
        let report = match kind {
            ProxyKind::Ztunnel => Report::of_ztunnel(fixture::proxy(kind), typed(dump)),
            _ => Report::of_waypoint(fixture::proxy(kind), typed(dump)),
        };
        list(
            &[Arc::new(report)],
            &fixture::topology(),
            &fixture::l7_config(),
        )
    }

    #[test]
    fn the_deciding_rule_is_read_from_both_proxies_reasons() {
        for (reason, expected) in [
            (
                "denied by policy a/b rule[12]; in plaintext",
                Some(("a/b", 12)),
            ),
            (
                "denied by policy a/rule rule 3: authorizer",
                Some(("a/rule", 3)),
            ),
            (
                "closed because policy changed: denied by policy a/b rule 0",
                Some(("a/b", 0)),
            ),
            ("not matched by the ALLOW policy a/b", None),
            ("denied by policy a/b rule", None),
        ] {
            assert_eq!(deciding_rule(reason), expected, "{reason}");
        }
    }

    #[test]
    fn an_implicit_denial_names_the_enforced_allow_policies_and_the_peers() {
        let at_ztunnel = json!([{
            "unixMilliseconds": 1, "src": "10.0.0.1:4", "dst": "10.0.0.3:15008", "flag": "DENY",
            "reason": "not matched by the ALLOW policy shop/db-clients",
        }]);
        let denial = &listed(ProxyKind::Ztunnel, at_ztunnel)[0];
        assert_eq!(denial["allowPolicies"], json!(["shop/db-clients"]));
        assert_eq!(denial["source"]["name"], "web");
        assert_eq!(denial["destination"]["name"], "db");
        assert_eq!(denial["destination"]["address"], "10.0.0.3");
        for destination in ["10.96.0.1:80", "db.shop.svc.cluster.local:80"] {
            let at_waypoint = json!([{
                "unixMilliseconds": 1, "source": "192.0.2.1:4", "destination": destination, "flag": "DENY",
                "reason": "denied: no rule of any ALLOW policy matches",
            }]);
            let denial = &listed(ProxyKind::Waypoint, at_waypoint)[0];
            assert_eq!(denial["allowPolicies"], json!(["shop/readers"]));
            assert_eq!(denial["source"]["name"], Value::Null);
            assert_eq!(denial["destination"]["kind"], "service");
        }
    }

    #[test]
    fn only_the_newest_denials_are_listed() {
        let failures = (0..500).map(|time| {
            let flag = if time % 2 == 0 { "DENY" } else { "UF" };
            json!({"unixMilliseconds": time, "source": "192.0.2.1:4", "flag": flag, "reason": ""})
        });
        let denials = listed(ProxyKind::Waypoint, failures.collect());
        assert_eq!(denials.len(), MAX_DENIALS);
        assert_eq!(denials[0]["unixMilliseconds"], 498);
    }
}
