// SPDX-License-Identifier: Apache-2.0
//! Table tests of rule semantics, and a property test against a naive evaluator.

use http::{HeaderName, HeaderValue};
use proptest::prelude::*;
use serde_json::json;
use wire::Attribute;
use wire::pattern::Kind;

use super::*;

/// An owned version of [`AccessContext`].
#[derive(Debug, Clone)]
struct TestAccess {
    identity: SpiffeId,
    ips: [IpAddr; 2],
    destination: (IpAddr, u16),
    method: &'static str,
    authority: &'static str,
    path: &'static str,
    query: Option<&'static str>,
    headers: Vec<(&'static str, &'static str)>,
    claims: Option<Map<String, Value>>,
    server_name: ServerName<'static>,
    assumption: Option<Assumption>,
    is_request: bool,
}

impl TestAccess {
    fn new() -> Self {
        Self {
            identity: "spiffe://cluster.local/ns/shop/sa/client".parse().unwrap(),
            ips: [[10, 0, 0, 1].into(), [192, 0, 2, 1].into()],
            destination: ([10, 96, 0, 9].into(), 80),
            method: "GET",
            authority: "app.shop:8080",
            path: "/a/b",
            query: None,
            headers: vec![("x-a", "one")],
            claims: None,
            server_name: ServerName::Absent,
            assumption: None,
            is_request: true,
        }
    }

    fn with<T>(&self, evaluate: impl FnOnce(&AccessContext<'_>) -> T) -> T {
        let pairs = self.headers.iter().map(|(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        });
        let headers: HeaderMap = pairs.collect();
        let domains = ["cluster.local".into(), "old".into()];
        evaluate(&AccessContext {
            identity: Some(&self.identity),
            source_ip: self.ips[0],
            remote_ip: Some(self.ips[1]),
            destination_ips: &[self.destination.0],
            destination_port: self.destination.1,
            trust_domains: &domains,
            address_owner: None,
            server_name: self.server_name,
            request: self.is_request.then_some(RequestAttrs {
                method: self.method,
                authority: self.authority,
                path: self.path,
                query: self.query,
                headers: &headers,
                jwt: self.claims.as_ref(),
                assumption: self.assumption,
            }),
        })
    }
}

fn one_of(attribute: Attribute, texts: &[&str]) -> wire::Condition {
    let pattern = |text: &&str| wire::Pattern {
        kind: Some(match text.strip_prefix('*') {
            Some("") => Kind::Present(()),
            Some(suffix) => Kind::Suffix(suffix.into()),
            None if text.contains('{') => Kind::Template((*text).into()),
            None => match text.strip_suffix('*') {
                Some(prefix) => Kind::Prefix(prefix.into()),
                None => Kind::Exact((*text).into()),
            },
        }),
    };
    wire::Condition {
        attribute: attribute.into(),
        patterns: texts.iter().map(pattern).collect(),
        ..wire::Condition::default()
    }
}

fn not(condition: wire::Condition) -> wire::Condition {
    wire::Condition {
        negated: true,
        ..condition
    }
}

fn with_key(key: &[&str], condition: wire::Condition) -> wire::Condition {
    wire::Condition {
        key: key.iter().map(|part| (*part).to_owned()).collect(),
        ..condition
    }
}

fn cidr(attribute: Attribute, address: [u8; 4], length: u32) -> wire::Condition {
    wire::Condition {
        attribute: attribute.into(),
        blocks: vec![wire::IpBlock {
            address: address.to_vec(),
            length,
        }],
        ..wire::Condition::default()
    }
}

fn port(number: u32) -> wire::Condition {
    wire::Condition {
        attribute: Attribute::DestinationPort.into(),
        ports: vec![number],
        ..wire::Condition::default()
    }
}

fn rule(index: u32, conditions: Vec<wire::Condition>) -> wire::PolicyRule {
    let clauses = conditions.into_iter().map(|condition| wire::PolicyClause {
        matches: vec![wire::PolicyMatch {
            conditions: vec![condition],
        }],
    });
    wire::PolicyRule {
        index,
        clauses: clauses.collect(),
    }
}

fn policy(name: &str, action: wire::PolicyAction, rules: Vec<wire::PolicyRule>) -> wire::Policy {
    wire::Policy {
        namespace: "shop".into(),
        name: name.into(),
        action: action.into(),
        rules,
        ..wire::Policy::default()
    }
}

fn compiled(policies: &[wire::Policy]) -> Vec<Policy> {
    let compiled = policies.iter().map(Policy::compile);
    compiled.collect::<Result<_, _>>().unwrap()
}

/// Whether a DENY policy with only this condition denies the input.
fn denies(condition: &wire::Condition, input: &TestAccess) -> bool {
    let rules = vec![rule(0, vec![condition.clone()])];
    let policies = compiled(&[policy("p", wire::PolicyAction::Deny, rules)]);
    input.with(|access| decide(policies.iter(), access).verdict.is_denied())
}

#[test]
fn each_attribute_matches_as_specified() {
    use Attribute::*;
    let claims = json!({
        "iss": "https://issuer/x", "sub": "me", "aud": ["one", "two"], "azp": "app",
        "realm": {"roles": ["admin", "user"]}, "number": 7,
    });
    let input = TestAccess {
        claims: claims.as_object().cloned(),
        ..TestAccess::new()
    };
    let principal = |issuer: &str, subject: &str| wire::Condition {
        attribute: RequestPrincipal.into(),
        request_principals: vec![wire::RequestPrincipal {
            issuer: one_of(Host, &[issuer]).patterns.pop(),
            subject: one_of(Host, &[subject]).patterns.pop(),
        }],
        ..wire::Condition::default()
    };
    for (condition, expected) in [
        (
            one_of(SourcePrincipal, &["cluster.local/ns/shop/sa/client"]),
            true,
        ),
        (one_of(SourcePrincipal, &["old/ns/shop/sa/client"]), true),
        (
            one_of(SourcePrincipal, &["foreign/ns/shop/sa/client"]),
            false,
        ),
        (one_of(SourcePrincipal, &["old/ns/shop/*"]), false),
        (one_of(SourcePrincipal, &["*/sa/client"]), true),
        (one_of(SourcePrincipal, &["*"]), true),
        (one_of(SourceNamespace, &["other", "sho*"]), true),
        (one_of(SourceNamespace, &["hop"]), false),
        (one_of(SourceServiceAccount, &["shop/client"]), true),
        (one_of(SourceServiceAccount, &["other/client"]), false),
        (one_of(SourceTrustDomain, &["old"]), true),
        (one_of(SourceTrustDomain, &["foreign"]), false),
        (cidr(SourceIp, [10, 0, 0, 0], 8), true),
        (cidr(SourceIp, [192, 0, 2, 0], 24), false),
        (cidr(RemoteIp, [192, 0, 2, 0], 24), true),
        (cidr(DestinationIp, [10, 96, 0, 9], 32), true),
        (port(80), true),
        (port(8080), false),
        (one_of(Host, &["APP.shop:8080"]), true),
        (one_of(Host, &["app.shop:80"]), false),
        (one_of(Host, &["App.Shop:*"]), true),
        (one_of(Host, &["*.SHOP:8080"]), true),
        (one_of(Method, &["GET"]), true),
        (one_of(Method, &["get"]), false),
        (one_of(Path, &["/a*"]), true),
        (one_of(Path, &["/A*"]), false),
        (one_of(Path, &["*/b"]), true),
        (one_of(Path, &["/a/{*}"]), true),
        (one_of(Path, &["/{*}"]), false),
        (with_key(&["X-A"], one_of(RequestHeader, &["one"])), true),
        (with_key(&["x-a"], one_of(RequestHeader, &["One"])), false),
        (with_key(&["x-b"], one_of(RequestHeader, &["*"])), false),
        (with_key(&["host"], one_of(RequestHeader, &["app.*"])), true),
        (principal("https://issuer/x", "me"), true),
        (principal("*", "*"), true),
        (principal("https*", "you"), false),
        (one_of(Audience, &["two"]), true),
        (one_of(Presenter, &["app"]), true),
        (
            with_key(&["realm", "roles"], one_of(Claim, &["adm*"])),
            true,
        ),
        (with_key(&["realm"], one_of(Claim, &["*"])), false),
        (with_key(&["number"], one_of(Claim, &["7"])), false),
    ] {
        assert_eq!(denies(&condition, &input), expected, "{condition:?}");
        assert_eq!(
            denies(&not(condition.clone()), &input),
            !expected,
            "not {condition:?}"
        );
    }
}

#[test]
fn a_host_without_a_port_denies_every_port_and_exempts_none() {
    let (host, input) = (one_of(Attribute::Host, &["app.shop"]), TestAccess::new());
    assert!(denies(&host, &input));
    assert!(denies(&not(host), &input));
}

#[test]
fn pseudo_headers_are_the_authority_the_method_and_the_path_with_its_query() {
    let mut input = TestAccess::new();
    input.query = Some("debug=1");
    for (name, value, expected) in [
        (":authority", "app.*", true),
        (":authority", "admin.*", false),
        (":method", "GET", true),
        (":method", "PUT", false),
        (":path", "/a/b?debug=1", true),
        (":path", "/a/b", false),
    ] {
        let condition = with_key(&[name], one_of(Attribute::RequestHeader, &[value]));
        assert_eq!(denies(&condition, &input), expected, "{name}: {value}");
    }
}

#[test]
fn absent_attribute_matches_only_negated_conditions() {
    let input = TestAccess::new();
    for condition in [
        with_key(&["x-none"], one_of(Attribute::RequestHeader, &["*"])),
        with_key(&["a"], one_of(Attribute::Claim, &["*"])),
        one_of(Attribute::Audience, &["*"]),
    ] {
        assert!(!denies(&condition, &input), "{condition:?}");
        assert!(denies(&not(condition.clone()), &input), "not {condition:?}");
    }
}

#[test]
fn repeated_header_neither_evades_deny_nor_satisfies_allow() {
    let mut input = TestAccess::new();
    input.headers = vec![("x-a", "good"), ("x-a", "bad")];
    let header = |text: &str| with_key(&["x-a"], one_of(Attribute::RequestHeader, &[text]));
    assert!(denies(&header("bad"), &input));
    assert!(denies(&header("good,bad"), &input));
    let allowed = |condition| {
        let rules = vec![rule(0, vec![condition])];
        let policies = compiled(&[policy("p", wire::PolicyAction::Allow, rules)]);
        input.with(|access| !decide(policies.iter(), access).verdict.is_denied())
    };
    assert!(!allowed(header("good")));
    assert!(!allowed(not(header("bad"))));
    assert!(allowed(header("good,bad")));
}

#[test]
fn deny_precedes_allow_and_no_allow_policy_allows_all() {
    use wire::PolicyAction::*;
    let get = || rule(3, vec![one_of(Attribute::Method, &["GET"])]);
    let put = || rule(4, vec![one_of(Attribute::Method, &["PUT"])]);
    let rule_ref = |policy, rule| Some(RuleRef { policy, rule });
    for (policies, expected) in [
        (vec![], Verdict::Allowed(None)),
        (vec![policy("d", Deny, vec![put()])], Verdict::Allowed(None)),
        (vec![policy("d", Deny, vec![])], Verdict::Allowed(None)),
        (vec![policy("a", Allow, vec![])], Verdict::Denied(None)),
        (vec![policy("a", Allow, vec![put()])], Verdict::Denied(None)),
        (
            vec![policy("a", Allow, vec![put(), get()])],
            Verdict::Allowed(rule_ref("shop/a", 3)),
        ),
        (
            vec![policy("a", Allow, vec![rule(0, vec![])])],
            Verdict::Allowed(rule_ref("shop/a", 0)),
        ),
        (
            vec![
                policy("a", Allow, vec![get()]),
                policy("d", Deny, vec![rule(9, vec![])]),
            ],
            Verdict::Denied(rule_ref("shop/d", 9)),
        ),
        (
            vec![policy("u", Audit, vec![get()])],
            Verdict::Allowed(None),
        ),
    ] {
        let policies = compiled(&policies);
        let decision = TestAccess::new().with(|access| decide(policies.iter(), access).verdict);
        assert_eq!(decision, expected);
    }
}

#[test]
fn dry_run_policies_are_reported_but_not_enforced() {
    use wire::PolicyAction::*;
    let as_dry_run = |policy: wire::Policy| wire::Policy {
        dry_run: true,
        ..policy
    };
    let all = || vec![rule(0, vec![])];
    let put = || vec![rule(1, vec![one_of(Attribute::Method, &["PUT"])])];
    let rule_ref = |policy, rule| Some(RuleRef { policy, rule });
    for (policies, verdict, dry_run) in [
        (
            vec![as_dry_run(policy("d", Deny, all()))],
            Verdict::Allowed(None),
            Some(Verdict::Denied(rule_ref("shop/d", 0))),
        ),
        (
            vec![as_dry_run(policy("a", Allow, put()))],
            Verdict::Allowed(None),
            Some(Verdict::Denied(None)),
        ),
        (
            vec![
                policy("b", Allow, put()),
                as_dry_run(policy("a", Allow, all())),
            ],
            Verdict::Denied(None),
            Some(Verdict::Allowed(rule_ref("shop/a", 0))),
        ),
        (
            vec![policy("a", Allow, all())],
            Verdict::Allowed(rule_ref("shop/a", 0)),
            None,
        ),
    ] {
        let policies = compiled(&policies);
        let input = TestAccess::new();
        let decision = input.with(|access| decide(policies.iter(), access));
        assert_eq!((decision.verdict, decision.dry_run), (verdict, dry_run));
    }
    let policies = compiled(&[
        policy("c", Custom, all()),
        as_dry_run(policy("t", Custom, all())),
    ]);
    let matched: Vec<_> = TestAccess::new().with(|access| {
        let matches = custom_matches(policies.iter(), access);
        matches
            .map(|custom| (custom.rule.policy, custom.dry_run))
            .collect()
    });
    assert_eq!(matched, [("shop/c", false), ("shop/t", true)]);
}

#[test]
fn on_tcp_http_conditions_fail_allow_rules_and_are_ignored_in_deny_rules() {
    use wire::PolicyAction::*;
    let tcp = TestAccess {
        is_request: false,
        ..TestAccess::new()
    };
    let denied = |action, conditions: Vec<wire::Condition>| {
        let policies = compiled(&[policy("p", action, vec![rule(0, conditions)])]);
        tcp.with(|access| decide(policies.iter(), access).verdict.is_denied())
    };
    let get = || one_of(Attribute::Method, &["GET"]);
    let put = || one_of(Attribute::Method, &["PUT"]);
    for method in [get(), put(), not(get()), not(put())] {
        assert!(denied(Allow, vec![method.clone(), port(80)]));
        assert!(denied(Deny, vec![method.clone(), port(80)]));
        assert!(!denied(Deny, vec![method, port(81)]));
    }
    assert!(!denied(Allow, vec![port(80)]));
}

#[test]
fn unavailable_attributes_follow_the_assumption() {
    use wire::PolicyAction::*;
    let header = || wire::Condition {
        key: vec!["x-a".into()],
        ..one_of(Attribute::RequestHeader, &["one"])
    };
    let denied = |assumption, action, conditions: Vec<wire::Condition>| {
        let input = TestAccess {
            assumption,
            ..TestAccess::new()
        };
        let policies = compiled(&[policy("p", action, vec![rule(0, conditions)])]);
        input.with(|access| decide(policies.iter(), access).verdict.is_denied())
    };
    for condition in [header(), not(header())] {
        for action in [Allow, Deny] {
            let denied = |assumption| denied(Some(assumption), action, vec![condition.clone()]);
            assert!(!denied(Assumption::Permissive), "{action:?}");
            assert!(denied(Assumption::Restrictive), "{action:?}");
        }
    }
    // Conditions on known attributes still decide.
    let put = || one_of(Attribute::Method, &["PUT"]);
    for assumption in [Assumption::Permissive, Assumption::Restrictive] {
        assert!(denied(Some(assumption), Allow, vec![header(), put()]));
        assert!(!denied(Some(assumption), Deny, vec![header(), put()]));
    }
    assert!(!denied(None, Allow, vec![header()]));
}

#[test]
fn sni_is_matched_only_if_inspected() {
    use wire::PolicyAction::*;
    let denied = |server_name, action, condition: wire::Condition| {
        let tcp = TestAccess {
            is_request: false,
            server_name,
            ..TestAccess::new()
        };
        let policies = compiled(&[policy("p", action, vec![rule(0, vec![condition])])]);
        assert!(policies[0].uses_sni());
        tcp.with(|access| decide(policies.iter(), access).verdict.is_denied())
    };
    let named = |texts: &[&str]| one_of(Attribute::ServerName, texts);
    for (server_name, texts, matched) in [
        (ServerName::Named("a.shop"), &["A.shop"][..], true),
        (ServerName::Named("a.shop"), &["b.shop", "*.shop"], true),
        (ServerName::Named("a.shop."), &["a.shop"], true),
        (ServerName::Named("a.shop"), &["shop"], false),
        (ServerName::Absent, &["*"], false),
    ] {
        assert_eq!(denied(server_name, Deny, named(texts)), matched);
        assert_eq!(denied(server_name, Allow, named(texts)), !matched);
        assert_eq!(denied(server_name, Deny, not(named(texts))), !matched);
        assert_eq!(denied(server_name, Allow, not(named(texts))), matched);
    }
    // Without inspection the SNI could be anything, so both actions fail closed.
    for condition in [named(&["a"]), not(named(&["a"]))] {
        assert!(denied(ServerName::NotInspected, Deny, condition.clone()));
        assert!(denied(ServerName::NotInspected, Allow, condition));
    }
}

#[test]
fn invalid_policy_is_rejected_as_a_whole() {
    let condition = |condition| {
        policy(
            "p",
            wire::PolicyAction::Deny,
            vec![rule(0, vec![condition])],
        )
    };
    for invalid in [
        policy("", wire::PolicyAction::Deny, vec![]),
        wire::Policy {
            action: 9,
            ..policy("p", wire::PolicyAction::Deny, vec![])
        },
        condition(wire::Condition::default()),
        condition(one_of(Attribute::Method, &[])),
        condition(one_of(Attribute::RequestHeader, &["x"])),
        condition(with_key(&["a b"], one_of(Attribute::RequestHeader, &["x"]))),
        condition(one_of(Attribute::Claim, &["x"])),
        condition(one_of(Attribute::Path, &["/{a}"])),
        condition(cidr(Attribute::SourceIp, [10, 0, 0, 0], 33)),
        condition(port(70_000)),
        condition(wire::Condition {
            patterns: vec![wire::Pattern::default()],
            ..one_of(Attribute::Method, &[])
        }),
    ] {
        assert!(Policy::compile(&invalid).is_err(), "{invalid:?}");
    }
}

/// Evaluates the policies exactly as Istio's reference describes, without optimizations.
fn naive(policies: &[wire::Policy], input: &TestAccess) -> bool {
    let with_action = |action: wire::PolicyAction| {
        policies
            .iter()
            .filter(move |policy| policy.action() == action && !policy.dry_run)
    };
    let matching = |policy: &wire::Policy| {
        policy
            .rules
            .iter()
            .any(|rule| naive_rule(policy.action(), rule, input))
    };
    if with_action(wire::PolicyAction::Deny).any(matching) {
        return false;
    }
    with_action(wire::PolicyAction::Allow).count() == 0
        || with_action(wire::PolicyAction::Allow).any(matching)
}

fn naive_rule(action: wire::PolicyAction, rule: &wire::PolicyRule, input: &TestAccess) -> bool {
    let all = || {
        rule.clauses
            .iter()
            .flat_map(|clause| &clause.matches)
            .flat_map(|matching| &matching.conditions)
    };
    let is_http = |condition: &wire::Condition| condition.attribute >= i32::from(Attribute::Host);
    if !input.is_request && action == wire::PolicyAction::Allow && all().any(is_http) {
        return false;
    }
    for clause in &rule.clauses {
        let mut fulfilled = false;
        for matching in &clause.matches {
            let mut matched = true;
            for condition in &matching.conditions {
                let dropped = is_http(condition) && !input.is_request;
                if !dropped && naive_values(condition, input) == condition.negated {
                    matched = false;
                }
            }
            fulfilled |= matched;
        }
        if !fulfilled {
            return false;
        }
    }
    true
}

fn naive_values(condition: &wire::Condition, input: &TestAccess) -> bool {
    let text = match condition.attribute() {
        Attribute::SourceNamespace => input.identity.namespace().to_owned(),
        Attribute::SourceServiceAccount => {
            format!(
                "{}/{}",
                input.identity.namespace(),
                input.identity.service_account()
            )
        }
        Attribute::DestinationPort => return condition.ports.contains(&input.destination.1.into()),
        Attribute::SourceIp => {
            let IpAddr::V4(ip) = input.ips[0] else {
                return false;
            };
            return condition.blocks.iter().any(|cidr| {
                let bits = |octets: &[u8]| {
                    octets
                        .iter()
                        .map(|octet| format!("{octet:08b}"))
                        .collect::<String>()
                };
                let length = cidr.length as usize;
                bits(&cidr.address)[..length] == bits(&ip.octets())[..length]
            });
        }
        Attribute::Host => input.authority.to_lowercase(),
        Attribute::Method => input.method.to_owned(),
        Attribute::Path => input.path.to_owned(),
        Attribute::RequestHeader => {
            let found = input
                .headers
                .iter()
                .find(|(name, _)| *name == condition.key[0]);
            let Some((_, value)) = found else {
                return false;
            };
            (*value).to_owned()
        }
        other => panic!("not generated: {other:?}"),
    };
    condition.patterns.iter().any(|pattern| {
        let pattern = match pattern.kind.as_ref().unwrap() {
            Kind::Exact(text) => format!("^{}$", regex::escape(text)),
            Kind::Prefix(text) => format!("^{}", regex::escape(text)),
            Kind::Suffix(text) => format!("{}$", regex::escape(text)),
            Kind::Present(()) => ".".to_owned(),
            Kind::Template(text) => {
                let expansion = text.replace("{**}", ".*").replace("{*}", "[^/]+");
                format!("^{expansion}$")
            }
        };
        let pattern = match condition.attribute() {
            Attribute::Host => pattern.to_lowercase(),
            _ => pattern,
        };
        crate::test_regex::is_match(pattern, &text)
    })
}

fn any_condition() -> impl Strategy<Value = wire::Condition> {
    let texts = |attribute: Attribute, from: &'static [&'static str]| {
        prop::sample::subsequence(from, 1..=from.len())
            .prop_map(move |subset| one_of(attribute, &subset))
    };
    let header = texts(Attribute::RequestHeader, &["one", "t*", "*o", "*"]);
    let accounts = texts(
        Attribute::SourceServiceAccount,
        &["shop/client", "a/client"],
    );
    let positive = prop_oneof![
        texts(Attribute::SourceNamespace, &["shop", "a*", "*b", "*"]),
        accounts,
        texts(Attribute::Host, &["App", "b.*", "*:80", "*"]),
        texts(Attribute::Method, &["GET", "P*", "*T"]),
        texts(Attribute::Path, &["/a", "/b/*", "*/c", "/{*}/c", "/{**}"]),
        (prop_oneof![Just("x-a"), Just("x-b")], header)
            .prop_map(|(name, condition)| with_key(&[name], condition)),
        (0u32..3).prop_map(|number| port(79 + number)),
        (0u8..3, 0u32..=32).prop_map(|(last, length)| cidr(
            Attribute::SourceIp,
            [10, 0, 0, last],
            length
        )),
    ];
    (positive, any::<bool>()).prop_map(|(condition, negated)| wire::Condition {
        negated,
        ..condition
    })
}

fn any_policies() -> impl Strategy<Value = Vec<wire::Policy>> {
    use wire::PolicyAction::{Allow, Audit, Deny};
    let matching = prop::collection::vec(any_condition(), 1..3)
        .prop_map(|conditions| wire::PolicyMatch { conditions });
    let clause =
        prop::collection::vec(matching, 1..3).prop_map(|matches| wire::PolicyClause { matches });
    let rule = (0u32..9, prop::collection::vec(clause, 0..3))
        .prop_map(|(index, clauses)| wire::PolicyRule { index, clauses });
    let action = prop_oneof![Just(Allow), Just(Deny), Just(Audit)];
    let parts = (
        action,
        prop::collection::vec(rule, 0..3),
        prop::bool::weighted(0.1),
    );
    let policies = parts.prop_map(|(action, rules, dry_run)| wire::Policy {
        dry_run,
        ..policy("p", action, rules)
    });
    prop::collection::vec(policies, 0..4)
}

fn any_access() -> impl Strategy<Value = TestAccess> {
    let account = prop_oneof![
        Just("shop/sa/client"),
        Just("ab/sa/client"),
        Just("a/sa/other")
    ];
    let method = prop_oneof![Just("GET"), Just("PUT"), Just("POST")];
    let authority = prop_oneof![Just("app"), Just("B.x"), Just("app:80"), Just("")];
    let path = prop_oneof![
        Just("/a"),
        Just("/b/c"),
        Just("/b/x/c"),
        Just("/"),
        Just("*")
    ];
    let header = (
        prop_oneof![Just("x-a"), Just("x-b")],
        prop_oneof![Just("one"), Just("two"), Just("")],
    );
    let header = prop::option::of(header);
    (
        account,
        method,
        authority,
        path,
        header,
        79u16..82,
        0u8..3,
        any::<bool>(),
    )
        .prop_map(
            |(account, method, authority, path, header, port, last, is_request)| TestAccess {
                query: None,
                identity: format!("spiffe://cluster.local/ns/{account}")
                    .parse()
                    .unwrap(),
                ips: [[10, 0, 0, last].into(); 2],
                destination: ([10, 96, 0, 9].into(), port),
                method,
                authority,
                path,
                headers: header.into_iter().collect(),
                claims: None,
                server_name: ServerName::Absent,
                assumption: None,
                is_request,
            },
        )
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]
    #[test]
    fn decisions_agree_with_the_naive_evaluator(policies in any_policies(), input in any_access()) {
        let ready = compiled(&policies);
        let allowed = input.with(|access| !decide(ready.iter(), access).verdict.is_denied());
        prop_assert_eq!(allowed, naive(&policies, &input));
    }
}

#[test]
fn a_client_without_an_identity_matches_only_negated_identity_conditions() {
    use Attribute::*;
    let denies = |condition| {
        let rules = vec![rule(0, vec![condition])];
        let policies = compiled(&[policy("p", wire::PolicyAction::Deny, rules)]);
        TestAccess::new().with(|access| {
            let anonymous = AccessContext {
                identity: None,
                ..*access
            };
            decide(policies.iter(), &anonymous).verdict.is_denied()
        })
    };
    for condition in [
        one_of(SourcePrincipal, &["*"]),
        one_of(SourceNamespace, &["*"]),
        one_of(SourceServiceAccount, &["shop/client"]),
        one_of(SourceTrustDomain, &["*"]),
    ] {
        assert!(!denies(condition.clone()), "{condition:?}");
        assert!(denies(not(condition)));
    }
    assert!(denies(port(80)));
}

#[test]
fn an_unreadable_remote_address_matches_deny_rules_and_no_allow_rule() {
    let block = || cidr(Attribute::RemoteIp, [192, 0, 2, 0], 24);
    for action in [wire::PolicyAction::Allow, wire::PolicyAction::Deny] {
        for condition in [block(), not(block())] {
            let policies = compiled(&[policy("p", action, vec![rule(0, vec![condition])])]);
            let is_denied = TestAccess::new().with(|access| {
                let access = AccessContext {
                    remote_ip: None,
                    ..*access
                };
                decide(policies.iter(), &access).verdict.is_denied()
            });
            assert!(is_denied, "{action:?}");
        }
    }
}
