// SPDX-License-Identifier: Apache-2.0
//! Picks the control plane's findings that may concern one call.

use admin_api::istiod::{Finding, Problems};
use model::finding::Code;

use super::Explanation;
use super::touched::Touched;

/// Of the objects that are not on the path. Those on it are all listed.
const MAX_NEARBY_FINDINGS: usize = 10;
/// An object with one of these may be meant for the call, although it does not apply to it.
const DETACHED: [Code; 3] = [
    Code::NoMatchingWorkload,
    Code::UnresolvedReference,
    Code::NotAccepted,
];
const INGRESS_KINDS: [&str; 5] = [
    "Gateway",
    "Route",
    "ListenerSet",
    "VirtualService",
    "Ingress",
];

impl Touched {
    fn is_on_path(&self, finding: &Finding, problems: &Problems) -> bool {
        let matches = |pattern: &String| {
            self.hosts.iter().any(|host| {
                pattern
                    .strip_prefix('*')
                    .map_or(host == pattern, |end| host.ends_with(end))
            })
        };
        let affected = problems.affects.get(&finding.object);
        self.objects.contains(&finding.object)
            || affected.is_some_and(|affected| {
                affected.hosts.iter().any(matches)
                    || affected.namespace && self.namespaces.contains(finding.namespace())
                    || affected.clients && self.client_namespace == finding.namespace()
            })
    }

    fn is_nearby(&self, finding: &Finding, problems: &Problems) -> bool {
        let kind = finding.object.split(' ').next().unwrap_or_default();
        let is_for_ingress = INGRESS_KINDS.iter().any(|part| kind.contains(part));
        let is_candidate =
            DETACHED.iter().any(|code| code.name() == finding.code) && kind != "Service";
        // A route that is known to be for other hosts, or for a gateway that the call does not pass, is not meant for it.
        let has_hosts = problems
            .affects
            .get(&finding.object)
            .is_some_and(|affected| !affected.hosts.is_empty());
        let is_elsewhere = is_for_ingress
            && kind != "Gateway"
            && (has_hosts && !finding.field.contains("hosts")
                || !self.has_ingress && finding.message.contains("listener"));
        let is_near = self.namespaces.contains(finding.namespace()) && !is_elsewhere;
        // The object may be in the wrong namespace.
        let mut words = finding.message.split([' ', '/', '=', ',', '.']);
        let names_service = words.any(|word| {
            self.hosts
                .iter()
                .any(|host| host.split('.').next() == Some(word))
        });
        let is_for_listener = !self.has_ingress && finding.field.contains("certificateRefs");
        is_candidate
            && !is_for_listener
            && (is_near || names_service || self.is_unrouted && is_for_ingress)
            || is_near && kind == "Gateway" && !is_for_listener
    }
}

/// Those on the path come first.
pub(super) fn related(explanation: &Explanation, problems: &Problems) -> Vec<Finding> {
    let touched = Touched::new(explanation);
    let (mut related, others): (Vec<_>, Vec<_>) = problems
        .findings
        .iter()
        .cloned()
        .partition(|finding| touched.is_on_path(finding, problems));
    related.retain(|finding| finding.code != Code::UndeclaredProtocol.name());
    related.extend(
        others
            .into_iter()
            .filter(|finding| touched.is_nearby(finding, problems))
            .take(MAX_NEARBY_FINDINGS),
    );
    related.retain(|finding| {
        let is_for_ingress =
            finding.object.starts_with("Gateway.") || finding.field.starts_with("spec.gateways");
        touched.has_ingress || !is_for_ingress || touched.objects.contains(&finding.object)
    });
    related.sort_by_key(|finding| !touched.objects.contains(&finding.object));
    related
}

/// No proxy knows whether an outside server needs the TLS of a DestinationRule that nothing applies.
pub(super) fn mark_unchecked(explanation: &mut Explanation) {
    let unapplied = explanation.findings.iter().find(|finding| {
        finding.code == Code::NoWaypoint.name() && finding.object.starts_with("DestinationRule ")
    });
    if let Some(finding) = unapplied
        && let [_, step] = &mut explanation.paths[0].steps[..]
        && step.hop.as_ref().is_some_and(|hop| {
            hop.server.as_ref().is_none_or(|server| !server.in_mesh)
                && hop.client_identity.is_none()
        })
    {
        step.decision.unchecked.push(format!(
            "whether the server needs {}, which only a waypoint would apply",
            finding.object
        ));
    }
}

#[cfg(test)]
mod tests {
    use admin_api::explain::Decision;
    use serde_json::json;

    use super::super::report::tests::explanation;
    use super::*;
    use crate::json::typed;

    #[test]
    fn only_findings_on_the_path_are_picked() {
        let explanation = explanation(vec![Decision {
            policy_objects: vec![admin_api::cause::ObjectRef::new(
                "AuthorizationPolicy",
                "shop/no",
            )],
            ..Decision::default()
        }]);
        let host = |host: &str| json!({"hosts": [host]});
        let namespace_wide = || json!({"namespace": true});
        for (object, affected, is_on_path) in [
            ("Pod front/web", json!({}), true),
            ("Pod shop/db-1", json!({}), true),
            ("Pod shop/cart", json!({}), false),
            ("Namespace front", namespace_wide(), true),
            ("AuthorizationPolicy shop/no", json!({}), true),
            ("AuthorizationPolicy shop/other", json!({}), false),
            ("HTTPRoute shop/a", host("db.shop.svc"), true),
            ("HTTPRoute shop/b", host("cart.shop.svc"), false),
            ("DestinationRule shop/all", host("*.svc"), true),
            ("NetworkPolicy shop/a", namespace_wide(), true),
            ("ConfigMap istio-system/istio", host("*"), true),
            ("Sidecar front/a", json!({"clients": true}), true),
            ("Sidecar bank/a", json!({"clients": true}), false),
            ("NetworkPolicy bank/a", namespace_wide(), false),
        ] {
            let problems = json!({"findings": [{"object": object}], "affects": {object: affected}});
            assert_eq!(
                related(&explanation, &typed(problems)).len(),
                usize::from(is_on_path),
                "{object}"
            );
        }
    }

    #[test]
    fn a_policy_that_selects_nothing_is_picked_in_the_destinations_namespace() {
        let findings = ["bank", "shop"].map(|namespace| json!({"object": format!("AuthorizationPolicy {namespace}/a"), "code": "NoMatchingWorkload"}));
        let picked = related(
            &explanation(vec![Decision::allowing("")]),
            &typed(json!({"findings": findings})),
        );
        assert_eq!(
            Vec::from_iter(picked.iter().map(Finding::namespace)),
            ["shop"]
        );
    }
}
