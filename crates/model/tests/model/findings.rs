// SPDX-License-Identifier: Apache-2.0
//! Policy rules that cannot work are reported, and their correct forms are not.

use kinds::Documents;
use model::analysis;
use model::finding::Code;
use model::installation::Installation;

const APPLICATION: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {istio.io/dataplane-mode: ambient, istio.io/use-waypoint: waypoint}}
---
{apiVersion: v1, kind: Pod, metadata: {name: api, labels: {app: api}}, spec: {containers: [{name: api, ports: [{containerPort: 8000}]}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: api}, spec: {selector: {app: api}, ports: [{name: http, port: 80, targetPort: 8000}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: waypoint},
 spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}}";

const HTTP_ROUTE: &str = "
{apiVersion: gateway.networking.k8s.io/v1, kind: Gateway, metadata: {name: edge}, spec: {gatewayClassName: istio, listeners: [{name: a, port: 80, protocol: HTTP}]}}
---
{apiVersion: gateway.networking.k8s.io/v1, kind: HTTPRoute, metadata: {name: api}, spec: {parentRefs: [{name: edge}], rules: [{backendRefs: [{name: api, port: 80}]}]}}";

const VIRTUAL_SERVICE: &str = "
{apiVersion: v1, kind: Pod, metadata: {name: edge, labels: {istio: edge, istio.io/dataplane-mode: none}},
 spec: {serviceAccountName: edge-istio, containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}}
---
{apiVersion: networking.istio.io/v1, kind: Gateway, metadata: {name: edge}, spec: {selector: {istio: edge}, servers: [{port: {name: a, number: 80, protocol: HTTP}, hosts: ['*']}]}}
---
{apiVersion: networking.istio.io/v1, kind: VirtualService, metadata: {name: api}, spec: {hosts: [a.example], gateways: [edge], http: [{route: [{destination: {host: api}}]}]}}";

const SERVICE: &str = "targetRefs: [{group: '', kind: Service, name: api}]";
const PODS: &str = "selector: {matchLabels: {app: api}}";

fn codes(others: &str, policy: &str) -> Vec<Code> {
    let text = format!(
        "{APPLICATION}\n---\n{others}\n---\n{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: a}}, spec: {{{policy}}}}}"
    );
    let Documents {
        mut objects,
        problems,
    } = Documents::parse("a.yaml", text.as_bytes());
    assert!(problems.is_empty(), "{problems:?}");
    analysis::set_default_namespace(&mut objects, "shop");
    analysis::findings(&objects, Installation::new("istio-system".to_owned(), &[]))
        .iter()
        .map(|finding| finding.code)
        .collect()
}

#[test]
fn a_port_must_be_the_one_that_its_enforcer_sees() {
    for (target, right, wrong) in [(SERVICE, 80, 8000), (PODS, 8000, 80)] {
        let denying = |port| {
            codes(
                "",
                &format!(
                    "{target}, action: DENY, rules: [{{to: [{{operation: {{ports: ['{port}']}}}}]}}]"
                ),
            )
        };
        assert_eq!(
            [denying(right), denying(wrong)],
            [vec![], vec![Code::PortNeverMatches]],
            "{target}"
        );
    }
}

#[test]
fn a_source_that_nothing_can_match_is_reported() {
    for (source, expected) in [
        ("namespaces: ['sho*']", None),
        ("namespaces: [shpo]", Some(Code::UnknownSource)),
        ("principals: [cluster.local/ns/shop/sa/default]", None),
        (
            "principals: [cluster.local/ns/shop/sa/defualt]",
            Some(Code::UnknownSource),
        ),
        (
            "principals: [prod.example/ns/shop/sa/default]",
            Some(Code::UnknownSource),
        ),
        ("principals: [prod.example/ns/bank/sa/teller]", None),
        ("principals: [shop/default]", Some(Code::MalformedValue)),
        (
            "requestPrincipals: ['*']",
            Some(Code::MissingAuthentication),
        ),
    ] {
        assert_eq!(
            codes(
                "",
                &format!("{SERVICE}, rules: [{{from: [{{source: {{{source}}}}}]}}]")
            ),
            expected.as_slice(),
            "{source}"
        );
    }
}

#[test]
fn a_service_that_refuses_its_gateway_is_reported() {
    let admin = "to: [{operation: {ports: ['80'], paths: [/admin]}}]";
    let from = |account| {
        format!("from: [{{source: {{principals: [cluster.local/ns/shop/sa/{account}]}}}}]")
    };
    let refused = Some(Code::GatewayRefused);
    for (rules, expected) in [
        (format!("action: DENY, rules: [{{{admin}}}]"), None),
        (format!("rules: [{{{admin}}}]"), None),
        (
            format!("rules: [{{{}, {admin}}}]", from("edge-istio")),
            None,
        ),
        (
            format!("rules: [{{{}, {admin}}}]", from("default")),
            refused,
        ),
        (
            format!("action: DENY, rules: [{{{}}}]", from("edge-istio")),
            refused,
        ),
    ] {
        for ingress in [HTTP_ROUTE, VIRTUAL_SERVICE] {
            let found = codes(ingress, &format!("{SERVICE}, {rules}"));
            assert_eq!(found, expected.as_slice(), "{rules} {ingress}");
        }
    }
}

#[test]
fn a_gateway_that_removes_its_backends_token_is_reported() {
    let authentication = |name: &str, target: &str, more: &str| {
        format!(
            "{{apiVersion: security.istio.io/v1, kind: RequestAuthentication, metadata: {{name: {name}}},
              spec: {{{target}, jwtRules: [{{issuer: login, jwksUri: 'https://login.example/keys', {more}}}]}}}}"
        )
    };
    let gateway = "targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge}]";
    let login = format!("{SERVICE}, rules: [{{from: [{{source: {{requestPrincipals: ['*']}}}}]}}]");
    for (forwards, is_reported) in [(false, true), (true, false)] {
        let objects = [
            HTTP_ROUTE.to_owned(),
            authentication("api", SERVICE, ""),
            authentication(
                "edge",
                gateway,
                &format!("forwardOriginalToken: {forwards}"),
            ),
        ];
        let found = codes(&objects.join("\n---\n"), &login);
        assert_eq!(
            found.contains(&Code::GatewayRefused),
            is_reported,
            "{found:?}"
        );
    }
}

#[test]
fn pods_that_refuse_their_gateway_are_reported() {
    for ingress in [HTTP_ROUTE, VIRTUAL_SERVICE] {
        let allowing = |account| {
            codes(
                ingress,
                &format!(
                    "{PODS}, rules: [{{from: [{{source: {{principals: [cluster.local/ns/shop/sa/{account}]}}}}]}}]"
                ),
            )
        };
        assert_eq!(
            [allowing("edge-istio"), allowing("waypoint")],
            [vec![], vec![Code::GatewayRefused]],
            "{ingress}"
        );
    }
}

#[test]
fn tls_origination_to_a_plaintext_port_is_reported() {
    for (target, expected) in [("", Some(Code::WrongProtocol)), ("targetPort: 443", None)] {
        let objects = format!(
            "{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: a}}, spec: {{hosts: [a.example], resolution: DNS, ports: [{{name: http, number: 80, protocol: HTTP, {target}}}]}}}}
---
{{apiVersion: networking.istio.io/v1, kind: DestinationRule, metadata: {{name: a}}, spec: {{host: a.example, trafficPolicy: {{tls: {{mode: SIMPLE}}}}}}}}"
        );
        assert_eq!(codes(&objects, SERVICE), expected.as_slice());
    }
}

#[test]
fn a_peer_authentication_must_name_the_pods_port() {
    for (port, expected) in [(80, Some(Code::PortNeverMatches)), (8000, None)] {
        let policy = format!(
            "{{apiVersion: security.istio.io/v1, kind: PeerAuthentication, metadata: {{name: a}}, spec: {{{PODS}, portLevelMtls: {{'{port}': {{mode: STRICT}}}}}}}}"
        );
        assert_eq!(codes(&policy, SERVICE), expected.as_slice());
    }
}

#[test]
fn a_policy_of_a_service_whose_pods_are_outside_the_mesh_is_reported() {
    let objects = "{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {selector: {app: db}, ports: [{name: http, port: 80}]}}
---
{apiVersion: v1, kind: Pod, metadata: {name: db, labels: {app: db, istio.io/dataplane-mode: none}}, spec: {containers: [{name: db}]}}";
    let policy = "targetRefs: [{group: '', kind: Service, name: db}]";
    assert_eq!(codes(objects, policy), [Code::Unprotected]);
}

#[test]
fn only_a_policy_that_reads_requests_needs_its_service_to_have_a_waypoint() {
    let service = "{apiVersion: v1, kind: Service, metadata: {name: direct, labels: {istio.io/use-waypoint: none}},
 spec: {selector: {app: api}, ports: [{name: http, port: 80, targetPort: 8000}]}}";
    for (rule, expected) in [
        ("{from: [{source: {namespaces: [shop]}}]}", &[][..]),
        (
            "{to: [{operation: {paths: [/public]}}]}",
            &[Code::NoWaypoint],
        ),
    ] {
        let policy =
            format!("targetRefs: [{{group: '', kind: Service, name: direct}}], rules: [{rule}]");
        assert_eq!(codes(service, &policy), expected, "{rule}");
    }
}

#[test]
fn a_pod_with_a_waypoint_may_allow_by_path() {
    let policy = format!("{PODS}, rules: [{{to: [{{operation: {{paths: [/public]}}}}]}}]");
    assert_eq!(codes("", &policy), []);
}

#[test]
fn a_policy_may_target_a_headless_service() {
    let service = "{apiVersion: v1, kind: Service, metadata: {name: db}, spec: {clusterIP: None, selector: {app: api}, ports: [{name: http, port: 8000}]}}";
    assert_eq!(
        codes(
            service,
            "targetRefs: [{group: '', kind: Service, name: db}]"
        ),
        []
    );
}

#[test]
fn a_policy_that_targets_an_entry_without_an_address_is_reported() {
    for (resolution, expected) in [("NONE", true), ("DNS", false)] {
        let entry = format!("{{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {{name: a}},
 spec: {{hosts: [a.example], resolution: {resolution}, ports: [{{name: http, number: 80, protocol: HTTP}}]}}}}");
        let found = codes(
            &entry,
            "targetRefs: [{group: networking.istio.io, kind: ServiceEntry, name: a}]",
        );
        assert_eq!(found.contains(&Code::Unprotected), expected, "{resolution}");
    }
}

#[test]
fn an_http_rule_for_a_service_without_an_http_port_is_reported() {
    for (name, expected) in [("tcp", vec![Code::PortNeverMatches]), ("http", vec![])] {
        let service = format!(
            "{{apiVersion: v1, kind: Service, metadata: {{name: db}}, spec: {{selector: {{app: api}}, ports: [{{name: {name}, port: 8000}}]}}}}"
        );
        let policy = "targetRefs: [{group: '', kind: Service, name: db}], rules: [{to: [{operation: {methods: [GET]}}]}]";
        assert_eq!(codes(&service, policy), expected);
    }
}

#[test]
fn a_policy_may_target_an_ingress_gateway_that_is_not_deployed_yet() {
    assert_eq!(
        codes(
            HTTP_ROUTE,
            "targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge}]"
        ),
        []
    );
}
