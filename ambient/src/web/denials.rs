// SPDX-License-Identifier: Apache-2.0
//! The denials among the proxies' recent failures, with their peers and the deciding rule. Pure.

use std::cmp::Reverse;
use std::net::SocketAddr;
use std::sync::Arc;

use admin_api::cause::{Code, ObjectRef};
use admin_api::waypoint::Failure;
use serde_json::{Value, json};

use super::dumps::Report;
use super::topology::{Node, Topology, service_id};
use crate::traffic::is_denial;

const MAX_DENIALS: usize = 200;
const HBONE_PORT: &str = ":15008";

/// The newest first.
pub(super) fn list(reports: &[Arc<Report>], topology: &Topology) -> Vec<Value> {
    let reports = reports.iter();
    let all = reports.flat_map(|report| denials(report).map(move |entry| (report, entry)));
    let mut all = Vec::from_iter(all);
    all.sort_by_key(|(_, entry)| Reverse(entry.unix_milliseconds));
    let newest = all.into_iter().take(MAX_DENIALS);
    let newest = newest.map(|(report, entry)| denial(report, entry, topology));
    newest.collect()
}

fn denials(report: &Report) -> impl Iterator<Item = &Failure> {
    let failures = report.failures.iter();
    failures.filter(|entry| {
        let is_for_token = matches!(
            entry.details.cause.code,
            Code::TokenOutOfDate
                | Code::TokenNotAccepted
                | Code::TokenNotVerified
                | Code::TokenMalformed
                | Code::TokenMissing
        );
        is_for_token || is_denial(&entry.flag, None)
    })
}

fn denial(report: &Report, entry: &Failure, topology: &Topology) -> Value {
    let proxy = &report.proxy;
    let source = entry.source.to_string();
    let destination = entry.destination.as_deref().unwrap_or_default();
    let server = node_at(destination, topology);

    let cause = &entry.details.cause;
    let names = Vec::from_iter(cause.objects.iter().map(ObjectRef::policy_name));
    let (policy, allow_policies) = match cause.code {
        Code::NoAllowRule => (None, Some(names)),
        _ => ((!names.is_empty()).then(|| names.join(", ")), None),
    };

    // The tunnel's port says nothing about the denied connection.
    let address = destination.strip_suffix(HBONE_PORT).unwrap_or(destination);
    json!({
        "unixMilliseconds": entry.unix_milliseconds,
        "proxy": {"kind": proxy.kind.as_str(), "name": proxy.name, "gateway": proxy.gateway},
        "call": entry.details,
        "source": peer(&source, entry.identity.as_deref(), node_at(&source, topology)),
        "destination": peer(address, None, server),
        "policy": policy,
        "rule": cause.objects.first().and_then(|object| object.rule),
        "allowPolicies": allow_policies,
        "reason": entry.reason,
        "description": cause.describe(&entry.reason),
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

#[cfg(test)]
mod tests {
    use super::super::fixture;
    use super::*;
    use crate::client::proxies::ProxyKind;
    use crate::json::typed;

    fn listed(kind: ProxyKind, failures: Value) -> Vec<Value> {
        let dump = json!({"refusals": failures});
        let report = match kind {
            ProxyKind::Ztunnel => Report::of_ztunnel(fixture::proxy(kind), typed(dump)),
            _ => Report::of_waypoint(fixture::proxy(kind), typed(dump)),
        };
        list(&[Arc::new(report)], &fixture::topology())
    }

    #[test]
    fn a_denial_names_the_objects_of_its_cause() {
        let object = |kind, rule: Option<u32>| json!([{"kind": kind, "namespace": "a", "name": "b", "rule": rule}]);
        for (cause, expected) in [
            (
                json!({"code": "DeniedByRule", "objects": object("AuthorizationPolicy", Some(12))}),
                json!(["a/b", 12, null]),
            ),
            (
                json!({"code": "PlaintextRefused", "objects": object("PeerAuthentication", None)}),
                json!(["PeerAuthentication a/b", null, null]),
            ),
            (
                json!({"code": "NoAllowRule", "objects": object("AuthorizationPolicy", None)}),
                json!([null, null, ["a/b"]]),
            ),
            (json!({}), json!([null, null, null])),
        ] {
            let failure = json!({"unixMilliseconds": 1, "source": "192.0.2.1:4", "flag": "DENY", "reason": "denied by policy x/y rule 1", "cause": cause});
            let denial = &listed(ProxyKind::Waypoint, json!([failure]))[0];
            assert_eq!(
                json!([denial["policy"], denial["rule"], denial["allowPolicies"]]),
                expected
            );
        }
    }

    #[test]
    fn a_denial_names_its_peers() {
        let at_ztunnel = json!([{"unixMilliseconds": 1, "src": "10.0.0.1:4", "dst": "10.0.0.3:15008", "flag": "DENY", "reason": ""}]);
        let denial = &listed(ProxyKind::Ztunnel, at_ztunnel)[0];
        assert_eq!(denial["source"]["name"], "web");
        assert_eq!(denial["destination"]["name"], "db");
        assert_eq!(denial["destination"]["address"], "10.0.0.3");
        for destination in ["10.96.0.1:80", "db.shop.svc.cluster.local:80"] {
            let at_waypoint = json!([{"unixMilliseconds": 1, "source": "192.0.2.1:4", "destination": destination, "flag": "DENY", "reason": ""}]);
            let denial = &listed(ProxyKind::Waypoint, at_waypoint)[0];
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
