// SPDX-License-Identifier: Apache-2.0
//! Translates Linkerd's inbound policy into a DENY policy for ztunnel, which carries the rules for waypoints.
//!
//! A DENY policy cannot widen an Istio policy, and no ALLOW policy can widen it. Its one rule is the negation of "some
//! authorization admits the client":
//!
//! ```text
//!  the port is covered  AND  for each authorization, identity and network: (another identity OR another network)
//! ```

use std::fmt::Write as _;

use ipnet::IpNet;
use kinds::linkerd::PortSet;
use linkerd_policy::{
    Authentication, Authorization, IdentityMatch, Inbound, Network, Route, Rules, Settings, Source,
    complement,
};
use prost::Message as _;
use proto::security::string_match::MatchType;
use proto::{LINKERD_POLICY_PREFIX, inbound, security as wire};
use xxhash_rust::xxh64::xxh64;

use crate::input::gateway_api::routes::matching;
use crate::input::linkerd::rate_limit;
use crate::input::linkerd::server_route::waypoint_filters;
use crate::input::route::RouteErrors;
use crate::mesh::{Mesh, octets};
use crate::object::NamespacedName;

/// A longer list of ports appears in a name as its hash.
const MAX_PORTS_IN_NAME: usize = 64;

/// What distinguishes the policies of one namespace. Pods with equal values share a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PortPolicy {
    pub source: Source,
    pub ports: PortSet,
    /// The waypoints that the ports admit, sorted.
    pub waypoints: Vec<NamespacedName>,
    /// Whether the Server has routes, so that only the waypoints are admitted.
    pub has_routes: bool,
}

impl PortPolicy {
    /// As in `linkerd:server:web:8080:via:shop.waypoint`. Denials show it.
    pub(crate) fn name(&self) -> String {
        let ranges = self
            .ports
            .ranges()
            .iter()
            .map(|range| match (range.start(), range.end()) {
                (first, last) if first == last => first.to_string(),
                (first, last) => format!("{first}-{last}"),
            });
        let mut ports = ranges.collect::<Vec<_>>().join(",");
        if ports.len() > MAX_PORTS_IN_NAME {
            ports = format!("{:016x}", xxh64(ports.as_bytes(), 0));
        }
        let mut name = match &self.source {
            Source::Server(server) => format!("{LINKERD_POLICY_PREFIX}server:{server}:{ports}"),
            Source::Default(policy) => format!("{LINKERD_POLICY_PREFIX}default:{policy}:{ports}"),
        };
        if self.has_routes {
            name.push_str(":routes-need-waypoint");
        }
        for waypoint in &self.waypoints {
            let _ = write!(name, ":via:{}.{}", waypoint.namespace, waypoint.name);
        }
        name
    }
}

/// Translates the policies of one mesh.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Translator<'a> {
    pub mesh: &'a Mesh,
    pub settings: &'a Settings,
}

/// A set of clients, as the conditions that a client outside it meets at least one of. Empty for all clients.
type Others = Vec<wire::Match>;

impl Translator<'_> {
    /// The policy for ztunnel. `waypoints` admit the identities of the policy's waypoints.
    pub(crate) fn authorization(
        self,
        name: &NamespacedName,
        ports: &PortSet,
        inbound: &Inbound,
        waypoints: &[Authorization],
    ) -> wire::Authorization {
        // A connection can carry any request, so with routes no caller may open one.
        let direct = match inbound.has_route_rules() {
            true => &[][..],
            false => &inbound.authorizations,
        };
        let mut at_waypoints = inbound::InboundPolicy {
            callers: Some(self.deny_others(name, ports, direct.iter())),
            ..inbound::InboundPolicy::default()
        };
        if inbound.has_route_rules() || inbound.rate_limit.is_some() {
            at_waypoints.ports = numbers(ports);
        }
        if let Some(limit) = inbound
            .rate_limit
            .as_ref()
            .filter(|_| rate_limit::applies(inbound.protocol))
        {
            at_waypoints.rate_limits =
                rate_limit::to_proto(limit, &name.namespace, &self.mesh.trust_domain);
        }
        if inbound.has_route_rules() {
            at_waypoints.admits_plaintext = inbound.admits_plaintext() && !waypoints.is_empty();
            self.add_routes(name, ports, inbound, &mut at_waypoints);
        }
        wire::Authorization {
            at_waypoints: at_waypoints.encode_to_vec(),
            ..self.deny_others(name, ports, direct.iter().chain(waypoints))
        }
    }

    fn add_routes(
        self,
        name: &NamespacedName,
        ports: &PortSet,
        inbound: &Inbound,
        message: &mut inbound::InboundPolicy,
    ) {
        for route in inbound.routes() {
            let callers = self.route_callers(name, ports, inbound, route);
            let mut errors = RouteErrors::default();
            let at = |index| format!("spec.rules[{index}]");
            let rules: Vec<_> = match &route.rules {
                Rules::Http(rules) => {
                    let rules = rules.iter().enumerate();
                    rules
                        .map(|(index, rule)| matching::http(&rule.matches, &at(index), &mut errors))
                        .collect()
                }
                Rules::Grpc(rules) => {
                    let rules = rules.iter().enumerate();
                    let rules = rules.map(|(index, rule)| {
                        let mut matches = matching::grpc(&rule.matches, &at(index), &mut errors);
                        for entry in &mut matches {
                            "POST".clone_into(&mut entry.method);
                            entry.grpc.get_or_insert_default();
                        }
                        matches
                    });
                    rules.collect()
                }
            };
            // Without the match, its requests would get the authorizations of a less specific route.
            if let Some(error) = errors.0.first() {
                message.invalid = format!("{}: {error}", route.reference);
            }
            for (matches, filters) in rules.into_iter().zip(waypoint_filters(&route.rules)) {
                message.routes.push(inbound::InboundRoute {
                    hostnames: route.hostnames.clone(),
                    matches,
                    callers: Some(callers.clone()),
                    has_filters: filters.as_ref().is_none_or(|filters| !filters.is_empty()),
                    filters: filters.unwrap_or_default(),
                });
            }
        }
    }

    /// What a waypoint checks for the requests that a route matches.
    pub(crate) fn route_callers(
        self,
        name: &NamespacedName,
        ports: &PortSet,
        inbound: &Inbound,
        route: &Route,
    ) -> wire::Authorization {
        let own = format!(
            "{LINKERD_POLICY_PREFIX}server:{}:route:{}",
            inbound.server.name, route.reference.name
        );
        let name = NamespacedName::new(name.namespace.clone(), own);
        let admitted = route.authorizations.iter().chain(&inbound.authorizations);
        self.deny_others(&name, ports, admitted)
    }

    /// Denies, on these ports, the clients that no authorization admits. Under `audit` it is a dry run.
    fn deny_others<'a>(
        self,
        name: &NamespacedName,
        ports: &PortSet,
        admitted: impl Iterator<Item = &'a Authorization> + Clone,
    ) -> wire::Authorization {
        let mut clauses = Vec::from_iter(port_clause(ports));
        for authorization in admitted
            .clone()
            .filter(|authorization| !authorization.is_audit())
        {
            let networks = networks(&authorization.networks);
            for identity in self.identities(&authorization.authentication) {
                clauses.extend(networks.iter().map(|network| wire::Clause {
                    matches: [&identity[..], network].concat(),
                }));
            }
        }
        let admits_all = clauses.iter().any(|clause| clause.matches.is_empty());
        wire::Authorization {
            name: name.name.to_string(),
            namespace: name.namespace.to_string(),
            scope: wire::Scope::WorkloadSelector.into(),
            action: wire::Action::Deny.into(),
            rules: Vec::from_iter((!admits_all).then_some(wire::Rule { clauses })),
            dry_run: admitted.into_iter().any(Authorization::is_audit),
            peer_only: true,
            ..wire::Authorization::default()
        }
    }

    /// The sets of identities whose union an authentication admits.
    fn identities(self, authentication: &Authentication) -> Vec<Others> {
        let not_principals = |values: Vec<MatchType>| {
            let values = values.into_iter().map(|value| wire::StringMatch {
                match_type: Some(value),
            });
            wire::Match {
                not_principals: values.collect(),
                ..wire::Match::default()
            }
        };
        let listed = match authentication {
            Authentication::Unauthenticated => return vec![Vec::new()],
            Authentication::Tls => {
                return vec![vec![not_principals(vec![MatchType::Presence(())])]];
            }
            Authentication::Identities(listed) => listed,
        };
        let (mut single, mut sets) = (Vec::new(), Vec::new());
        for conditions in listed
            .iter()
            .filter_map(|identity| self.principal(identity))
        {
            match conditions {
                (first, None) => single.push(first),
                (first, Some(second)) => sets.push(vec![
                    not_principals(vec![first]),
                    not_principals(vec![second]),
                ]),
            }
        }
        sets.extend((!single.is_empty()).then(|| vec![not_principals(single)]));
        sets
    }

    /// The conditions that a matching principal meets. `None` if no identity of the mesh can match.
    fn principal(self, identity: &IdentityMatch) -> Option<(MatchType, Option<MatchType>)> {
        let (domain, common) = (
            &self.mesh.trust_domain,
            format!(".{}", self.settings.identity_suffix()),
        );
        match identity {
            IdentityMatch::Exact(name) => {
                if let Some(principal) = name.strip_prefix("spiffe://") {
                    return Some((MatchType::Exact(principal.to_owned()), None));
                }
                let (account, namespace) = name.strip_suffix(&common)?.rsplit_once('.')?;
                Some((
                    MatchType::Exact(format!("{domain}/ns/{namespace}/sa/{account}")),
                    None,
                ))
            }
            IdentityMatch::Suffix(labels) => {
                let suffix: String = labels.iter().flat_map(|label| [".", label]).collect();
                if common.ends_with(&suffix) {
                    // As in Linkerd, a wildcard matches no machine's SPIFFE ID.
                    return Some((MatchType::Prefix(format!("{domain}/ns/")), None));
                }
                // The name of a service account may contain dots.
                let (account_end, namespace) = suffix.strip_suffix(&common)?.rsplit_once('.')?;
                let account =
                    (!account_end.is_empty()).then(|| MatchType::Suffix(account_end.to_owned()));
                Some((
                    MatchType::Prefix(format!("{domain}/ns/{namespace}/sa/")),
                    account,
                ))
            }
        }
    }
}

/// The sets of addresses whose union the networks are.
fn networks(networks: &[Network]) -> Vec<Others> {
    if Network::all().iter().all(|all| networks.contains(all)) {
        return vec![Vec::new()];
    }
    let address = |net: &IpNet| wire::Address {
        address: octets(net.addr()),
        length: net.prefix_len().into(),
    };
    let outside = |not_source_ips| wire::Match {
        not_source_ips,
        ..wire::Match::default()
    };
    let (mut whole, mut sets) = (Vec::new(), Vec::new());
    for Network { net, except } in networks {
        if except.is_empty() {
            whole.push(address(net));
            continue;
        }
        let excepted = wire::Match {
            source_ips: except.iter().map(address).collect(),
            ..wire::Match::default()
        };
        sets.push(vec![outside(vec![address(net)]), excepted]);
    }
    sets.extend((!whole.is_empty()).then(|| vec![outside(whole)]));
    sets
}

/// An upper bound for the bytes of the ports in a policy with this many lists of authorizations.
pub(crate) fn port_bytes(ports: &PortSet, lists: usize) -> usize {
    const PORT_BYTES: usize = 4;

    let count = count_ports(ports);
    let listed = count.min(usize::from(u16::MAX).saturating_sub(count));
    listed.saturating_mul(lists * PORT_BYTES)
}

pub(crate) fn count_ports(ports: &PortSet) -> usize {
    ports.ranges().iter().map(|range| range.len()).sum()
}

/// Lists the ports or the other ports, whichever are fewer. `None` for all ports.
fn port_clause(ports: &PortSet) -> Option<wire::Clause> {
    let count = count_ports(ports);
    let mut condition = wire::Match::default();
    match count <= usize::from(u16::MAX / 2) {
        true => condition.destination_ports = numbers(ports),
        false => condition.not_destination_ports = numbers(&complement(ports)),
    }
    (condition != wire::Match::default()).then(|| wire::Clause {
        matches: vec![condition],
    })
}

fn numbers(ports: &PortSet) -> Vec<u32> {
    ports
        .ranges()
        .iter()
        .cloned()
        .flatten()
        .map(u32::from)
        .collect()
}
