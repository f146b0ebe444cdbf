// SPDX-License-Identifier: Apache-2.0
//! Route translation. Validates each route on its own, then merges the routes of a service into its waypoint config.
//!
//! ```text
//!  HTTPRoute, GRPCRoute ─► http, grpc ─► matching, filters ─┐
//!  TLSRoute, TCPRoute ───► l4 ──────────────────────────────┼► Route ─► tables ─► the service's message
//!  VirtualService ───────► virtual_service ─────────────────┘             ▲
//!                                       reference: resolved by the index ─┘
//! ```
//!
//! A rule with an unsupported value is never dropped silently. It is sent to the waypoint as a rule that returns an
//! error for the requests that its valid matches select, and the route's status reports it. The API server's size
//! limits are checked again, because routes can also be read from files.

pub(crate) mod hosts;
pub(crate) mod rate_limit;
pub(crate) mod re2;
pub(crate) mod reference;
pub(crate) mod status;
pub(crate) mod tables;
pub(crate) mod values;

use std::fmt;
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint as wire;

pub(crate) use self::hosts::{is_exported, matching_names, parse_wildcard, specificity};
pub(crate) use self::reference::{Parent, ParentKey, Reference, ResolveError};
pub(crate) use self::values::{check_regex, is_token, istio_duration};
use crate::input::istio::virtual_service::{VirtualHttpRule, VirtualServiceRules};
use crate::input::kubernetes::service::ServicePort;
use crate::object::NamespacedName;
use crate::status::summarize;

/// Identifies a route.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct RouteId {
    pub kind: Kind,
    pub name: NamespacedName,
}

/// A validated route whose references are not resolved yet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Route {
    /// The creation time, in seconds since the epoch. The older route takes precedence.
    pub created: i64,
    /// The parent services. Other kinds of parent belong to other controllers.
    pub parents: Vec<Parent>,
    /// The hosts of a VirtualService.
    pub hosts: Vec<Host>,
    pub rules: Rules,
    /// The rate limit that its rules share.
    pub rate_limit: Option<wire::RateLimit>,
    /// Its invalid or unsupported fields.
    pub errors: Vec<RouteError>,
}

/// The rules of a route, by kind.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Rules {
    /// The rules of an HTTPRoute or GRPCRoute.
    Http(Vec<HttpRule>),
    /// The rule of a TLSRoute.
    Tls {
        /// The SNI names. A leading `*.` matches any number of labels.
        hostnames: Vec<String>,
        backends: Vec<Backend>,
    },
    /// The backends of a TCPRoute or UDPRoute.
    Tcp(Vec<Backend>),
    /// The ordered rules of a VirtualService.
    VirtualService(VirtualServiceRules),
}

/// An HTTP rule whose references are not resolved yet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct HttpRule {
    /// The fields that need no resolution.
    pub message: wire::HttpRule,
    /// Its filters, in order.
    pub filters: Vec<Filter>,
    pub backends: Vec<Backend>,
    /// Whether it can match any request.
    pub reachability: Reachability,
    /// Whether it has an invalid or unsupported field.
    pub invalid: bool,
}

/// Whether a rule can match any request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reachability {
    /// It has a valid match, or has no matches and so matches everything.
    Reachable,
    /// All its matches are invalid.
    Unreachable,
}

/// A filter whose reference is not resolved yet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Filter {
    /// A filter that needs no resolution.
    Resolved(wire::HttpFilter),
    /// A redirect whose port is the service port that the request came to.
    RedirectToRequestPort(wire::Redirect),
    /// Requests are copied to a backend.
    Mirror {
        /// The backend.
        target: BackendRef,
        /// The numerator of the mirrored fraction.
        numerator: u32,
        /// The denominator of the mirrored fraction.
        denominator: u32,
    },
    /// An authorizer must allow each request.
    ExternalAuth {
        target: BackendRef,
        /// Without its name and address.
        authorizer: Box<wire::Authorizer>,
    },
    /// An ExtensionRef. No extension is supported.
    Extension {
        /// The field path.
        field: String,
        /// The referenced object.
        name: String,
    },
}

/// A weighted backend of a rule.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Backend {
    /// Its weight. A backend with 0 is resolved for the status, and not sent to the waypoint.
    pub weight: u32,
    /// Its destination.
    pub target: BackendRef,
    /// The filters for this backend only.
    pub filters: Vec<Filter>,
}

/// A backend reference with its field path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BackendRef {
    /// The field path, such as `spec.rules[0].backendRefs[1]`.
    pub field: String,
    /// The parsed reference.
    pub reference: Reference,
}

/// An invalid or unsupported field of a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RouteError {
    /// The field path.
    pub field: String,
    /// The condition reason.
    pub reason: ErrorReason,
    pub message: String,
}

/// The Gateway API condition reason for a route error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ErrorReason {
    /// A value is not supported.
    UnsupportedValue,
    /// Filters exclude each other.
    IncompatibleFilters,
}

impl ErrorReason {
    /// The reason as it appears in conditions.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::UnsupportedValue => "UnsupportedValue",
            Self::IncompatibleFilters => "IncompatibleFilters",
        }
    }
}

impl fmt::Display for RouteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}

/// Collects the errors of a route or rule.
#[derive(Debug, Default)]
pub(crate) struct RouteErrors(pub(crate) Vec<RouteError>);

impl RouteErrors {
    pub(crate) fn add(&mut self, field: impl Into<String>, message: impl Into<String>) {
        self.add_with_reason(ErrorReason::UnsupportedValue, field, message);
    }

    pub(crate) fn add_with_reason(
        &mut self,
        reason: ErrorReason,
        field: impl Into<String>,
        message: impl Into<String>,
    ) {
        self.0.push(RouteError {
            field: field.into(),
            reason,
            message: message.into(),
        });
    }

    /// Reports a list that is longer than `max`. Returns whether it is within the limit.
    pub(crate) fn check_len(&mut self, max: usize, length: usize, field: &str) -> bool {
        let fits = length <= max;
        if !fits {
            self.add(
                field,
                format!("has {length} entries, at most {max} are allowed"),
            );
        }
        fits
    }

    /// Reports unknown fields as errors, because they may change the meaning of the known ones.
    pub(crate) fn add_unknown(&mut self, at: &str, fields: &kinds::UnknownFields) {
        for field in fields.keys() {
            self.add(format!("{at}.{field}"), "is not known");
        }
    }
}

/// The precedence of route kinds that are attached to the same port. The greatest wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum KindPrecedence {
    /// TCPRoutes.
    Tcp,
    /// TLSRoutes.
    Tls,
    /// HTTPRoutes.
    Http,
    /// GRPCRoutes.
    Grpc,
}

/// The traffic that a rule forwards. The route's kind does not imply it, because a VirtualService has rules for both.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum TrafficKind {
    /// HTTP requests, which must not be sent in plaintext to a backend that expects TLS.
    Http,
    /// An opaque TCP stream.
    Tcp,
}

impl RouteId {
    /// The precedence of the route's kind.
    pub(crate) fn precedence(&self) -> KindPrecedence {
        match self.kind {
            Kind::GRPCRoute => KindPrecedence::Grpc,
            Kind::HTTPRoute | Kind::LinkerdHTTPRoute => KindPrecedence::Http,
            Kind::TLSRoute => KindPrecedence::Tls,
            _ => KindPrecedence::Tcp,
        }
    }
}

impl KindPrecedence {
    /// Whether routes of this kind apply to a port with this protocol.
    pub(crate) fn supports(self, protocol: wire::Protocol) -> bool {
        use wire::Protocol;
        match self {
            Self::Http | Self::Grpc => !matches!(protocol, Protocol::Tcp | Protocol::Tls),
            Self::Tls => matches!(protocol, Protocol::Tls | Protocol::Detect),
            Self::Tcp => true,
        }
    }
}

impl Route {
    /// All backend, mirror and authorizer references, each with the traffic that is sent to it.
    pub(crate) fn targets(&self) -> impl Iterator<Item = (TrafficKind, &BackendRef)> {
        self.delegated_targets()
            .map(|(_, traffic, target)| (traffic, target))
    }

    /// Like [`Self::targets`], and each with the namespace of its delegate if that is not the route's.
    pub(crate) fn delegated_targets(
        &self,
    ) -> impl Iterator<Item = (Option<&str>, TrafficKind, &BackendRef)> {
        let backends: Vec<&Backend> = match &self.rules {
            Rules::Http(_) => Vec::new(),
            Rules::Tls { backends, .. } | Rules::Tcp(backends) => backends.iter().collect(),
            Rules::VirtualService(rules) => rules.l4_backends().collect(),
        };
        let http = self.delegated_http_rules().flat_map(|(delegate, rule)| {
            let of_backends = rule.backends.iter().flat_map(Backend::targets);
            let targets = filter_targets(&rule.filters).chain(of_backends);
            targets.map(move |target| (delegate, TrafficKind::Http, target))
        });
        let l4 = backends.into_iter().flat_map(Backend::targets);
        http.chain(l4.map(|target| (None, TrafficKind::Tcp, target)))
    }

    /// Calls `change` for each of [`Self::delegated_targets`].
    pub(crate) fn change_targets(&mut self, mut change: impl FnMut(Option<&str>, &mut Reference)) {
        let mut visit = |delegate: Option<&str>,
                         filters: &mut [Filter],
                         backends: &mut [Backend]| {
            for backend in &mut *backends {
                change(delegate, &mut backend.target.reference);
            }
            let of_backends = backends.iter_mut().flat_map(|backend| &mut backend.filters);
            for filter in filters.iter_mut().chain(of_backends) {
                if let Filter::Mirror { target, .. } | Filter::ExternalAuth { target, .. } = filter
                {
                    change(delegate, &mut target.reference);
                }
            }
        };

        match &mut self.rules {
            Rules::Http(rules) => {
                for rule in rules {
                    visit(None, &mut rule.filters, &mut rule.backends);
                }
            }
            Rules::Tls { backends, .. } | Rules::Tcp(backends) => visit(None, &mut [], backends),
            Rules::VirtualService(rules) => {
                for VirtualHttpRule {
                    rule, delegation, ..
                } in &mut rules.http
                {
                    let delegate = delegation.as_ref().map(|of| &*of.namespace);
                    visit(delegate, &mut rule.filters, &mut rule.backends);
                }
                for rule in rules.tls.iter_mut().chain(&mut rules.tcp) {
                    visit(None, &mut [], &mut rule.backends);
                }
            }
        }
    }

    pub(crate) fn http_rules(&self) -> impl Iterator<Item = &HttpRule> {
        self.delegated_http_rules().map(|(_, rule)| rule)
    }

    fn delegated_http_rules(&self) -> impl Iterator<Item = (Option<&str>, &HttpRule)> {
        let (rules, vs_rules): (&[HttpRule], &[VirtualHttpRule]) = match &self.rules {
            Rules::Http(rules) => (rules, &[]),
            Rules::VirtualService(rules) => (&[], &rules.http),
            Rules::Tls { .. } | Rules::Tcp(_) => (&[], &[]),
        };
        let vs_rules = vs_rules.iter().map(|entry| (entry.delegate(), &entry.rule));
        rules.iter().map(|rule| (None, rule)).chain(vs_rules)
    }

    /// The filters of all rules and backends.
    fn filters(&self) -> impl Iterator<Item = &Filter> {
        self.http_rules().flat_map(|rule| {
            let backend_filters = rule.backends.iter().flat_map(|backend| &backend.filters);
            rule.filters.iter().chain(backend_filters)
        })
    }

    /// The authorizer of each ExternalAuth filter.
    pub(crate) fn authorizers(&self) -> impl Iterator<Item = &BackendRef> {
        self.filters().filter_map(|filter| match filter {
            Filter::ExternalAuth { target, .. } => Some(target),
            _ => None,
        })
    }

    /// The field path and name of each ExtensionRef.
    pub(crate) fn extensions(&self) -> impl Iterator<Item = (&str, &str)> {
        self.filters().filter_map(|filter| match filter {
            Filter::Extension { field, name } => Some((field.as_str(), name.as_str())),
            Filter::Resolved(_)
            | Filter::RedirectToRequestPort(_)
            | Filter::Mirror { .. }
            | Filter::ExternalAuth { .. } => None,
        })
    }

    /// The number of invalid rules, and the total number of rules.
    pub(crate) fn count_invalid_rules(&self) -> (usize, usize) {
        match &self.rules {
            Rules::Http(rules) => {
                let invalid = rules.iter().filter(|rule| rule.invalid);
                (invalid.count(), rules.len())
            }
            Rules::Tls { .. } | Rules::Tcp(_) => (usize::from(!self.errors.is_empty()), 1),
            Rules::VirtualService(rules) => {
                let l4 = rules.tls.iter().chain(&rules.tcp);
                let invalid = self.http_rules().filter(|rule| rule.invalid).count()
                    + l4.clone().filter(|rule| !rule.invalid.is_empty()).count();
                (invalid, rules.http.len() + l4.count())
            }
        }
    }
}

impl HttpRule {
    /// Whether it or any of its backends has an ExternalAuth filter.
    pub(crate) fn has_authorizer(&self) -> bool {
        let of_backends = self.backends.iter().flat_map(|backend| &backend.filters);
        let mut filters = self.filters.iter().chain(of_backends);
        filters.any(|filter| matches!(filter, Filter::ExternalAuth { .. }))
    }

    /// A catch-all rule that returns an error. It replaces the rules of a route that exceeds the size limits.
    pub(crate) fn reject_all(errors: &[RouteError]) -> Self {
        Self {
            message: wire::HttpRule {
                invalid: summarize(errors),
                ..wire::HttpRule::default()
            },
            filters: Vec::new(),
            backends: Vec::new(),
            reachability: Reachability::Reachable,
            invalid: true,
        }
    }
}

impl Filter {
    pub(crate) fn resolved(kind: wire::http_filter::Kind) -> Self {
        Self::Resolved(wire::HttpFilter { kind: Some(kind) })
    }

    pub(crate) fn redirects(&self) -> bool {
        let Self::Resolved(filter) = self else {
            return matches!(self, Self::RedirectToRequestPort(_));
        };
        matches!(filter.kind, Some(wire::http_filter::Kind::Redirect(_)))
    }
}

impl Backend {
    fn targets(&self) -> impl Iterator<Item = &BackendRef> {
        std::iter::once(&self.target).chain(filter_targets(&self.filters))
    }
}

/// The backends that get traffic.
pub(crate) fn weighted(backends: &[Backend]) -> impl Iterator<Item = &Backend> {
    backends.iter().filter(|backend| backend.weight > 0)
}

/// The mirrors and authorizers.
fn filter_targets(filters: &[Filter]) -> impl Iterator<Item = &BackendRef> {
    filters.iter().filter_map(|filter| match filter {
        Filter::Mirror { target, .. } | Filter::ExternalAuth { target, .. } => Some(target),
        Filter::Resolved(_) | Filter::RedirectToRequestPort(_) | Filter::Extension { .. } => None,
    })
}

/// The TCP ports of a service, each once, with their protocols.
pub(crate) fn tcp_ports(
    ports: &[ServicePort],
) -> impl Iterator<Item = (&ServicePort, wire::Protocol)> {
    let mut seen = std::collections::BTreeSet::new();
    ports
        .iter()
        .filter_map(|port| Some((port, port.waypoint_protocol?)))
        .filter(move |(port, _)| seen.insert(port.port))
}

/// A host, cheap to clone.
pub(crate) type Host = Arc<str>;
