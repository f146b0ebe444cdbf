// SPDX-License-Identifier: Apache-2.0

use super::*;

fn manifest(api_version: &str, kind: &str, spec: &str) -> String {
    format!("{{apiVersion: {api_version}, kind: {kind}, metadata: {{name: a}}, spec: {spec}}}")
}

#[test]
fn the_group_tells_kinds_of_one_name_apart() {
    for (api_version, name, kind) in [
        (
            "security.istio.io/v1",
            "AuthorizationPolicy",
            Kind::AuthorizationPolicy,
        ),
        (
            "policy.linkerd.io/v1alpha1",
            "AuthorizationPolicy",
            Kind::LinkerdAuthorizationPolicy,
        ),
        (
            "gateway.networking.k8s.io/v1beta1",
            "HTTPRoute",
            Kind::HTTPRoute,
        ),
        (
            "policy.linkerd.io/v1beta1",
            "HTTPRoute",
            Kind::LinkerdHTTPRoute,
        ),
    ] {
        assert_eq!(parse_one(&manifest(api_version, name, "{}")).kind(), kind);
    }
    for kind in Kind::LINKERD {
        assert_eq!(Kind::from_name(kind.as_str()), Some(*kind));
    }
}

#[test]
fn a_misspelt_field_is_a_defect() {
    let spec = "{podSelector: {matchLabel: {app: a}}, port: http}";
    let server = parse_one(&manifest("policy.linkerd.io/v1beta3", "Server", spec));
    assert_eq!(server.defects()[0].field, "spec.podSelector.matchLabel");
}

#[test]
fn an_unreadable_policy_keeps_its_readable_fields_and_blocks_no_other_object() {
    let text = manifest(
        "policy.linkerd.io/v1beta3",
        "Server",
        "{podSelector: {matchLabels: {app: a}}, port: [80]}",
    );
    let impact = |text: &str| match read(text, Format::Yaml).remove(0) {
        ParsedItem::Finding(finding) => finding.impact,
        other => panic!("{other:?}"),
    };
    let SecurityImpact::Policy(placeholder) = impact(&text) else {
        panic!("a placeholder expected")
    };
    let Object::LinkerdServer(server) = placeholder.unpack() else {
        panic!("a Server expected")
    };
    assert!(server.spec.pod_selector.is_some() && server.spec.port.is_none());
    assert_eq!(
        (&*server.defects[0].field, &server.defects[0].loss),
        ("spec.port", &crate::Loss::Spec)
    );

    // An invalid name must not leave its pods open.
    let SecurityImpact::Policy(renamed) = impact(&text.replace("name: a", "name: A")) else {
        panic!("a placeholder expected")
    };
    assert_eq!(renamed.unpack().kind(), Kind::LinkerdServer);
}
