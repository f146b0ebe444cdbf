// SPDX-License-Identifier: Apache-2.0
//! The effective inbound policy of one port of a workload.

use std::fmt;
use std::net::IpAddr;

use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use kinds::{GRPCRouteRule, HTTPRouteRule};

/// The policy of one port. Every list has a stable order.
#[derive(Debug, Clone, PartialEq)]
pub struct Inbound {
    /// The Server that selects the port, or the default policy.
    pub server: Reference,
    pub protocol: Protocol,
    /// Any one of them admits a connection, and a request on any route.
    pub authorizations: Vec<Authorization>,
    /// For the protocols `Detect`, `Http1` and `Http2`. Oldest first; the default routes if none is attached.
    pub http_routes: Vec<Route>,
    /// For the protocol `Grpc`. Oldest first; the default route if none is attached.
    pub grpc_routes: Vec<Route>,
    pub rate_limit: Option<RateLimit>,
}

impl Inbound {
    /// The routes that apply under the port's protocol.
    pub fn routes(&self) -> &[Route] {
        match self.protocol {
            Protocol::Detect | Protocol::Http1 | Protocol::Http2 => &self.http_routes,
            Protocol::Grpc => &self.grpc_routes,
            Protocol::Opaque | Protocol::Tls => &[],
        }
    }

    /// Whether route resources apply, so that only a proxy that reads requests can enforce the policy.
    pub fn has_route_rules(&self) -> bool {
        let mut routes = self.routes().iter();
        routes.any(|route| !route.reference.is_default())
    }

    /// Whether some request is admitted without an identity.
    pub fn admits_plaintext(&self) -> bool {
        let of_routes = self.routes().iter().flat_map(|route| &route.authorizations);
        let mut all = self.authorizations.iter().chain(of_routes);
        all.any(|one| {
            one.authentication == Authentication::Unauthenticated && !one.networks.is_empty()
        })
    }

    /// Replaces a protocol that allows only requests by `Detect`, and moves the authorizations to the routes. The same
    /// requests are admitted, and authorizations that are added later also admit opaque connections.
    pub fn allow_opaque_connections(&mut self) {
        match self.protocol {
            Protocol::Http1 | Protocol::Http2 => {}
            Protocol::Grpc if !self.has_route_rules() => {
                let rule = HTTPRouteRule {
                    matches: vec![kinds::HTTPRouteMatch::default()],
                    ..HTTPRouteRule::default()
                };
                let as_http = |route: &Route| Route {
                    rules: Rules::Http(vec![rule.clone()]),
                    ..route.clone()
                };
                self.http_routes = self.grpc_routes.iter().map(as_http).collect();
                self.rate_limit = None;
            }
            Protocol::Grpc | Protocol::Detect | Protocol::Opaque | Protocol::Tls => return,
        }

        self.protocol = Protocol::Detect;
        let shared = std::mem::take(&mut self.authorizations);
        for route in &mut self.http_routes {
            route.authorizations.extend_from_slice(&shared);
        }
    }
}

/// A resource in the workload's namespace, or a built-in default.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference {
    /// Empty for a default.
    pub group: &'static str,
    /// As in `Server`; `default` for a default.
    pub kind: &'static str,
    pub name: String,
}

impl Reference {
    pub const POLICY_GROUP: &str = "policy.linkerd.io";
    pub const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

    /// A resource of the group `policy.linkerd.io`.
    pub fn policy(kind: &'static str, name: &str) -> Self {
        Self {
            group: Self::POLICY_GROUP,
            kind,
            name: name.to_owned(),
        }
    }

    /// A built-in default, such as `deny` or `probe`.
    pub fn default_named(name: &str) -> Self {
        Self {
            group: "",
            kind: "default",
            name: name.to_owned(),
        }
    }

    pub fn is_default(&self) -> bool {
        self.group.is_empty()
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.name)
    }
}

/// A Server's `proxyProtocol`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    Detect,
    Http1,
    Http2,
    Grpc,
    Opaque,
    Tls,
}

impl Protocol {
    /// The kind of the routes that apply.
    pub fn route_kind(self) -> Option<&'static str> {
        match self {
            Self::Detect | Self::Http1 | Self::Http2 => Some("HTTPRoute"),
            Self::Grpc => Some("GRPCRoute"),
            Self::Opaque | Self::Tls => None,
        }
    }
}

/// Admits clients that are in one of the networks and have the authentication.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Authorization {
    pub reference: Reference,
    pub networks: Vec<Network>,
    pub authentication: Authentication,
}

impl Authorization {
    /// Whether a Linkerd proxy admits a client by it. `identity` is `None` for plaintext.
    pub fn admits(&self, identity: Option<&str>, ip: IpAddr) -> bool {
        self.covers(ip) && self.authentication.admits(identity)
    }

    /// Whether one of its networks has the address.
    pub fn covers(&self, ip: IpAddr) -> bool {
        self.networks.iter().any(|Network { net, except }| {
            net.contains(&ip) && !except.iter().any(|range| range.contains(&ip))
        })
    }

    /// Whether this is the authorization of the policy `audit`, which admits what no other does.
    pub fn is_audit(&self) -> bool {
        self.reference.is_default() && self.reference.name == "audit"
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Network {
    pub net: IpNet,
    pub except: Vec<IpNet>,
}

impl Network {
    /// All addresses of both families.
    pub fn all() -> Vec<Self> {
        Self::list(&[IpNet::V4(Ipv4Net::default()), IpNet::V6(Ipv6Net::default())])
    }

    pub(crate) fn list(nets: &[IpNet]) -> Vec<Self> {
        let network = |net: &IpNet| Self {
            net: *net,
            except: Vec::new(),
        };
        nets.iter().map(network).collect()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Authentication {
    /// Plaintext is admitted too.
    Unauthenticated,
    /// The mesh's TLS, with or without a client certificate.
    Tls,
    /// The mesh's TLS with any one of these client identities.
    Identities(Vec<IdentityMatch>),
}

impl Authentication {
    /// `identity` is a DNS-form name or a URI, or `None` for plaintext.
    pub fn admits(&self, identity: Option<&str>) -> bool {
        match (self, identity) {
            (Self::Unauthenticated, _) | (Self::Tls, Some(_)) => true,
            (_, None) => false,
            (Self::Identities(listed), Some(own)) => listed.iter().any(|entry| match entry {
                IdentityMatch::Exact(name) => name == own,
                IdentityMatch::Suffix(_) if own.contains("://") => false,
                IdentityMatch::Suffix(labels) => {
                    labels.is_empty() || own.ends_with(&format!(".{}", labels.join(".")))
                }
            }),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IdentityMatch {
    /// A DNS-form name or a URI.
    Exact(String),
    /// The last labels of a DNS-form name. Without labels, every such name matches.
    Suffix(Vec<String>),
}

/// A route of a Server. A request that matches no route gets 404.
#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    pub reference: Reference,
    pub hostnames: Vec<String>,
    pub rules: Rules,
    /// They apply in addition to the Server's.
    pub authorizations: Vec<Authorization>,
}

/// A route's rules. Each has at least one match.
#[derive(Debug, Clone, PartialEq)]
pub enum Rules {
    Http(Vec<HTTPRouteRule>),
    Grpc(Vec<GRPCRouteRule>),
}

/// An HTTPLocalRateLimitPolicy. All limits are requests per second.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RateLimit {
    pub name: String,
    pub total: Option<u32>,
    pub identity: Option<u32>,
    pub overrides: Vec<RateLimitOverride>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RateLimitOverride {
    pub requests_per_second: u32,
    /// The namespace and name of each service account.
    pub clients: Vec<(String, String)>,
}
