// SPDX-License-Identifier: Apache-2.0

mod naive;

use super::*;
use crate::policy::{PolicyScope, ServiceAccountMatch, StringMatch, Unparsable};

fn policy(name: &str, action: Action, matches: &[Match]) -> Arc<Policy> {
    let clause = Clause {
        matches: matches.to_vec(),
    };
    policy_of_rules(
        name,
        action,
        vec![Rule {
            clauses: vec![clause],
        }],
    )
}

fn policy_of_rules(name: &str, action: Action, rules: Vec<Rule>) -> Arc<Policy> {
    Arc::new(Policy {
        name: name.into(),
        namespace: "shop".into(),
        scope: PolicyScope::Namespace,
        action,
        rules,
        enforcement: Enforcement::Enforced,
        sources: Sources::default(),
        at_waypoints: None,
        request_rules: None,
        guard: None,
        whole: None,
    })
}

fn dry_run(policy: &Arc<Policy>) -> Arc<Policy> {
    let mut policy = (**policy).clone();
    policy.enforcement = Enforcement::DryRun;
    Arc::new(policy)
}

fn set(policies: &[Arc<Policy>]) -> PolicySet {
    let mut set = PolicySet::default();
    for policy in policies {
        set.add(policy);
    }
    set
}

fn match_all() -> Rule {
    Rule::default()
}

fn unparsable<T>() -> Values<T> {
    Values {
        parsed: Vec::new(),
        unparsable: vec![Unparsable("unknown match type".into())],
    }
}

fn exact(text: &str) -> StringMatch {
    StringMatch::Exact(text.into())
}

const WEB: &str = "spiffe://cluster.local/ns/front/sa/web";

/// Authorizes a connection from 10.0.0.7 to 10.1.0.9:8080 with the given peer identity.
fn decide(policies: &PolicySet, identity: Option<&str>) -> Decision {
    let identity = identity.map(|id| id.parse().unwrap());
    authorize(policies, &connection(identity.as_ref()))
}

fn connection(identity: Option<&SpiffeId>) -> Connection<'_> {
    Connection {
        source_ip: "10.0.0.7".parse().unwrap(),
        identity,
        caller: None,
        destination: "10.1.0.9:8080".parse().unwrap(),
    }
}

/// Checks whether an ALLOW match admits an mTLS connection and a plaintext one.
#[track_caller]
fn check(m: Match, with_identity: bool, without_identity: bool) {
    let set = set(&[policy("p", Action::Allow, &[m])]);
    assert_eq!(
        decide(&set, Some(WEB)).is_allowed(),
        with_identity,
        "with an identity"
    );
    assert_eq!(
        decide(&set, None).is_allowed(),
        without_identity,
        "without an identity"
    );
}

#[test]
fn each_field_matches_its_connection_attribute() {
    let account = |namespace: &str, service_account: &str| {
        Values::from(vec![ServiceAccountMatch {
            namespace: namespace.into(),
            service_account: service_account.into(),
        }])
    };
    let range = |cidr: &str| Values::from(vec![cidr.parse().unwrap()]);
    let principal = || Values::from(vec![exact("cluster.local/ns/front/sa/web")]);

    let m = Match::default;
    check(
        Match {
            namespaces: vec![exact("front")].into(),
            ..m()
        },
        true,
        false,
    );
    check(
        Match {
            namespaces: vec![exact("back")].into(),
            ..m()
        },
        false,
        false,
    );
    check(
        Match {
            not_namespaces: vec![exact("front")].into(),
            ..m()
        },
        false,
        true,
    );
    check(
        Match {
            principals: principal(),
            ..m()
        },
        true,
        false,
    );
    check(
        Match {
            principals: vec![exact(WEB)].into(),
            ..m()
        },
        false,
        false,
    );
    check(
        Match {
            not_principals: principal(),
            ..m()
        },
        false,
        true,
    );
    check(
        Match {
            not_principals: vec![StringMatch::Presence].into(),
            ..m()
        },
        false,
        true,
    );
    check(
        Match {
            service_accounts: account("front", "web"),
            ..m()
        },
        true,
        false,
    );
    check(
        Match {
            service_accounts: account("back", "web"),
            ..m()
        },
        false,
        false,
    );
    check(
        Match {
            not_service_accounts: account("front", "web"),
            ..m()
        },
        false,
        true,
    );
    check(
        Match {
            source_ips: range("10.0.0.0/24"),
            ..m()
        },
        true,
        true,
    );
    check(
        Match {
            source_ips: range("fd00::/8"),
            ..m()
        },
        false,
        false,
    );
    check(
        Match {
            not_source_ips: range("10.0.0.7/32"),
            ..m()
        },
        false,
        false,
    );
    check(
        Match {
            destination_ips: range("10.1.0.0/16"),
            ..m()
        },
        true,
        true,
    );
    check(
        Match {
            not_destination_ips: range("10.2.0.0/16"),
            ..m()
        },
        true,
        true,
    );
    check(
        Match {
            destination_ports: vec![80, 8080].into(),
            ..m()
        },
        true,
        true,
    );
    check(
        Match {
            not_destination_ports: vec![8080].into(),
            ..m()
        },
        false,
        false,
    );
}

#[test]
fn strings_match_by_prefix_suffix_and_presence() {
    let namespaces = |value: StringMatch| Match {
        namespaces: vec![value].into(),
        ..Match::default()
    };
    check(namespaces(StringMatch::Prefix("fr".into())), true, false);
    check(namespaces(StringMatch::Suffix("nt".into())), true, false);
    check(namespaces(StringMatch::Prefix("nt".into())), false, false);
    check(namespaces(StringMatch::Presence), true, false);
}

#[test]
fn all_fields_of_a_match_must_pass() {
    let both = |port: u16| Match {
        namespaces: vec![exact("front")].into(),
        destination_ports: vec![port].into(),
        ..Match::default()
    };
    check(both(8080), true, false);
    check(both(81), false, false);
}

#[test]
fn a_match_without_fields_matches_nothing() {
    check(Match::default(), false, false);
}

#[test]
fn empty_policy_never_matches_but_empty_rule_and_clause_do() {
    let rules = |rules| decide(&set(&[policy_of_rules("p", Action::Allow, rules)]), None);
    assert!(
        !rules(vec![]).is_allowed(),
        "a policy without rules never matches"
    );
    assert!(
        rules(vec![match_all()]).is_allowed(),
        "a rule without clauses matches"
    );
    let empty_clause = Rule {
        clauses: vec![Clause::default()],
    };
    assert!(
        rules(vec![empty_clause]).is_allowed(),
        "a clause without matches matches"
    );
}

#[test]
fn clauses_are_anded_and_matches_are_ored() {
    let port = |port: u16| Match {
        destination_ports: vec![port].into(),
        ..Match::default()
    };
    let clause = |ports: &[u16]| Clause {
        matches: ports.iter().map(|p| port(*p)).collect(),
    };
    let rule = |clauses: &[Clause]| {
        let rule = Rule {
            clauses: clauses.to_vec(),
        };
        decide(
            &set(&[policy_of_rules("p", Action::Allow, vec![rule])]),
            None,
        )
        .is_allowed()
    };
    assert!(rule(&[clause(&[80, 8080])]));
    assert!(rule(&[clause(&[80, 8080]), clause(&[8080])]));
    assert!(!rule(&[clause(&[80, 8080]), clause(&[80])]));
}

#[test]
fn without_policies_everything_is_allowed() {
    assert_eq!(
        decide(&PolicySet::default(), None),
        Decision::Allow { rule: None }
    );
}

#[test]
fn deny_overrides_allow_and_reports_its_rule() {
    let never = Rule {
        clauses: vec![Clause {
            matches: vec![Match::default()],
        }],
    };
    let deny = policy_of_rules("no", Action::Deny, vec![never, match_all()]);
    let allow = policy_of_rules("yes", Action::Allow, vec![match_all()]);
    let Decision::Deny { reason } = decide(&set(&[allow, deny]), Some(WEB)) else {
        panic!("it must be denied");
    };
    assert_eq!(reason.to_string(), "denied by policy shop/no rule[1]");
}

#[test]
fn allow_decision_reports_the_matching_rule() {
    let allow = policy_of_rules("yes", Action::Allow, vec![match_all()]);
    let Decision::Allow { rule: Some(rule) } = decide(&set(&[allow]), None) else {
        panic!("it must be allowed by a rule");
    };
    assert_eq!(rule.to_string(), "shop/yes rule[0]");
}

#[test]
fn unmatched_connection_is_denied_with_the_allow_policy_name() {
    let no_rules = policy_of_rules("a", Action::Allow, vec![]);
    let no_rules_too = policy_of_rules("b", Action::Allow, vec![]);
    let reason = |policies: &[Arc<Policy>]| match decide(&set(policies), None) {
        Decision::Deny { reason } => reason.to_string(),
        Decision::Allow { .. } => panic!("it must be denied"),
    };
    assert_eq!(
        reason(std::slice::from_ref(&no_rules)),
        "not matched by the ALLOW policy shop/a"
    );
    assert_eq!(
        reason(&[no_rules, no_rules_too]),
        "not matched by the ALLOW policy shop/a nor 1 others"
    );
}

#[test]
fn missing_policy_denies_and_is_reported() {
    let mut set = set(&[policy_of_rules("yes", Action::Allow, vec![match_all()])]);
    set.missing.push("shop/late".into());
    let policy = "shop/late".into();
    let reason = DenyReason::Missing { policy };
    assert_eq!(decide(&set, Some(WEB)), Decision::Deny { reason });
}

#[test]
fn strict_mode_denies_plaintext_and_allows_mtls() {
    let plaintext = Match {
        not_principals: vec![StringMatch::Presence].into(),
        ..Match::default()
    };
    let set = set(&[policy("strict", Action::Deny, &[plaintext])]);
    assert!(decide(&set, Some(WEB)).is_allowed());
    assert!(!decide(&set, None).is_allowed());
}

/// Checks a match against the waypoint `gate/wp`, without a caller and on behalf of `front/web`.
#[track_caller]
fn check_caller(m: Match, without_caller: bool, with_caller: bool) {
    let policy = policy("p", Action::Allow, &[m]);
    let peer_only = set(&[Arc::new(Policy {
        sources: Sources::Peer,
        ..(*policy).clone()
    })]);
    let set = set(&[policy]);
    let waypoint = "spiffe://cluster.local/ns/gate/sa/wp".parse().unwrap();
    let web: SpiffeId = WEB.parse().unwrap();
    let connection = connection(Some(&waypoint));
    assert_eq!(authorize(&set, &connection).is_allowed(), without_caller);
    let proxied = Connection {
        caller: Some(Caller {
            identity: Some(&web),
            ..Caller::default()
        }),
        ..connection
    };
    assert_eq!(authorize(&set, &proxied).is_allowed(), with_caller);
    assert_eq!(authorize(&peer_only, &proxied).is_allowed(), without_caller);
}

#[test]
fn a_deny_rule_matches_the_pod_that_has_a_plaintext_clients_address() {
    let owner = WEB.parse().unwrap();
    let plaintext = Connection {
        caller: Some(Caller {
            address_owner: Some(&owner),
            ..Caller::default()
        }),
        ..connection(None)
    };
    let namespaces = || Values::from(vec![exact("front")]);
    let listing = Match {
        namespaces: namespaces(),
        ..Match::default()
    };
    let excluding = Match {
        not_namespaces: namespaces(),
        ..Match::default()
    };
    // The address proves nothing, so none of the four admits it.
    for action in [Action::Allow, Action::Deny] {
        for m in [&listing, &excluding] {
            let set = set(&[policy("p", action, std::slice::from_ref(m))]);
            assert!(
                !authorize(&set, &plaintext).is_allowed(),
                "{action:?} {m:?}"
            );
        }
    }
}

#[test]
fn rules_match_the_original_client_or_name_the_waypoint() {
    let principals = |text: &str| Values::from(vec![exact(text)]);
    let namespaces = |text: &str| Values::from(vec![exact(text)]);
    let m = Match::default;
    let web = "cluster.local/ns/front/sa/web";
    let wp = "cluster.local/ns/gate/sa/wp";
    check_caller(
        Match {
            principals: principals(web),
            ..m()
        },
        false,
        true,
    );
    check_caller(
        Match {
            principals: principals(wp),
            ..m()
        },
        true,
        true,
    );
    check_caller(
        Match {
            namespaces: namespaces("front"),
            ..m()
        },
        false,
        true,
    );
    let account = ServiceAccountMatch {
        namespace: "front".into(),
        service_account: "web".into(),
    };
    let accounts = || Values::from(vec![account.clone()]);
    check_caller(
        Match {
            service_accounts: accounts(),
            ..m()
        },
        false,
        true,
    );
    // The waypoint's namespace opens nothing.
    check_caller(
        Match {
            namespaces: namespaces("gate"),
            ..m()
        },
        true,
        false,
    );
    // An excluded client is also excluded behind a waypoint.
    check_caller(
        Match {
            not_principals: principals(web),
            ..m()
        },
        true,
        false,
    );
    check_caller(
        Match {
            not_namespaces: namespaces("front"),
            ..m()
        },
        true,
        false,
    );
    check_caller(
        Match {
            not_service_accounts: accounts(),
            ..m()
        },
        true,
        false,
    );
    check_caller(
        Match {
            not_principals: principals(wp),
            ..m()
        },
        false,
        false,
    );
    // All positive conditions of a match must hold for the same identity.
    let mixed = Match {
        principals: principals(wp),
        namespaces: namespaces("front"),
        ..m()
    };
    check_caller(mixed, false, false);
}

#[test]
fn ipv4_mapped_addresses_match_ipv4_cidrs() {
    let m = Match {
        source_ips: vec!["10.0.0.0/8".parse().unwrap()].into(),
        destination_ips: vec!["10.1.0.9/32".parse().unwrap()].into(),
        ..Match::default()
    };
    let set = set(&[policy("p", Action::Deny, &[m])]);
    let connection = Connection {
        source_ip: "::ffff:10.0.0.7".parse().unwrap(),
        identity: None,
        caller: None,
        destination: "[::ffff:10.1.0.9]:8080".parse().unwrap(),
    };
    assert!(!authorize(&set, &connection).is_allowed());
}

/// Checks that a match with an unparsable value never allows, and whether it denies.
#[track_caller]
fn check_unparsable(m: &Match, denies: bool) {
    let allow = set(&[policy("p", Action::Allow, std::slice::from_ref(m))]);
    assert!(
        !decide(&allow, Some(WEB)).is_allowed(),
        "as ALLOW it must match nothing"
    );
    let deny = set(&[policy("p", Action::Deny, std::slice::from_ref(m))]);
    assert_eq!(!decide(&deny, Some(WEB)).is_allowed(), denies, "as DENY");
}

#[test]
fn unparsable_value_fails_closed_in_allow_and_deny() {
    let m = Match::default;
    let front = || Values::from(vec![exact("front")]);
    let back = || Values::from(vec![exact("back")]);
    check_unparsable(
        &Match {
            source_ips: unparsable(),
            ..m()
        },
        true,
    );
    check_unparsable(
        &Match {
            not_source_ips: unparsable(),
            ..m()
        },
        true,
    );
    check_unparsable(
        &Match {
            destination_ports: unparsable(),
            ..m()
        },
        true,
    );
    check_unparsable(
        &Match {
            principals: unparsable(),
            namespaces: front(),
            ..m()
        },
        true,
    );
    check_unparsable(
        &Match {
            principals: unparsable(),
            namespaces: back(),
            ..m()
        },
        false,
    );
    let unknown = vec![Unparsable("extension".into())];
    check_unparsable(
        &Match {
            unknown: unknown.clone(),
            ..m()
        },
        true,
    );
    check_unparsable(
        &Match {
            unknown,
            namespaces: back(),
            ..m()
        },
        false,
    );
    let mut partly_parsed = front();
    partly_parsed.unparsable.push(Unparsable("?".into()));
    check_unparsable(
        &Match {
            not_namespaces: partly_parsed.clone(),
            ..m()
        },
        false,
    );
    check_unparsable(
        &Match {
            namespaces: partly_parsed,
            ..m()
        },
        true,
    );
}

#[test]
fn unparsable_value_disables_only_its_own_allow_rule() {
    let unparsable = Match {
        source_ips: unparsable(),
        ..Match::default()
    };
    let broken = Rule {
        clauses: vec![Clause {
            matches: vec![unparsable],
        }],
    };
    let set = set(&[policy_of_rules(
        "p",
        Action::Allow,
        vec![broken, match_all()],
    )]);
    let Decision::Allow { rule: Some(rule) } = decide(&set, None) else {
        panic!("the second rule allows it");
    };
    assert_eq!(rule.rule, 1);
}

#[test]
fn denial_by_unparsable_value_has_its_own_reason() {
    let m = Match {
        source_ips: unparsable(),
        ..Match::default()
    };
    let set = set(&[policy("p", Action::Deny, &[m])]);
    let Decision::Deny { reason } = decide(&set, None) else {
        panic!("it must be denied");
    };
    assert!(matches!(reason, DenyReason::UnparsableRule(_)), "{reason}");
}

#[test]
fn dry_run_policies_are_reported_but_not_enforced() {
    let deny = dry_run(&policy_of_rules("no", Action::Deny, vec![match_all()]));
    let allow = dry_run(&policy_of_rules("yes", Action::Allow, vec![match_all()]));
    let no_rules = dry_run(&policy_of_rules("none", Action::Allow, vec![]));
    let enforced = policy_of_rules("real", Action::Allow, vec![match_all()]);
    let evaluate = |policies: &[Arc<Policy>]| {
        let set = set(policies);
        assert!(decide(&set, None).is_allowed());
        let results = set.dry_run(&connection(None));
        results.iter().map(ToString::to_string).collect::<Vec<_>>()
    };
    assert_eq!(
        evaluate(&[deny]),
        ["dry run: policy shop/no rule[0] would deny it"]
    );
    assert_eq!(
        evaluate(&[allow, no_rules.clone()]),
        ["dry run: policy shop/yes rule[0] would allow it"]
    );
    assert_eq!(
        evaluate(std::slice::from_ref(&no_rules)),
        ["dry run: no ALLOW policy would match it"]
    );
    assert!(evaluate(&[no_rules, enforced]).is_empty());
}

#[test]
fn with_enforced_replaces_the_policy_of_the_same_name() {
    let all = Match {
        principals: vec![StringMatch::Presence].into(),
        ..Match::default()
    };
    let other_client = Match {
        principals: vec![exact("cluster.local/ns/front/sa/other")].into(),
        ..Match::default()
    };
    let deny = policy("p", Action::Deny, std::slice::from_ref(&all));
    let allow = policy("p", Action::Allow, &[other_client]);
    let web = WEB.parse().unwrap();
    let is_allowed = |set: &PolicySet| authorize(set, &connection(Some(&web))).is_allowed();
    let empty = PolicySet::default();
    assert!(!is_allowed(&empty.with_enforced(&deny)));
    assert!(!is_allowed(&empty.with_enforced(&dry_run(&deny))));
    assert!(!is_allowed(&empty.with_enforced(&allow)));
    assert!(is_allowed(&empty), "the original set is unchanged");
    let denying = set(&[deny]);
    assert!(!is_allowed(&denying));
    assert!(is_allowed(&denying.with_enforced(&policy(
        "p",
        Action::Allow,
        &[all]
    ))));
    assert!(!is_allowed(&denying.with_enforced(&policy(
        "q",
        Action::Allow,
        &[]
    ))));
}

#[test]
fn denial_mentions_a_missing_client_identity() {
    let reason = DenyReason::NotAllowed {
        policy: PolicyName {
            namespace: "shop".into(),
            name: "a".into(),
        },
        others: 0,
    };
    assert!(
        reason
            .for_client(None)
            .ends_with("shop/a; the client connected in plaintext and has no identity")
    );
    let identity = "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap();
    assert_eq!(reason.for_client(Some(&identity)), reason.to_string());
}
