// SPDX-License-Identifier: Apache-2.0
//! Property: applying a plan converges from any initial state of a pod's network namespace (leftovers of an older
//! version, a half-applied plan, foreign tables, rules and routes). The result equals that in an empty namespace, a
//! second apply changes nothing, and foreign objects are untouched. Uses the real kernel and one namespace per case.
//! Needs root or a user namespace.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::support::{FAMILIES, with_netlink};
use capture::Netns;
use capture::contract::{
    CONNECTION_MARK, MANGLE_TABLE, NAT_TABLE, RAW_TABLE, ROUTE_TABLE, RULE_PRIORITY,
};
use futures_util::TryStreamExt as _;
use netlink_bindings::nftables::{self as nft, Nfgenmsg};
use netlink_packet_route::AddressFamily;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteMessage, RouteScope, RouteType,
};
use netlink_packet_route::rule::{RuleAction, RuleAttribute, RuleFlags, RuleMessage};
use netlink_socket2::NetlinkSocket;
use proptest::prelude::*;
use proptest::test_runner::TestRunner;
use redirect::rules::model::{
    Action, BaseChain, Chain, ChainKind, Family, Hook, Match, Rule, Set, Table, Transport,
};
use redirect::rules::plan::{
    CaptureScope, Dns, Families, Inbound, POD_TABLES, PodOptions, PodPlan, Skipped, Syns, Udp,
    pod_plan, reduced_plan,
};
use redirect::rules::probes::ProbeOptions;
use redirect::rules::program::ProgramOutcome;
use redirect::rules::{nftables, program};
use rtnetlink::{Handle, RouteMessageBuilder};

const CASES: u32 = 48;

// The initial state of a namespace.

#[derive(Debug, Clone)]
struct InitialState {
    tables: Vec<Table>,
    anomalies: Vec<TableAnomaly>,
    leftovers: Vec<(Family, RoutingLeftover)>,
}

/// An nftables state that a plan cannot express.
#[derive(Debug, Clone, Copy)]
enum TableAnomaly {
    /// One of our tables has the dormant flag.
    Dormant(&'static str),
    /// A chain with the planned name and hook has the policy `drop`.
    DropPolicy(&'static str),
    /// A table with our name in another address family.
    OtherFamily(&'static str),
}

#[derive(Debug, Clone, Copy)]
enum RoutingLeftover {
    Rule,
    Route,
    /// Our rule, restricted to a source network.
    NarrowRule,
    InvertedRule,
    /// Our rule with a lower priority number.
    EarlierRule,
    ForeignRule,
    /// A more specific route in our routing table.
    ForeignRoute,
    /// A blackhole route in place of ours.
    BlackholeRoute,
}

fn options() -> impl Strategy<Value = PodOptions> {
    (any::<bool>(), any::<bool>(), any::<bool>(), any::<bool>()).prop_map(
        |(dual, captured, dns, vms)| PodOptions {
            udp: Udp::Untouched,
            families: if dual { Families::Dual } else { Families::V4 },
            inbound: if captured {
                Inbound::Captured
            } else {
                Inbound::Bypassed
            },
            dns: if dns { Dns::Captured } else { Dns::Untouched },
            outbound_interfaces: if vms { vec!["vm0".into()] } else { vec![] },
            probes: ProbeOptions::default(),
            skipped: Skipped::default(),
            syns: Syns::Passed,
        },
    )
}

fn any_plan() -> impl Strategy<Value = PodPlan> {
    let scope = prop::sample::select(vec![
        CaptureScope::Everything,
        CaptureScope::Inbound,
        CaptureScope::Nothing,
    ]);
    (options(), scope).prop_map(|(options, scope)| reduced_plan(&options, scope))
}

/// A mutation of a plan's tables. The numbers index tables, chains and rules, modulo their count.
#[derive(Debug, Clone, Copy)]
enum Mutation {
    DropTable(usize),
    DropRule(usize, usize),
    RepeatRule(usize, usize),
    SwapRules(usize, usize),
    OtherRule(usize, usize),
    EmptyChain(usize),
    DropLastChain(usize),
    OtherPriority(usize),
    OtherHook(usize),
    ExtraChain(usize),
    ExtraSet(usize),
}

fn any_mutation() -> impl Strategy<Value = Mutation> {
    let n = || 0..12_usize;
    prop_oneof![
        n().prop_map(Mutation::DropTable),
        (n(), n()).prop_map(|(c, r)| Mutation::DropRule(c, r)),
        (n(), n()).prop_map(|(c, r)| Mutation::RepeatRule(c, r)),
        (n(), n()).prop_map(|(c, r)| Mutation::SwapRules(c, r)),
        (n(), n()).prop_map(|(c, r)| Mutation::OtherRule(c, r)),
        n().prop_map(Mutation::EmptyChain),
        n().prop_map(Mutation::DropLastChain),
        n().prop_map(Mutation::OtherPriority),
        n().prop_map(Mutation::OtherHook),
        n().prop_map(Mutation::ExtraChain),
        n().prop_map(Mutation::ExtraSet),
    ]
}

impl Mutation {
    fn apply(self, tables: &mut Vec<Table>) {
        let count = tables.len();
        if count == 0 {
            return;
        }
        if let Self::DropTable(index) = self {
            tables.remove(index % count);
            return;
        }
        let (Self::DropRule(index, _)
        | Self::RepeatRule(index, _)
        | Self::SwapRules(index, _)
        | Self::OtherRule(index, _)
        | Self::EmptyChain(index)
        | Self::DropLastChain(index)
        | Self::OtherPriority(index)
        | Self::OtherHook(index)
        | Self::ExtraChain(index)
        | Self::ExtraSet(index)
        | Self::DropTable(index)) = self;
        let table = &mut tables[index % count];
        match self {
            Self::ExtraChain(_) => table.chains.push(Chain {
                name: "left-over",
                base: None,
                rules: vec![Rule {
                    matches: vec![Match::Transport(Transport::Udp)],
                    action: Action::Return,
                }],
            }),
            Self::ExtraSet(_) => table.sets.push(Set {
                name: "left-over",
                family: Family::V4,
            }),
            Self::DropLastChain(_) => {
                table.chains.pop();
            }
            _ => {
                let chains = table.chains.len();
                if chains == 0 {
                    return;
                }
                self.apply_to_chain(&mut table.chains[index / count % chains]);
            }
        }
    }

    fn apply_to_chain(self, chain: &mut Chain) {
        let rules = chain.rules.len();
        match self {
            Self::EmptyChain(_) => chain.rules.clear(),
            Self::OtherPriority(_) => {
                if let Some(base) = &mut chain.base {
                    base.priority -= 7;
                }
            }
            Self::OtherHook(_) => {
                chain.base = Some(BaseChain {
                    kind: ChainKind::Filter,
                    hook: Hook::Output,
                    priority: 3,
                });
            }
            Self::DropRule(_, index) if rules > 0 => {
                chain.rules.remove(index % rules);
            }
            Self::RepeatRule(_, index) if rules > 0 => {
                chain.rules.push(chain.rules[index % rules].clone())
            }
            Self::SwapRules(_, index) if rules > 0 => chain.rules.swap(0, index % rules),
            Self::OtherRule(_, index) if rules > 0 => chain.rules[index % rules].matches.push(
                Match::SourcePort(Transport::Tcp, redirect::rules::model::CmpOp::Ne, 9),
            ),
            _ => {}
        }
    }
}

fn any_initial_state() -> impl Strategy<Value = InitialState> {
    let mutations = prop::collection::vec(any_mutation(), 0..4);
    let ours =
        (prop::option::weighted(0.8, any_plan()), mutations).prop_map(|(plan, mutations)| {
            let mut tables = plan.map_or(vec![], |plan| plan.tables);
            for mutation in mutations {
                mutation.apply(&mut tables);
            }
            tables
        });
    let table = || prop::sample::select(POD_TABLES.to_vec());
    let anomaly = prop_oneof![
        table().prop_map(TableAnomaly::Dormant),
        prop::sample::select(vec![MANGLE_TABLE, NAT_TABLE]).prop_map(TableAnomaly::DropPolicy),
        table().prop_map(TableAnomaly::OtherFamily),
    ];
    let leftover = prop::sample::select(vec![
        RoutingLeftover::Rule,
        RoutingLeftover::Route,
        RoutingLeftover::NarrowRule,
        RoutingLeftover::InvertedRule,
        RoutingLeftover::EarlierRule,
        RoutingLeftover::ForeignRule,
        RoutingLeftover::ForeignRoute,
        RoutingLeftover::BlackholeRoute,
    ]);
    (
        ours,
        prop::collection::vec(anomaly, 0..2),
        prop::collection::vec((prop::sample::select(FAMILIES.to_vec()), leftover), 0..5),
    )
        .prop_map(|(tables, anomalies, leftovers)| InitialState {
            tables,
            anomalies,
            leftovers,
        })
}

/// Another program's table, with rules like ours.
fn foreign_table() -> Table {
    let mut table = pod_plan(&PodOptions {
        udp: Udp::Untouched,
        families: Families::Dual,
        inbound: Inbound::Captured,
        dns: Dns::Captured,
        outbound_interfaces: vec!["eth1".into()],
        probes: ProbeOptions::default(),
        skipped: Skipped::default(),
        syns: Syns::Passed,
    })
    .tables
    .remove(1);
    table.name = "istio-ambient-nat-of-others";
    table.sets.push(Set {
        name: "theirs",
        family: Family::V6,
    });
    table
}

/// Installs an initial state, skipping tables that the kernel rejects. Returns how many it rejected.
fn install(netns: &Netns, initial: &InitialState) -> usize {
    let tables = initial.tables.clone();
    let anomalies = initial.anomalies.clone();
    let install = move || {
        nftables::apply(&[foreign_table()], &[]).unwrap();
        let mut rejected = 0;
        for table in tables {
            rejected += usize::from(nftables::apply(&[table], &[]).is_err());
        }
        for anomaly in anomalies {
            anomaly.install();
        }
        rejected
    };
    let rejected = in_netns(netns, install);
    let leftovers = initial.leftovers.clone();
    with_netlink(netns, async move |handle| {
        for (family, leftover) in leftovers {
            leftover.install(&handle, family).await;
        }
    });
    rejected
}

fn in_netns<T: Send + 'static>(netns: &Netns, work: impl FnOnce() -> T + Send + 'static) -> T {
    netns
        .spawn_thread_in("within", work)
        .unwrap()
        .join()
        .unwrap()
        .unwrap()
}

fn family_header(family: i32) -> Nfgenmsg {
    Nfgenmsg {
        nfgen_family: u8::try_from(family).unwrap(),
        ..Nfgenmsg::default()
    }
}

impl TableAnomaly {
    fn install(self) {
        let mut batch = nft::Chained::new(1);
        let mut frame = Nfgenmsg::new();
        frame.set_res_id(u16::try_from(libc::NFNL_SUBSYS_NFTABLES).unwrap());
        batch.request().op_batch_begin_do(&frame);
        let inet = family_header(libc::NFPROTO_INET);
        match self {
            Self::Dormant(table) => {
                let mut request = batch.request().set_create().op_newtable_do(&inet);
                request
                    .encode()
                    .push_name_bytes(table.as_bytes())
                    .push_flags(1);
            }
            Self::DropPolicy(table) => {
                // The first base chain of the planned table, with the planned hook.
                let plan = pod_plan(&PodOptions {
                    udp: Udp::Untouched,
                    families: Families::V4,
                    inbound: Inbound::Captured,
                    dns: Dns::Untouched,
                    outbound_interfaces: vec![],
                    probes: ProbeOptions::default(),
                    skipped: Skipped::default(),
                    syns: Syns::Passed,
                });
                let planned = plan
                    .tables
                    .iter()
                    .find(|planned| planned.name == table)
                    .unwrap();
                let chain = planned
                    .chains
                    .iter()
                    .find(|chain| chain.base.is_some())
                    .unwrap();
                let base = chain.base.unwrap();
                let mut request = batch.request().set_create().op_newtable_do(&inet);
                request.encode().push_name_bytes(table.as_bytes());
                drop(request);
                let mut request = batch.request().set_create().op_newchain_do(&inet);
                request
                    .encode()
                    .push_table_bytes(table.as_bytes())
                    .push_name_bytes(chain.name.as_bytes())
                    .nested_hook()
                    .push_num(match base.hook {
                        Hook::Prerouting => 0,
                        Hook::Input => 1,
                        Hook::Output => 3,
                        Hook::Postrouting => 4,
                    })
                    .push_priority(base.priority)
                    .end_nested()
                    .push_policy(0)
                    .push_type_bytes(base.kind.name().as_bytes());
            }
            Self::OtherFamily(table) => {
                let ip = family_header(libc::NFPROTO_IPV4);
                let mut request = batch.request().set_create().op_newtable_do(&ip);
                request.encode().push_name_bytes(table.as_bytes());
            }
        }
        batch.request().op_batch_end_do(&frame);
        let messages = batch.finalize();
        let mut socket = NetlinkSocket::new();
        // This may fail if a conflicting object already exists.
        let _ = socket
            .request_chained(&messages)
            .map(|mut replies| replies.recv_all());
    }
}

fn address_family(family: Family) -> AddressFamily {
    match family {
        Family::V4 => AddressFamily::Inet,
        Family::V6 => AddressFamily::Inet6,
    }
}

fn marked_rule(family: Family, priority: u32) -> RuleMessage {
    let mut rule = RuleMessage::default();
    rule.header.family = address_family(family);
    rule.header.action = RuleAction::ToTable;
    rule.attributes = vec![
        RuleAttribute::Priority(priority),
        RuleAttribute::FwMark(CONNECTION_MARK.value),
        RuleAttribute::FwMask(CONNECTION_MARK.mask),
        RuleAttribute::Table(ROUTE_TABLE),
    ];
    rule
}

fn some_network(family: Family) -> (IpAddr, u8) {
    match family {
        Family::V4 => (Ipv4Addr::new(10, 9, 0, 0).into(), 16),
        Family::V6 => (Ipv6Addr::new(0xfd09, 0, 0, 0, 0, 0, 0, 0).into(), 32),
    }
}

impl RoutingLeftover {
    async fn install(self, handle: &Handle, family: Family) {
        let rule = match self {
            Self::Rule => marked_rule(family, RULE_PRIORITY),
            Self::EarlierRule => marked_rule(family, 90),
            Self::NarrowRule => {
                let (network, length) = some_network(family);
                let mut rule = marked_rule(family, RULE_PRIORITY);
                rule.header.src_len = length;
                rule.attributes.push(RuleAttribute::Source(network));
                rule
            }
            Self::InvertedRule => {
                let mut rule = marked_rule(family, RULE_PRIORITY);
                rule.header.flags = RuleFlags::Invert;
                rule
            }
            Self::ForeignRule => {
                let mut rule = marked_rule(family, 7000);
                rule.attributes = vec![
                    RuleAttribute::Priority(7000),
                    RuleAttribute::FwMark(7),
                    RuleAttribute::Table(200),
                ];
                rule
            }
            Self::Route | Self::ForeignRoute | Self::BlackholeRoute => {
                let mut route = route(family);
                match self {
                    Self::Route => {
                        route.header.kind = RouteType::Local;
                        route.header.scope = RouteScope::Host;
                    }
                    Self::BlackholeRoute => route.header.kind = RouteType::BlackHole,
                    _ => {
                        let (network, length) = some_network(family);
                        route.header.kind = RouteType::Unicast;
                        route.header.scope = RouteScope::Link;
                        route.header.destination_prefix_length = length;
                        let network = match network {
                            IpAddr::V4(v4) => RouteAddress::Inet(v4),
                            IpAddr::V6(v6) => RouteAddress::Inet6(v6),
                        };
                        route.attributes.push(RouteAttribute::Destination(network));
                    }
                }
                if !matches!(self, Self::BlackholeRoute) {
                    route.attributes.push(RouteAttribute::Oif(1));
                }
                // The route may exist already.
                let _ = handle.route().add(route).execute().await;
                return;
            }
        };
        let request = handle.rule().add(rule);
        let _ = request.execute().await;
    }
}

fn route(family: Family) -> RouteMessage {
    let mut route = match family {
        Family::V4 => RouteMessageBuilder::<Ipv4Addr>::new_static().build(),
        Family::V6 => RouteMessageBuilder::<Ipv6Addr>::new_static().build(),
    };
    route.header.table = 0;
    route
        .attributes
        .retain(|attribute| !matches!(attribute, RouteAttribute::Table(_)));
    route.attributes.push(RouteAttribute::Table(ROUTE_TABLE));
    route
}

// The resulting state, read without the code under test.

/// An nftables dump. For our tables it has what affects packets; for others every attribute, so that the handles reveal
/// a re-creation.
#[derive(Debug, Clone, PartialEq, Eq)]
struct NftDump {
    ours: BTreeMap<String, String>,
    others: BTreeSet<String>,
}

fn dump_nft(netns: &Netns) -> NftDump {
    in_netns(netns, || {
        let mut held = NftDump {
            ours: BTreeMap::new(),
            others: BTreeSet::new(),
        };
        let mut socket = NetlinkSocket::new();
        let inet = u8::try_from(libc::NFPROTO_INET).unwrap();
        let any = Nfgenmsg::default();
        macro_rules! read {
            ($operation:ident, $table:ident, |$attributes:ident| $facts:expr) => {
                let request = nft::Request::new().$operation(&any);
                let mut replies = socket.request(&request).unwrap();
                while let Some(reply) = replies.recv() {
                    let (header, $attributes) = reply.unwrap();
                    let table = $attributes.$table().unwrap().to_string_lossy().into_owned();
                    if header.nfgen_family == inet && POD_TABLES.contains(&table.as_str()) {
                        let details: (String, String) = $facts;
                        let key = format!("{table} {}", details.0);
                        let known = held.ours.entry(key).or_default();
                        known.push_str(&details.1);
                        known.push('\n');
                    } else {
                        held.others
                            .insert(format!("{} {:?}", header.nfgen_family, $attributes));
                    }
                }
            };
        }
        read!(op_gettable_dump, get_name, |table| {
            (
                String::new(),
                format!("flags {:?}", table.get_flags().unwrap_or_default()),
            )
        });
        read!(op_getchain_dump, get_table, |chain| {
            let hook = chain
                .get_hook()
                .ok()
                .map(|hook| (hook.get_num().unwrap(), hook.get_priority().unwrap()));
            let kind = chain.get_type().ok().map(|kind| kind.to_owned());
            let details = format!("{hook:?} {kind:?} policy {:?}", chain.get_policy().ok());
            (format!("chain {:?}", chain.get_name().unwrap()), details)
        });
        read!(op_getset_dump, get_table, |set| {
            let details = format!(
                "{:?} {:?}",
                set.get_key_len(),
                set.get_flags().unwrap_or_default()
            );
            (format!("set {:?}", set.get_name().unwrap()), details)
        });
        read!(op_getrule_dump, get_table, |rule| {
            let expressions = rule.get_expressions().map(|list| list.get_buf().to_vec());
            (
                format!("rules of {:?}", rule.get_chain().unwrap()),
                format!("{:?}", expressions.unwrap()),
            )
        });
        held
    })
}

/// Rules and routes of a family as text.
fn dump_routing(netns: &Netns, family: Family) -> BTreeSet<String> {
    let (sender, receiver) = std::sync::mpsc::channel();
    with_netlink(netns, async move |handle| {
        let mut rules = handle
            .rule()
            .dump()
            .match_family(address_family(family))
            .execute();
        while let Some(mut rule) = rules.try_next().await.unwrap() {
            rule.attributes
                .sort_by_key(|attribute| format!("{attribute:?}"));
            sender.send(format!("rule {rule:?}")).unwrap();
        }
        let mut routes = handle
            .route()
            .dump()
            .match_family(address_family(family))
            .execute();
        while let Some(route) = routes.try_next().await.unwrap() {
            let ours = route
                .attributes
                .contains(&RouteAttribute::Table(ROUTE_TABLE));
            if ours {
                sender.send(format!("route {route:?}")).unwrap();
            }
        }
    });
    receiver.into_iter().collect()
}

/// Whether the kernel routes marked packets locally, whatever their destination.
fn routes_marked_locally(netns: &Netns, family: Family) -> bool {
    let (sender, receiver) = std::sync::mpsc::channel();
    with_netlink(netns, async move |handle| {
        let mut query = RouteMessage::default();
        query.header.address_family = address_family(family);
        let (to, length) = match family {
            Family::V4 => (RouteAddress::Inet(Ipv4Addr::new(192, 0, 2, 1)), 32),
            Family::V6 => (
                RouteAddress::Inet6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1)),
                128,
            ),
        };
        query.header.destination_prefix_length = length;
        query.attributes = vec![
            RouteAttribute::Destination(to),
            RouteAttribute::Mark(CONNECTION_MARK.value),
        ];
        let found = handle
            .route()
            .lookup(query)
            .unwrap()
            .execute()
            .try_next()
            .await;
        let local = matches!(found, Ok(Some(route)) if route.header.kind == RouteType::Local);
        sender.send(local).unwrap();
    });
    receiver.recv().unwrap()
}

fn new_netns() -> Netns {
    let netns =
        Netns::create().expect("creating a network namespace needs root, or `unshare -Urnm`");
    netns.loopback_up().unwrap();
    netns
}

fn check_convergence(initial: &InitialState, plan: &PodPlan) -> Result<(), TestCaseError> {
    let expected = {
        let netns = new_netns();
        program::apply(&netns, plan).unwrap();
        dump_nft(&netns).ours
    };
    let netns = new_netns();
    install(&netns, initial);
    let before = dump_nft(&netns);
    let routing_before = FAMILIES.map(|family| dump_routing(&netns, family));

    let first = program::apply(&netns, plan);
    prop_assert!(first.is_ok(), "{first:?}");
    let after = dump_nft(&netns);
    prop_assert_eq!(&after.ours, &expected, "the tables differ from the plan");
    prop_assert_eq!(
        &after.others,
        &before.others,
        "foreign tables were modified"
    );
    let routing_after = FAMILIES.map(|family| dump_routing(&netns, family));
    for (index, family) in FAMILIES.into_iter().enumerate() {
        let lost: Vec<_> = routing_before[index]
            .difference(&routing_after[index])
            .collect();
        let replaced = |line: &&&String| line.contains("BlackHole");
        prop_assert!(
            lost.iter().all(|line| replaced(&line)),
            "foreign routing was modified: {:?}",
            lost
        );
        if plan.routing.iter().any(|routing| routing.family == family) {
            prop_assert!(
                routes_marked_locally(&netns, family),
                "{:?}: {:#?}",
                family,
                routing_after[index]
            );
        }
    }

    prop_assert_eq!(
        program::apply(&netns, plan).unwrap(),
        ProgramOutcome::Unchanged
    );
    prop_assert_eq!(
        &dump_nft(&netns),
        &after,
        "the second apply changed something"
    );
    prop_assert_eq!(
        &FAMILIES.map(|family| dump_routing(&netns, family)),
        &routing_after
    );
    prop_assert_eq!(program::inspect(&netns, plan).unwrap(), vec![]);

    program::remove(&netns).unwrap();
    let removed = dump_nft(&netns);
    prop_assert!(removed.ours.is_empty(), "{:?}", removed.ours);
    prop_assert_eq!(&removed.others, &before.others);
    program::remove(&netns).unwrap();
    Ok(())
}

#[test]
fn a_plan_converges_from_any_state_and_leaves_foreign_objects_untouched() {
    let mut runner = TestRunner::new(ProptestConfig {
        cases: CASES,
        // Each shrink step creates new namespaces, so limit the steps.
        max_shrink_iters: 200,
        failure_persistence: None,
        ..ProptestConfig::default()
    });
    let outcome = runner.run(&(any_initial_state(), any_plan()), |(initial, plan)| {
        check_convergence(&initial, &plan)
    });
    if let Err(failure) = outcome {
        panic!("{failure}");
    }
}

/// The most likely initial states, listed explicitly.
#[test]
fn a_plan_converges_from_each_known_kind_of_leftover() {
    let plan = pod_plan(&PodOptions {
        udp: Udp::Untouched,
        families: Families::Dual,
        inbound: Inbound::Captured,
        dns: Dns::Captured,
        outbound_interfaces: vec![],
        probes: ProbeOptions::default(),
        skipped: Skipped::default(),
        syns: Syns::Passed,
    });
    let clean = InitialState {
        tables: vec![],
        anomalies: vec![],
        leftovers: vec![],
    };
    let mut states = vec![clean.clone()];
    for table in POD_TABLES {
        for anomaly in [
            TableAnomaly::Dormant(table),
            TableAnomaly::OtherFamily(table),
        ] {
            states.push(InitialState {
                tables: plan.tables.clone(),
                anomalies: vec![anomaly],
                leftovers: vec![],
            });
            states.push(InitialState {
                anomalies: vec![anomaly],
                ..clean.clone()
            });
        }
    }
    for table in [MANGLE_TABLE, NAT_TABLE] {
        states.push(InitialState {
            anomalies: vec![TableAnomaly::DropPolicy(table)],
            ..clean.clone()
        });
    }
    for leftover in [
        RoutingLeftover::Rule,
        RoutingLeftover::Route,
        RoutingLeftover::NarrowRule,
        RoutingLeftover::InvertedRule,
        RoutingLeftover::EarlierRule,
        RoutingLeftover::ForeignRule,
        RoutingLeftover::ForeignRoute,
        RoutingLeftover::BlackholeRoute,
    ] {
        let leftovers = FAMILIES.map(|family| (family, leftover)).to_vec();
        states.push(InitialState {
            leftovers,
            ..clean.clone()
        });
    }
    // Half-applied plans: missing tables and missing rules.
    for (index, table) in plan.tables.iter().enumerate() {
        states.push(InitialState {
            tables: plan.tables[..index].to_vec(),
            ..clean.clone()
        });
        let mut half = table.clone();
        half.chains.iter_mut().for_each(|chain| {
            chain.rules.pop();
        });
        states.push(InitialState {
            tables: vec![half],
            ..clean.clone()
        });
    }
    assert!(plan.tables.iter().any(|table| table.name == RAW_TABLE));
    for initial in states {
        if let Err(failure) = check_convergence(&initial, &plan) {
            panic!("from {initial:#?}: {failure}");
        }
    }
}
