// SPDX-License-Identifier: Apache-2.0
//! Differential test of `authorize` against an independent reference evaluator that uses three-valued logic. The two
//! must agree on the decision, the deciding rule or reason, and the dry-run results.

use proptest::prelude::*;

use super::*;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Truth {
    No,
    Unknown,
    Yes,
}

use Truth::{No, Unknown, Yes};

fn truth(value: bool) -> Truth {
    if value { Yes } else { No }
}

fn not(value: Truth) -> Truth {
    match value {
        No => Yes,
        Unknown => Unknown,
        Yes => No,
    }
}

/// Whether any of the values matches.
fn any<T>(values: &Values<T>, is_match: impl Fn(&T) -> bool) -> Truth {
    let known = values.parsed.iter().map(|value| truth(is_match(value)));
    let unknown = values.unparsable.iter().map(|_| Unknown);
    known.chain(unknown).max().unwrap_or(No)
}

fn field<T>(
    positive: &Values<T>,
    negative: &Values<T>,
    is_match: impl Fn(&T) -> bool,
) -> [Truth; 2] {
    let has_any = !(positive.parsed.is_empty() && positive.unparsable.is_empty());
    [
        if has_any {
            any(positive, &is_match)
        } else {
            Yes
        },
        not(any(negative, &is_match)),
    ]
}

fn string_matches(value: &StringMatch, text: &str) -> bool {
    match value {
        StringMatch::Exact(v) => text == &**v,
        StringMatch::Prefix(v) => text.get(..v.len()) == Some(v),
        StringMatch::Suffix(v) => {
            text.len() >= v.len() && text.get(text.len() - v.len()..) == Some(v)
        }
        StringMatch::Presence => !text.is_empty(),
    }
}

fn eval_match(m: &Match, action: Action, c: &Connection<'_>) -> Truth {
    let fields_used = [
        m.namespaces.parsed.len() + m.namespaces.unparsable.len(),
        m.not_namespaces.parsed.len() + m.not_namespaces.unparsable.len(),
        m.principals.parsed.len() + m.principals.unparsable.len(),
        m.not_principals.parsed.len() + m.not_principals.unparsable.len(),
        m.service_accounts.parsed.len() + m.service_accounts.unparsable.len(),
        m.not_service_accounts.parsed.len() + m.not_service_accounts.unparsable.len(),
        m.source_ips.parsed.len() + m.source_ips.unparsable.len(),
        m.not_source_ips.parsed.len() + m.not_source_ips.unparsable.len(),
        m.destination_ips.parsed.len() + m.destination_ips.unparsable.len(),
        m.not_destination_ips.parsed.len() + m.not_destination_ips.unparsable.len(),
        m.destination_ports.parsed.len() + m.destination_ports.unparsable.len(),
        m.not_destination_ports.parsed.len() + m.not_destination_ports.unparsable.len(),
        m.unknown.len(),
    ];
    if fields_used.iter().sum::<usize>() == 0 {
        return No;
    }
    let eval_identity = |id: Option<&SpiffeId>| -> [[Truth; 2]; 3] {
        let parts: Vec<&str> = id.map_or(vec![], |id| id.as_str().split('/').collect());
        let (namespace, account) = match parts[..] {
            [_, _, _, _, namespace, _, account] => (namespace, account),
            _ => ("", ""),
        };
        let principal = id.map(|id| id.as_str().replacen("spiffe://", "", 1));
        let in_namespace = |v: &StringMatch| string_matches(v, namespace);
        let is_principal =
            |v: &StringMatch| principal.as_ref().is_some_and(|p| string_matches(v, p));
        let is_account = |v: &ServiceAccountMatch| {
            id.is_some() && *v.namespace == *namespace && *v.service_account == *account
        };
        [
            field(&m.namespaces, &m.not_namespaces, in_namespace),
            field(&m.principals, &m.not_principals, is_principal),
            field(&m.service_accounts, &m.not_service_accounts, is_account),
        ]
    };
    let all = |id, polarity: usize| eval_identity(id).iter().map(|field| field[polarity]).min();
    let caller = c.caller.map_or(c.identity, |caller| caller.identity);
    let (mut included, mut not_excluded) = (all(caller, 0), all(caller, 1));
    if let (Some(reported), Some(waypoint)) = (c.caller, c.identity) {
        let is_named = |principals: &Values<StringMatch>,
                        accounts: &Values<ServiceAccountMatch>| {
            let spiffe = |text: &str| format!("spiffe://{text}") == waypoint.as_str();
            let is_account = |v: &ServiceAccountMatch| {
                let end = format!("/ns/{}/sa/{}", v.namespace, v.service_account);
                waypoint.as_str().ends_with(&end)
            };
            let mut principals = principals.parsed.iter();
            principals.any(|v| matches!(v, StringMatch::Exact(text) if spiffe(text)))
                || accounts.parsed.iter().any(is_account)
        };
        let matches_waypoint_in = |admitting| reported.is_allowed_by_source && action == admitting;
        if matches_waypoint_in(Action::Allow) || is_named(&m.principals, &m.service_accounts) {
            included = included.max(all(c.identity, 0));
        }
        if matches_waypoint_in(Action::Deny) || is_named(&m.not_principals, &m.not_service_accounts)
        {
            not_excluded = not_excluded.min(all(c.identity, 1));
        }
    }
    let source = |range: &ipnet::IpNet| range.contains(&c.source_ip);
    let destination = |range: &ipnet::IpNet| range.contains(&c.destination.ip());
    let port = |port: &u16| *port == c.destination.port();
    [
        field(&m.source_ips, &m.not_source_ips, source),
        field(&m.destination_ips, &m.not_destination_ips, destination),
        field(&m.destination_ports, &m.not_destination_ports, port),
    ]
    .into_iter()
    .flatten()
    .chain(included)
    .chain(not_excluded)
    .chain(m.unknown.iter().map(|_| Unknown))
    .min()
    .unwrap_or(No)
}

fn rule(rule: &Rule, action: Action, c: &Connection<'_>) -> Truth {
    let clause = |clause: &Clause| match clause
        .matches
        .iter()
        .map(|m| eval_match(m, action, c))
        .max()
    {
        Some(truth) => truth,
        None => Yes,
    };
    rule.clauses.iter().map(clause).min().unwrap_or(Yes)
}

fn has_unparsable(rule: &Rule) -> bool {
    format!("{rule:?}").contains("Unparsable(")
}

/// The indices of the policy's matching rules.
fn matching_rules(policy: &Policy, c: &Connection<'_>) -> Vec<usize> {
    let is_match = |r: &Rule| match policy.action {
        Action::Deny => rule(r, policy.action, c) != No,
        Action::Allow => !has_unparsable(r) && rule(r, policy.action, c) == Yes,
    };
    let rules = policy.rules.iter().enumerate();
    rules
        .filter(|(_, r)| is_match(r))
        .map(|(index, _)| index)
        .collect()
}

fn policy_name(policy: &Policy) -> PolicyName {
    PolicyName {
        namespace: policy.namespace.clone(),
        name: policy.name.clone(),
    }
}

/// The expected decision, including the deciding rule or the missing policy.
fn naive(policies: &[Arc<Policy>], missing: Option<&str>, c: &Connection<'_>) -> Decision {
    let with_action = |action: Action| -> Vec<&Arc<Policy>> {
        let enforced = policies
            .iter()
            .filter(|p| p.enforcement == Enforcement::Enforced);
        enforced.filter(|p| p.action == action).collect()
    };
    let first_match = |action: Action| {
        let all = with_action(action).into_iter().flat_map(|p| {
            matching_rules(p, c)
                .into_iter()
                .map(move |index| (p, index))
        });
        all.map(|(p, index)| {
            (
                p,
                RuleName {
                    policy: policy_name(p),
                    rule: index,
                },
            )
        })
        .next()
    };
    let deny = |reason| Decision::Deny { reason };
    if let Some((policy, name)) = first_match(Action::Deny) {
        return deny(match has_unparsable(&policy.rules[name.rule]) {
            true => DenyReason::UnparsableRule(name),
            false => DenyReason::Rule(name),
        });
    }
    if let Some(key) = missing {
        return deny(DenyReason::Missing { policy: key.into() });
    }
    match (
        with_action(Action::Allow).as_slice(),
        first_match(Action::Allow),
    ) {
        ([], _) => Decision::Allow { rule: None },
        (_, Some((_, name))) => Decision::Allow { rule: Some(name) },
        ([first, others @ ..], None) => deny(DenyReason::NotAllowed {
            policy: policy_name(first),
            others: others.len(),
        }),
    }
}

/// The expected dry-run results: each policy's first matching rule, and `WouldNotAllow` if nothing would allow.
fn naive_dry_run(policies: &[Arc<Policy>], c: &Connection<'_>) -> Vec<DryRun> {
    let is_dry = |p: &&Arc<Policy>| p.enforcement == Enforcement::DryRun;
    let dry: Vec<_> = policies.iter().filter(is_dry).collect();
    let mut results: Vec<_> = dry
        .iter()
        .filter_map(|p| {
            let rule = RuleName {
                policy: policy_name(p),
                rule: *matching_rules(p, c).first()?,
            };
            Some(match p.action {
                Action::Deny => DryRun::WouldDeny(rule),
                Action::Allow => DryRun::WouldAllow(rule),
            })
        })
        .collect();
    let allows = |p: &&Arc<Policy>| p.action == Action::Allow;
    let only_dry = policies.iter().filter(allows).all(|p| is_dry(&p));
    let would_allow = results.iter().any(|s| matches!(s, DryRun::WouldAllow(_)));
    if only_dry && dry.iter().any(allows) && !would_allow {
        results.push(DryRun::WouldNotAllow);
    }
    results
}

/// Converts an IPv4-mapped IPv6 address to IPv4.
fn unmap_ipv4(ip: IpAddr) -> IpAddr {
    match ip {
        IpAddr::V6(v6) => match v6.octets() {
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0xff, a, b, c, d] => [a, b, c, d].into(),
            _ => ip,
        },
        IpAddr::V4(_) => ip,
    }
}

fn values<T: fmt::Debug + Clone>(
    value: impl Strategy<Value = T>,
) -> impl Strategy<Value = Values<T>> {
    let entry = prop_oneof![
        9 => value.prop_map(Ok),
        1 => Just(Err(Unparsable("?".into()))),
    ];
    prop_oneof![
        4 => Just(Values::default()),
        1 => prop::collection::vec(entry, 0..3).prop_map(|all| all.into_iter().collect()),
    ]
}

fn string() -> impl Strategy<Value = StringMatch> {
    let text = prop::sample::select(vec![
        "a",
        "b",
        "ab",
        "cluster.local/ns/a/sa/x",
        "sa/x",
        "cl",
    ]);
    (text, 0..4).prop_map(|(text, kind)| match kind {
        0 => StringMatch::Exact(text.into()),
        1 => StringMatch::Prefix(text.into()),
        2 => StringMatch::Suffix(text.into()),
        _ => StringMatch::Presence,
    })
}

fn account() -> impl Strategy<Value = ServiceAccountMatch> {
    let part = || prop::sample::select(vec!["a", "b", "x"]);
    (part(), part()).prop_map(|(namespace, account)| ServiceAccountMatch {
        namespace: namespace.into(),
        service_account: account.into(),
    })
}

fn range() -> impl Strategy<Value = ipnet::IpNet> {
    let ranges = [
        "10.0.0.0/8",
        "10.0.0.1/32",
        "10.0.0.2/31",
        "0.0.0.0/0",
        "fd00::/8",
        "::/0",
    ];
    prop::sample::select(ranges.to_vec()).prop_map(|cidr| cidr.parse().unwrap())
}

fn arb_match() -> impl Strategy<Value = Match> {
    let port = || values(80u16..83);
    (
        (
            values(string()),
            values(string()),
            values(string()),
            values(string()),
        ),
        (values(account()), values(account())),
        (
            values(range()),
            values(range()),
            values(range()),
            values(range()),
        ),
        (port(), port(), prop::bool::weighted(0.05)),
    )
        .prop_map(
            |(strings, accounts, ranges, (ports, not_ports, extended))| Match {
                namespaces: strings.0,
                not_namespaces: strings.1,
                principals: strings.2,
                not_principals: strings.3,
                service_accounts: accounts.0,
                not_service_accounts: accounts.1,
                source_ips: ranges.0,
                not_source_ips: ranges.1,
                destination_ips: ranges.2,
                not_destination_ips: ranges.3,
                destination_ports: ports,
                not_destination_ports: not_ports,
                unknown: extended
                    .then(|| Unparsable("extension".into()))
                    .into_iter()
                    .collect(),
            },
        )
}

fn arb_policy() -> impl Strategy<Value = Arc<Policy>> {
    let clause = prop::collection::vec(arb_match(), 0..3).prop_map(|matches| Clause { matches });
    let rule = prop::collection::vec(clause, 0..3).prop_map(|clauses| Rule { clauses });
    let rules = prop::collection::vec(rule, 0..3);
    (rules, any_bool(), prop::bool::weighted(0.1)).prop_map(|(rules, allow, dry)| {
        let action = if allow { Action::Allow } else { Action::Deny };
        let policy = policy_of_rules("p", action, rules);
        if dry { dry_run(&policy) } else { policy }
    })
}

fn any_bool() -> impl Strategy<Value = bool> {
    prop::bool::ANY
}

fn arb_identity() -> impl Strategy<Value = Option<SpiffeId>> {
    let ids = [
        "cluster.local/ns/a/sa/x",
        "other/ns/b/sa/x",
        "cluster.local/ns/ab/sa/b",
    ];
    let id = prop::sample::select(ids.to_vec());
    prop::option::of(id.prop_map(|id| format!("spiffe://{id}").parse().unwrap()))
}

fn arb_address() -> impl Strategy<Value = IpAddr> {
    let addresses = [
        "10.0.0.1",
        "10.0.0.3",
        "192.168.0.1",
        "fd00::1",
        "2001:db8::1",
        "::ffff:10.0.0.1",
        "::ffff:192.168.0.1",
    ];
    prop::sample::select(addresses.to_vec()).prop_map(|ip| ip.parse().unwrap())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(4000))]

    #[test]
    fn authorize_agrees_with_the_naive_evaluator(
        policies in prop::collection::vec(arb_policy(), 0..4),
        identity in arb_identity(),
        caller in arb_identity(),
        is_allowed_by_source in any_bool(),
        source_ip in arb_address(),
        destination in arb_address(),
        port in 80u16..83,
        missing in prop::bool::weighted(0.1),
    ) {
        let policies: Vec<_> = policies
            .into_iter()
            .enumerate()
            .map(|(index, policy)| Arc::new(Policy { name: format!("p{index}").into(), ..(*policy).clone() }))
            .collect();
        let connection = Connection {
            source_ip,
            identity: identity.as_ref(),
            caller: (identity.is_some() && caller.is_some())
                .then(|| Caller { identity: caller.as_ref(), is_allowed_by_source, ..Caller::default() }),
            destination: SocketAddr::new(destination, port),
        };
        let unmapped = Connection {
            source_ip: unmap_ipv4(source_ip),
            destination: SocketAddr::new(unmap_ipv4(destination), port),
            ..connection
        };
        let mut set = set(&policies);
        let missing = missing.then_some("shop/unknown");
        set.missing.extend(missing.map(Arc::from));
        prop_assert_eq!(authorize(&set, &connection), naive(&policies, missing, &unmapped));
        prop_assert_eq!(set.dry_run(&connection), naive_dry_run(&policies, &unmapped));
    }
}
