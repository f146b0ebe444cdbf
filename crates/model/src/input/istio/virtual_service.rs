// SPDX-License-Identifier: Apache-2.0
//! Translates a VirtualService. The first matching rule wins, even if a later one is more specific.
//!
//! Fields mean the same as in Istio's waypoint. An unsupported field is either ignored with a warning, or makes its
//! rule return an error.

mod actions;
mod cors;
mod delegation;
mod headers;
mod l4;
pub(crate) mod lint;
mod matching;
mod redirect_rewrite;
mod retry;

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::virtual_service as vs;
use proto::waypoint as wire;
use proto::waypoint::http_filter::Kind;

pub(crate) use self::delegation::{Delegates, Delegation, RefusedDelegate, Source, delegates};
pub(crate) use self::retry::default_retry;
use crate::input::gateway_api::routes::http::RuleDraft;
use crate::input::istio::endpoint::is_hostname;
use crate::input::kubernetes::service::port_number;
use crate::input::route::hosts::parse_wildcard;
use crate::input::route::{
    Backend, BackendRef, Filter, Host, HttpRule, Reference, ResolveError, Route, RouteErrors,
    Rules, rate_limit,
};
use crate::mesh::Mesh;
use crate::object::{Labels, NamespacedName, created, namespace_of};

/// The maximum number of rules of each kind. A root's HTTP rules count together with its delegates in any one namespace.
const MAX_RULES: usize = 512;
const MAX_MATCHES: usize = 64;
const MAX_BACKENDS: usize = 64;
const MAX_HOSTS: usize = 64;
const MAX_WEIGHT: i64 = 1_000_000;
/// The reserved gateway name for in-mesh traffic, and the default for `gateways`.
const MESH_GATEWAY: &str = "mesh";

/// The rules of a VirtualService, in order.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct VirtualServiceRules {
    /// The `http` rules.
    pub http: Vec<VirtualHttpRule>,
    /// The `tls` rules.
    pub tls: Vec<VirtualL4Rule>,
    /// The `tcp` rules.
    pub tcp: Vec<VirtualL4Rule>,
    /// The namespaces in `exportTo`, whose proxies apply it; empty for all.
    pub export_to: Vec<String>,
    /// The Istio Gateways that it is bound to.
    pub gateways: BTreeSet<NamespacedName>,
    /// Its hosts, if it is bound to a Gateway.
    pub gateway_hosts: Vec<Host>,
    /// The delegates that are too large for it.
    pub refused_delegates: Vec<RefusedDelegate>,
}

/// An HTTP rule of a VirtualService.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct VirtualHttpRule {
    /// The rule without its matches.
    pub rule: HttpRule,
    /// Any one must match. An empty list matches everything.
    pub matches: Vec<ScopedMatch<wire::HttpMatch>>,
    /// Set if it comes from a delegate in another namespace.
    pub delegation: Option<Arc<Delegation>>,
    /// Set if it comes from any delegate.
    pub merged_from: Option<Arc<MergedFrom>>,
}

/// The two rules that a rule is merged from. A GatewayPolicy may target either.
#[derive(Debug, PartialEq)]
pub(crate) struct MergedFrom {
    pub root_rule: String,
    pub delegate: NamespacedName,
    pub delegate_rule: String,
}

impl VirtualHttpRule {
    /// The namespace of its delegate, if that is not the root's.
    pub(crate) fn delegate(&self) -> Option<&str> {
        self.delegation.as_ref().map(|of| &*of.namespace)
    }
}

/// A match that may be limited to one port and one client namespace.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ScopedMatch<T> {
    /// The service port.
    pub port: Option<u16>,
    /// The client namespace (`sourceNamespace`).
    pub client_namespace: Option<String>,
    pub proxies: Proxies,
    /// The remaining conditions.
    pub condition: T,
}

/// The proxies and listeners at which a match applies.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Proxies {
    pub at_waypoints: bool,
    /// The Istio Gateways. None stands for all that the VirtualService is bound to.
    pub gateways: Option<BTreeSet<NamespacedName>>,
    /// The labels that a gateway's pods must have (`sourceLabels`).
    pub labels: Labels,
    pub for_http: bool,
    pub for_https: bool,
}

/// A TLS or TCP rule of a VirtualService.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct VirtualL4Rule {
    /// Any one must match. An empty list matches everything. The matches of a TLS rule hold its SNI hosts.
    pub matches: Vec<ScopedMatch<Vec<String>>>,
    pub backends: Vec<Backend>,
    /// Why the rule is invalid; empty if it is valid.
    pub invalid: String,
}

impl<T> ScopedMatch<T> {
    /// Whether it applies to this port and client namespace. `""` stands for all namespaces that no match names.
    pub(crate) fn applies_to(&self, port: u16, clients: &str) -> bool {
        self.proxies.at_waypoints
            && self.port.is_none_or(|value| value == port)
            && self
                .client_namespace
                .as_deref()
                .is_none_or(|value| value == clients)
    }
}

impl VirtualServiceRules {
    /// The client namespaces that any match names.
    pub(crate) fn client_namespaces(&self) -> BTreeSet<&str> {
        self.client_namespaces_with(self.http.iter())
    }

    /// The client namespaces that are named without the delegates in other namespaces.
    pub(crate) fn own_client_namespaces(&self) -> BTreeSet<&str> {
        self.client_namespaces_with(self.own_http())
    }

    /// The client namespaces that delegates in other namespaces name, each after the delegate's namespace.
    pub(crate) fn delegated_client_namespaces(&self) -> impl Iterator<Item = (&Arc<str>, &str)> {
        let delegated = self
            .http
            .iter()
            .filter_map(|rule| Some((rule.delegation.as_ref()?, rule)));
        delegated.flat_map(|(of, rule)| {
            named_clients(&rule.matches).map(|client| (&of.namespace, client))
        })
    }

    fn client_namespaces_with<'r>(
        &'r self,
        http: impl Iterator<Item = &'r VirtualHttpRule>,
    ) -> BTreeSet<&'r str> {
        let l4 = self.tls.iter().chain(&self.tcp);
        http.flat_map(|rule| named_clients(&rule.matches))
            .chain(l4.flat_map(|rule| named_clients(&rule.matches)))
            .collect()
    }

    /// The HTTP rules that remain if all delegates in other namespaces are refused.
    pub(crate) fn own_http(&self) -> impl Iterator<Item = &VirtualHttpRule> {
        self.http_without(|_| true)
    }

    /// A copy in which the requests for the delegates in these namespaces get an error.
    pub(crate) fn without_delegates(&self, namespaces: &BTreeSet<Arc<str>>) -> Self {
        Self {
            http: self
                .http_without(|name| namespaces.contains(name))
                .cloned()
                .collect(),
            tls: self.tls.clone(),
            tcp: self.tcp.clone(),
            export_to: self.export_to.clone(),
            gateways: self.gateways.clone(),
            gateway_hosts: self.gateway_hosts.clone(),
            refused_delegates: Vec::new(),
        }
    }

    fn http_without(
        &self,
        is_refused: impl Fn(&str) -> bool,
    ) -> impl Iterator<Item = &VirtualHttpRule> {
        let mut previous = None;
        self.http
            .iter()
            .filter_map(move |rule| match &rule.delegation {
                Some(of) if is_refused(&of.namespace) => {
                    let is_first = previous.replace(of.position) != Some(of.position);
                    of.stand_in.as_ref().filter(|_| is_first)
                }
                _ => Some(rule),
            })
    }

    /// The backends of its TLS and TCP rules.
    pub(crate) fn l4_backends(&self) -> impl Iterator<Item = &Backend> {
        self.tls
            .iter()
            .chain(&self.tcp)
            .flat_map(|rule| &rule.backends)
    }
}

/// The client namespaces that these matches name at waypoints.
fn named_clients<T>(matches: &[ScopedMatch<T>]) -> impl Iterator<Item = &str> {
    let at_waypoints = matches.iter().filter(|scoped| scoped.proxies.at_waypoints);
    at_waypoints.filter_map(|scoped| scoped.client_namespace.as_deref())
}

/// The context in which short hostnames are expanded.
#[derive(Clone, Copy)]
struct HostContext<'a> {
    namespace: &'a Arc<str>,
    mesh: &'a Mesh,
    /// Whether the VirtualService may apply at a gateway: it is bound to one, or is a delegate.
    serves_gateways: bool,
}

/// Translates a VirtualService. Without `delegates`, none is found.
pub(crate) fn translate(
    service: &kinds::VirtualService,
    delegates: Option<&mut dyn Delegates>,
    mesh: &Mesh,
) -> Route {
    let route = parse(service, delegates, mesh);
    rate_limit::apply(route, &service.metadata)
}

fn parse(
    service: &kinds::VirtualService,
    delegates: Option<&mut dyn Delegates>,
    mesh: &Mesh,
) -> Route {
    let namespace: Arc<str> = namespace_of(&service.metadata).into();
    let spec = &service.spec;
    let gateways = gateway_names(&spec.gateways, &namespace);
    let context = HostContext {
        namespace: &namespace,
        mesh,
        serves_gateways: !gateways.is_empty() || spec.hosts.is_empty(),
    };
    let mut errors = RouteErrors::default();
    errors.add_unknown("spec", &spec.unknown_fields);
    let invalid = !errors.0.is_empty();
    let mut hosts = hosts(spec, context, &mut errors);
    let mut rules = VirtualServiceRules {
        export_to: spec.export_to.clone(),
        gateway_hosts: match gateways.is_empty() {
            true => Vec::new(),
            false => hosts
                .iter()
                .map(|host| host.trim_end_matches('.').into())
                .collect(),
        },
        gateways,
        ..VirtualServiceRules::default()
    };
    if !in_mesh(&spec.gateways) {
        hosts.clear();
    }
    let lengths = [spec.http.len(), spec.tls.len(), spec.tcp.len()];
    let within_limits = ["spec.http", "spec.tls", "spec.tcp"]
        .iter()
        .zip(lengths)
        .all(|(field, length)| errors.check_len(MAX_RULES, length, field));
    if within_limits && !invalid {
        let mut merger = delegation::Merger::new(delegates, context, spec.http.len());
        for (position, rule) in spec.http.iter().enumerate() {
            if let Some(target) = &rule.delegate {
                rules
                    .http
                    .extend(merger.merge(position, rule, target, &mut errors));
            } else {
                let at = format!("spec.http[{position}]");
                let none = RouteErrors::default();
                rules
                    .http
                    .extend(http_rule(rule, &at, context, none, &mut errors));
            }
        }
        rules.refused_delegates = merger.refused;
        for (position, rule) in spec.tls.iter().enumerate() {
            let at = format!("spec.tls[{position}]");
            rules.tls.extend(l4::tls(rule, &at, context, &mut errors));
        }
        for (position, rule) in spec.tcp.iter().enumerate() {
            let at = format!("spec.tcp[{position}]");
            rules.tcp.extend(l4::tcp(rule, &at, context, &mut errors));
        }
    } else {
        let rule = HttpRule::reject_all(&errors.0);
        // Without a rule, connections would take the default route.
        if !spec.tls.is_empty() || !spec.tcp.is_empty() {
            rules.tcp.push(VirtualL4Rule {
                matches: Vec::new(),
                backends: Vec::new(),
                invalid: rule.message.invalid.clone(),
            });
        }
        rules.http.push(VirtualHttpRule {
            rule,
            matches: Vec::new(),
            delegation: None,
            merged_from: None,
        });
    }
    Route {
        rate_limit: None,
        created: created(&service.metadata).unwrap_or_default(),
        parents: Vec::new(),
        hosts,
        rules: Rules::VirtualService(rules),
        errors: errors.0,
    }
}

fn hosts(
    spec: &vs::VirtualServiceSpec,
    context: HostContext<'_>,
    errors: &mut RouteErrors,
) -> Vec<Host> {
    errors.check_len(MAX_HOSTS, spec.hosts.len(), "spec.hosts");
    let mut hosts = Vec::new();
    for (position, text) in spec.hosts.iter().take(MAX_HOSTS).enumerate() {
        let at = format!("spec.hosts[{position}]");
        match parse_wildcard(text).map_or_else(|| context.host(text), Ok) {
            Ok(host) => hosts.push(host),
            Err(reason) => errors.add(at, reason),
        }
    }
    hosts
}

impl HostContext<'_> {
    /// The proxies that a match applies to. None if there can be none.
    fn proxies(
        self,
        (gateways, labels): (&[String], &Labels),
        [for_http, for_https]: [bool; 2],
        at: &str,
        warnings: &mut RouteErrors,
    ) -> Option<Proxies> {
        // As in Istio, a waypoint does not know a client's labels.
        if !labels.is_empty() && !self.serves_gateways {
            let reason = "is not supported at a waypoint, so this match entry never applies";
            warnings.add(format!("{at}.sourceLabels"), reason);
        }
        // Inside the mesh the scheme is always `http`.
        let at_waypoints = for_http && labels.is_empty() && in_mesh(gateways);
        (at_waypoints || self.serves_gateways).then(|| Proxies {
            at_waypoints,
            gateways: (!gateways.is_empty()).then(|| gateway_names(gateways, self.namespace)),
            labels: labels.clone(),
            for_http,
            for_https,
        })
    }

    /// Returns the FQDN. A short name is relative to this namespace.
    fn host(self, text: &str) -> Result<Host, String> {
        let host = text.to_ascii_lowercase();
        if !is_hostname(&host) {
            return Err(format!("{text:?} is not a hostname"));
        }
        Ok(match host.contains('.') {
            true => host.into(),
            false => self.mesh.hostname(self.namespace, &host).into(),
        })
    }

    fn target(
        self,
        destination: &vs::Destination,
        at: String,
        errors: &mut RouteErrors,
    ) -> BackendRef {
        errors.add_unknown(&at, &destination.unknown_fields);
        let invalid = |reason: String| {
            Reference::Invalid(ResolveError::new(ResolveError::DESTINATION, reason))
        };
        let port = match destination.port.as_ref().and_then(|port| port.number) {
            None | Some(0) => Ok(None),
            Some(number) => port_number(number)
                .map(Some)
                .ok_or_else(|| format!("{number} is not a port number")),
        };
        let reference = match (self.host(&destination.host), port) {
            (Err(reason), _) | (_, Err(reason)) => invalid(reason),
            (Ok(host), Ok(port)) => Reference::Destination {
                host,
                port,
                subset: destination.subset.clone().filter(|name| !name.is_empty()),
            },
        };
        BackendRef {
            field: at,
            reference,
        }
    }
}

/// Parses the port of a match. An invalid port matches nothing.
fn port(number: Option<i64>, at: &str, errors: &mut RouteErrors) -> Result<Option<u16>, ()> {
    let Some(number) = number.filter(|number| *number != 0) else {
        return Ok(None);
    };
    port_number(number).map(Some).ok_or_else(|| {
        let reason = format!("{number} is not a port number");
        errors.add(format!("{at}.port"), reason);
    })
}

/// Whether `gateways` includes in-mesh traffic.
fn in_mesh(gateways: &[String]) -> bool {
    gateways.is_empty() || gateways.iter().any(|name| name == MESH_GATEWAY)
}

/// The Istio Gateways in a `gateways` list: `name`, `namespace/name`, or the deprecated `name.namespace.svc...`.
fn gateway_names(gateways: &[String], own: &str) -> BTreeSet<NamespacedName> {
    let names = gateways.iter().filter(|text| *text != MESH_GATEWAY);
    let parse = |text: &String| {
        let mut labels = text.split('.');
        match (text.split_once('/'), labels.next().zip(labels.next())) {
            (Some((".", name)), _) => NamespacedName::new(own, name),
            (Some((namespace, name)), _) | (None, Some((name, namespace))) => {
                NamespacedName::new(namespace, name)
            }
            (None, None) => NamespacedName::new(own, text.as_str()),
        }
    };
    names.map(parse).collect()
}

/// Parses an HTTP rule. Returns None if all its matches are invalid or never apply. `rule_errors` holds the
/// errors found so far.
fn http_rule(
    spec: &vs::HttpRoute,
    at: &str,
    context: HostContext<'_>,
    mut rule_errors: RouteErrors,
    errors: &mut RouteErrors,
) -> Option<VirtualHttpRule> {
    rule_errors.add_unknown(at, &spec.unknown_fields);
    rule_errors.check_len(MAX_MATCHES, spec.r#match.len(), &format!("{at}.match"));
    let matches = matching::parse(&spec.r#match, at, context, &mut rule_errors, errors);
    if matches.is_empty() && !spec.r#match.is_empty() {
        // An empty list of matches would match everything.
        errors.0.extend(rule_errors.0);
        return None;
    }
    let changes = headers::parse(spec.headers.as_ref(), at, &mut rule_errors, errors);
    let mut filters = changes.filters;
    let rewrite = redirect_rewrite::rewrite(spec, changes.host, &matches, at, &mut rule_errors);
    let host_is_rewritten = rewrite
        .as_ref()
        .is_some_and(|rewrite| !rewrite.hostname.is_empty());
    filters.extend(redirect_rewrite::redirect(
        spec,
        &matches,
        at,
        &mut rule_errors,
    ));
    filters.extend(rewrite.map(|rewrite| Filter::resolved(Kind::Rewrite(rewrite))));
    filters.extend(cors::parse(spec.cors_policy.as_ref(), at, &mut rule_errors));
    filters.extend(actions::mirrors(spec, at, context, &mut rule_errors));
    if spec.redirect.is_some() && !spec.route.is_empty() {
        rule_errors.add(
            format!("{at}.redirect"),
            "a rule that redirects must not have destinations",
        );
    }
    let message = wire::HttpRule {
        name: spec.name.clone().unwrap_or_default(),
        timeouts: retry::timeouts(spec, at, &mut rule_errors),
        retry: retry::parse(spec.retries.as_ref(), at, &mut rule_errors, errors),
        dialect: wire::Dialect::Istio.into(),
        fault: actions::fault(spec, at, &mut rule_errors, errors),
        direct_response: actions::direct_response(spec, at, &mut rule_errors),
        ..wire::HttpRule::default()
    };
    let mut backends = backends(spec, at, context, &mut rule_errors, errors);
    // Istio lets the host of a weighted destination override the rule's, but not that of the only destination.
    if host_is_rewritten && spec.route.len() == 1 {
        for backend in &mut backends {
            backend.filters.retain(|filter| {
                !matches!(
                    filter,
                    Filter::Resolved(wire::HttpFilter {
                        kind: Some(Kind::Rewrite(_))
                    })
                )
            });
        }
    }
    let draft = RuleDraft {
        message,
        match_count: 0,
        filters,
        backends,
    };
    let rule = draft.finish(rule_errors, errors);
    Some(VirtualHttpRule {
        rule,
        matches,
        delegation: None,
        merged_from: None,
    })
}

/// The effective weight. A single destination gets all traffic; among several, one without a weight gets none.
fn weight(value: Option<i64>, is_only: bool, at: &str, rule_errors: &mut RouteErrors) -> u32 {
    match value {
        _ if is_only => 1,
        None => 0,
        Some(weight @ 0..=MAX_WEIGHT) => u32::try_from(weight).unwrap_or_default(),
        Some(other) => {
            rule_errors.add(
                format!("{at}.weight"),
                format!("{other} is not a weight from 0 to {MAX_WEIGHT}"),
            );
            0
        }
    }
}

fn backends(
    spec: &vs::HttpRoute,
    at: &str,
    context: HostContext<'_>,
    rule_errors: &mut RouteErrors,
    warnings: &mut RouteErrors,
) -> Vec<Backend> {
    rule_errors.check_len(MAX_BACKENDS, spec.route.len(), &format!("{at}.route"));
    let is_only = spec.route.len() == 1;
    let mut backends = Vec::new();
    for (position, entry) in spec.route.iter().take(MAX_BACKENDS).enumerate() {
        let at = format!("{at}.route[{position}]");
        rule_errors.add_unknown(&at, &entry.unknown_fields);
        let weight = weight(entry.weight, is_only, &at, rule_errors);
        let changes = headers::parse(entry.headers.as_ref(), &at, rule_errors, warnings);
        let mut filters = changes.filters;
        let rewrite = changes.host.map(|hostname| wire::Rewrite {
            hostname,
            path: None,
        });
        filters.extend(rewrite.map(|rewrite| Filter::resolved(Kind::Rewrite(rewrite))));
        if weight > 0 {
            backends.push(Backend {
                weight,
                target: context.target(&entry.destination, at + ".destination", rule_errors),
                filters,
            });
        }
    }

    if backends.is_empty() && !spec.route.is_empty() {
        warnings.add(
            format!("{at}.route"),
            "no destination has a weight, so its requests fail",
        );
    }
    backends
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_top_level_field_rejects_connections_too() {
        let mesh = Mesh {
            cluster_id: String::new(),
            cluster_domain: "cluster.local".into(),
            trust_domain: Default::default(),
            root_namespace: "istio-system".into(),
            auto_allocate: None,
            dry_run_at_ztunnels: true,
        };
        let spec = serde_json::json!({"hosts": ["db"], "tpc": [], "tcp": [{"route": [{"destination": {"host": "db"}}]}]});
        let object =
            serde_json::json!({"metadata": {"name": "db", "namespace": "shop"}, "spec": spec});
        let route = parse(&serde_json::from_value(object).unwrap(), None, &mesh);
        let Rules::VirtualService(rules) = route.rules else {
            panic!("{route:?}");
        };
        assert!(rules.tcp[0].matches.is_empty() && rules.tcp[0].backends.is_empty());
        assert!(rules.tcp[0].invalid.contains("spec.tpc"), "{rules:?}");
    }
}
