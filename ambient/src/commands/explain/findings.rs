// SPDX-License-Identifier: Apache-2.0
//! Picks the control plane's findings that concern the path of one connection.

use admin_api::istiod::Problems;
use admin_api::ztunnel::Explanation;

/// Selects the `/debug/problems` findings about the pods, service, waypoint and policies in a ztunnel's explanation,
/// and about objects that target that service or its namespace.
pub(crate) fn on_path(explanation: &Explanation, problems: &Problems) -> Vec<String> {
    let hops = explanation.hops.iter();
    let servers = hops
        .clone()
        .flat_map(|hop| &hop.server)
        .map(|server| &server.workload);
    let source = &explanation.source.workload;
    let namespace_of = |name: &str| name.split('/').next().unwrap_or_default().to_owned();
    let destinations = servers.clone().chain(&explanation.service);
    let namespaces: Vec<_> = destinations.map(|name| namespace_of(name)).collect();

    let host = (explanation.service.as_ref()).and_then(|service| service.split('/').nth(1));
    let matches_host = |pattern: &String| {
        host.is_some_and(|host| {
            pattern
                .strip_prefix('*')
                .map_or(host == pattern, |end| host.ends_with(end))
        })
    };

    let mut named = vec![format!("Namespace {}", namespace_of(source))];
    named.extend(servers.chain([source]).map(|pod| format!("Pod {pod}")));
    let policies = hops.flat_map(|hop| &hop.verdict.policies);
    named.extend(policies.map(|policy| format!("AuthorizationPolicy {policy}")));

    let mut found = Vec::new();
    for (object, findings) in &problems.objects {
        let namespace = namespace_of(object.split_once(' ').unwrap_or_default().1);
        let affects_path = problems.affects.get(object).is_some_and(|affected| {
            affected.hosts.iter().any(matches_host)
                || (affected.namespace && namespaces.contains(&namespace))
        });
        if affects_path || named.contains(object) {
            found.extend(
                findings
                    .iter()
                    .map(|finding| format!("{object}: {finding}")),
            );
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::typed;

    #[test]
    fn only_findings_on_the_path_are_picked() {
        let explanation = json!({
            "source": {"workload": "front/web"},
            "service": "shop/db.shop.svc.cluster.local",
            "hops": [{"server": {"workload": "shop/db-1"}, "verdict": {"policies": ["shop/no"]}}],
        });
        let host = |host: &str| json!({"hosts": [host]});
        let namespace_wide = json!({"namespace": true});
        for (object, affected, is_on_path) in [
            ("Pod front/web", json!({}), true),
            ("Pod shop/db-1", json!({}), true),
            ("Pod shop/cart", json!({}), false),
            ("Namespace front", namespace_wide.clone(), true),
            ("Namespace shop", namespace_wide.clone(), true),
            ("AuthorizationPolicy shop/no", json!({}), true),
            ("AuthorizationPolicy shop/other", json!({}), false),
            ("HTTPRoute shop/a", host("db.shop.svc.cluster.local"), true),
            (
                "HTTPRoute shop/b",
                host("cart.shop.svc.cluster.local"),
                false,
            ),
            ("DestinationRule shop/all", host("*.local"), true),
            ("NetworkPolicy shop/a", namespace_wide.clone(), true),
            ("NetworkPolicy bank/a", namespace_wide.clone(), false),
        ] {
            let problems =
                json!({"objects": {object: ["spec: odd"]}, "affects": {object: affected}});
            let expected = Vec::from_iter(is_on_path.then(|| format!("{object}: spec: odd")));
            assert_eq!(
                on_path(&typed(&explanation), &typed(problems)),
                expected,
                "{object}"
            );
        }
    }
}
