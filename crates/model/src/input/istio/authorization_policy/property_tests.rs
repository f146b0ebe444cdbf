// SPDX-License-Identifier: Apache-2.0
//! Property test: a rule translated for ztunnel never allows more than the original, and the status reports it if it
//! allows less. Random policies are run through one evaluator for the original and one for the translation.

use std::net::Ipv4Addr;

use proptest::prelude::*;
use serde_json::{Value, json};
use wire::string_match::MatchType;

use super::*;

/// A connection, and a request on it.
#[derive(Debug, Clone, Copy)]
struct TestRequest {
    namespace: &'static str,
    account: &'static str,
    ip: [u8; 4],
    port: u16,
    method: &'static str,
    path: &'static str,
    header: Option<&'static str>,
}

const METHODS: [&str; 2] = ["GET", "PUT"];
const PATHS: [&str; 2] = ["/a", "/b"];
const HEADERS: [Option<&str>; 2] = [None, Some("one")];

impl TestRequest {
    fn principal(&self) -> String {
        format!("cluster.local/ns/{}/sa/{}", self.namespace, self.account)
    }

    /// The same connection with every request that rules can distinguish.
    fn requests(self) -> impl Iterator<Item = Self> {
        METHODS.into_iter().flat_map(move |method| {
            PATHS.into_iter().flat_map(move |path| {
                HEADERS.into_iter().map(move |header| Self {
                    method,
                    path,
                    header,
                    ..self
                })
            })
        })
    }
}

/// How an invalid value is evaluated.
#[derive(Clone, Copy, PartialEq)]
enum InvalidValue {
    Matches,
    DoesNotMatch,
}

/// Whether a rule as written matches.
fn original_matches(rule: &Value, request: &TestRequest, on_invalid: InvalidValue) -> bool {
    let entries = |name: &str| rule[name].as_array().cloned().unwrap_or_default();
    let any = |entries: Vec<Value>, inner: &str| {
        entries.is_empty()
            || entries.iter().any(|entry| {
                let fields = entry[inner].as_object().expect("an object");
                fields
                    .iter()
                    .all(|(field, values)| field_matches(field, values, request, on_invalid))
            })
    };
    any(entries("from"), "source")
        && any(entries("to"), "operation")
        && entries("when").iter().all(|when| {
            let key = when["key"].as_str().expect("a key");
            let field = match key {
                "source.namespace" => "namespaces",
                "source.trustDomain" => "trustDomains",
                "destination.port" => "ports",
                other => other,
            };
            field_matches(field, &when["values"], request, on_invalid)
        })
}

fn field_matches(
    field: &str,
    values: &Value,
    request: &TestRequest,
    on_invalid: InvalidValue,
) -> bool {
    let (field, negated) = match field.strip_prefix("not") {
        Some(rest) => (rest.to_lowercase(), true),
        None => (field.to_lowercase(), false),
    };
    let mut texts = values
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(Value::as_str);
    let found = texts.any(|text| match field.as_str() {
        "principals" => text_matches(text, &request.principal()),
        "trustdomains" => text_matches(text, "cluster.local"),
        "namespaces" => text_matches(text, request.namespace),
        "methods" => text_matches(text, request.method),
        "paths" => text_matches(text, request.path),
        "request.headers[x]" => request
            .header
            .is_some_and(|header| text_matches(text, header)),
        "ports" => match text.parse::<u16>() {
            Ok(port) => port == request.port,
            // An invalid exclusion excludes either nothing or everything.
            Err(_) => (on_invalid == InvalidValue::Matches) != negated,
        },
        "ipblocks" => match text
            .split_once('/')
            .map(|(ip, bits)| (ip.parse(), bits.parse::<u32>()))
        {
            Some((Ok(first), Ok(bits @ 0..=32))) => {
                let distance = u32::from(Ipv4Addr::from(request.ip))
                    ^ u32::from_be_bytes(Ipv4Addr::octets(&first));
                distance.checked_shr(32 - bits).unwrap_or(0) == 0
            }
            _ => (on_invalid == InvalidValue::Matches) != negated,
        },
        other => panic!("{other} is not generated"),
    });
    found != negated
}

fn text_matches(pattern: &str, text: &str) -> bool {
    match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(suffix), _) => text.ends_with(suffix),
        (None, Some(prefix)) => text.starts_with(prefix),
        (None, None) => text == pattern,
    }
}

/// Whether a translated rule matches.
fn translated_matches(rule: &wire::Rule, request: &TestRequest) -> bool {
    rule.clauses.iter().all(|clause| {
        clause
            .matches
            .iter()
            .any(|matcher| eval_match(matcher, request))
    })
}

fn eval_match(matcher: &wire::Match, request: &TestRequest) -> bool {
    let text = |patterns: &[wire::StringMatch], text: &str| {
        patterns
            .iter()
            .any(|pattern| match pattern.match_type.as_ref().expect("set") {
                MatchType::Exact(exact) => text == exact,
                MatchType::Prefix(prefix) => text.starts_with(prefix.as_str()),
                MatchType::Suffix(suffix) => text.ends_with(suffix.as_str()),
                MatchType::Presence(()) => !text.is_empty(),
            })
    };
    let ip = |blocks: &[wire::Address]| {
        blocks.iter().any(|block| {
            let first = <[u8; 4]>::try_from(&*block.address).expect("IPv4");
            let distance = u32::from_be_bytes(first) ^ u32::from_be_bytes(request.ip);
            distance.checked_shr(32 - block.length).unwrap_or(0) == 0
        })
    };
    let port = |ports: &[u32]| ports.contains(&request.port.into());
    let principal = request.principal();
    // An empty match never matches.
    *matcher != wire::Match::default()
        && (matcher.principals.is_empty() || text(&matcher.principals, &principal))
        && !text(&matcher.not_principals, &principal)
        && (matcher.namespaces.is_empty() || text(&matcher.namespaces, request.namespace))
        && !text(&matcher.not_namespaces, request.namespace)
        && (matcher.source_ips.is_empty() || ip(&matcher.source_ips))
        && !ip(&matcher.not_source_ips)
        && (matcher.destination_ports.is_empty() || port(&matcher.destination_ports))
        && !port(&matcher.not_destination_ports)
}

fn any_request() -> impl Strategy<Value = TestRequest> {
    let namespace = prop_oneof![Just("a"), Just("ab")];
    let account = prop_oneof![Just("x"), Just("y")];
    (namespace, account, 0u8..3, 80u16..83).prop_map(|(namespace, account, last, port)| {
        TestRequest {
            namespace,
            account,
            ip: [10, 0, 0, last],
            port,
            method: "GET",
            path: "/a",
            header: None,
        }
    })
}

/// A JSON object with a random subset of these fields.
fn fields(
    candidates: &'static [(&'static str, &'static [&'static str])],
) -> impl Strategy<Value = Value> {
    let chosen = prop::sample::subsequence(candidates, 1..=2.min(candidates.len()));
    chosen.prop_flat_map(|chosen| {
        let each: Vec<_> = chosen
            .into_iter()
            .map(|(name, values)| {
                let subset = prop::sample::subsequence(values, 1..=values.len());
                subset.prop_map(move |subset| (name, json!(subset)))
            })
            .collect();
        each.prop_map(|pairs| pairs.into_iter().map(|(k, v)| (k.to_owned(), v)).collect())
    })
}

fn any_rule() -> impl Strategy<Value = Value> {
    const SOURCE: &[(&str, &[&str])] = &[
        ("principals", &["cluster.local/ns/a/sa/x", "*/sa/y"]),
        ("notPrincipals", &["cluster.local/ns/a*"]),
        (
            "trustDomains",
            &["cluster.local", "cluster", "cluster*", "other*"],
        ),
        ("notTrustDomains", &["cluster.local", "cluster", "*"]),
        ("namespaces", &["a", "*b"]),
        ("notNamespaces", &["a*", "ab"]),
        ("ipBlocks", &["10.0.0.0/31", "10.0.0.2/32", "10.0.0.0/99"]),
        ("notIpBlocks", &["10.0.0.1/32", "nonsense"]),
    ];
    const OPERATION: &[(&str, &[&str])] = &[
        ("ports", &["80", "81", "http"]),
        ("notPorts", &["80", "99999"]),
        ("methods", &["GET", "P*"]),
        ("notMethods", &["PUT"]),
        ("paths", &["/a", "/b*"]),
        ("notPaths", &["/a"]),
    ];
    const WHEN: &[(&str, &[&str])] = &[
        ("source.namespace", &["a", "ab"]),
        ("source.trustDomain", &["cluster.local", "other"]),
        ("destination.port", &["80", "x"]),
        ("request.headers[x]", &["one", "*"]),
    ];
    let from = fields(SOURCE).prop_map(|source| json!({ "source": source }));
    let to = fields(OPERATION).prop_map(|operation| json!({ "operation": operation }));
    let when = fields(WHEN).prop_map(|chosen| {
        let (key, values) = chosen
            .as_object()
            .and_then(|o| o.iter().next())
            .expect("one");
        json!({ "key": key, "values": values })
    });
    let list_of = |entry: BoxedStrategy<Value>| prop::collection::vec(entry, 0..3);
    (
        list_of(from.boxed()),
        list_of(to.boxed()),
        list_of(when.boxed()),
    )
        .prop_map(|(from, to, when)| {
            let mut rule = json!({});
            for (name, entries) in [("from", from), ("to", to), ("when", when)] {
                if !entries.is_empty() {
                    rule[name] = json!(entries);
                }
            }
            rule
        })
}

#[test]
fn trust_domains_are_enforced_as_written_unless_one_is_a_suffix() {
    let acceptance = |source: Value| {
        let policy = json!({
            "metadata": {"name": "p", "namespace": "ns"}, "spec": {"rules": [{"from": [{"source": source}]}]},
        });
        let policy = serde_json::from_value(policy).expect("a policy");
        translate(&policy, "istio-system").value.acceptance
    };
    let all =
        json!({"principals": ["*/sa/x"], "trustDomains": ["a", "b*"], "notTrustDomains": ["bad"]});
    assert_eq!(acceptance(all), Acceptance::Accepted);
    let suffix = acceptance(json!({"trustDomains": ["*.example"]}));
    assert!(matches!(suffix, Acceptance::Stricter(_)), "{suffix:?}");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(1500))]
    #[test]
    fn the_translation_is_never_more_permissive_than_the_original(
        rules in prop::collection::vec(any_rule(), 0..3),
        denies in any::<bool>(),
        connections in prop::collection::vec(any_request(), 1..4),
    ) {
        let action = if denies { "DENY" } else { "ALLOW" };
        let policy: kinds::AuthorizationPolicy = serde_json::from_value(json!({
            "metadata": {"name": "p", "namespace": "ns"},
            "spec": {"action": action, "rules": rules},
        })).expect("a policy");
        let Policy { authorization, acceptance, invalid, .. } = translate(&policy, "istio-system").value;
        prop_assert_eq!(invalid.is_some(), denies && rules.is_empty());
        let authorization = authorization.expect("sent");
        // Invalid values count against the client.
        let on_invalid = if denies { InvalidValue::Matches } else { InvalidValue::DoesNotMatch };
        for connection in connections {
            let at_ztunnel = authorization.rules.iter().any(|rule| translated_matches(rule, &connection));
            let as_written: Vec<bool> = connection
                .requests()
                .map(|request| rules.iter().any(|rule| original_matches(rule, &request, on_invalid)))
                .collect();
            if denies {
                prop_assert!(at_ztunnel || !as_written.contains(&true), "allows a denied request");
            } else {
                prop_assert!(!at_ztunnel || !as_written.contains(&false), "allows a request that no rule allows");
            }
            if acceptance == Acceptance::Accepted && invalid.is_none() {
                prop_assert!(as_written.iter().all(|matched| *matched == at_ztunnel), "differs, but the status does not report it");
            }
        }
    }
}
