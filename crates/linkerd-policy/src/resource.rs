// SPDX-License-Identifier: Apache-2.0
//! Validates Linkerd's policy resources, with the checks of its CRDs and its admission webhook.
//!
//! An invalid authorization or authentication admits no client. An invalid Server denies everything that it may select.

use kinds::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::labels::Selector;
use kinds::linkerd as api;
use kinds::{Kind, Object, Problem};

use crate::clients::{self, CORE, is_kind, wrong_kind};
use crate::inbound::{
    Authentication, IdentityMatch, Network, Protocol, RateLimit, RateLimitOverride, Reference,
};
use crate::problem::Problems;
use crate::route::ServerRoute;
use crate::selector::{self, Labels};
use crate::settings::{DefaultPolicy, Settings};

const POLICY: &str = Reference::POLICY_GROUP;
const GATEWAY: &str = Reference::GATEWAY_GROUP;

/// A validated resource.
#[derive(Debug, Clone, PartialEq)]
pub enum Resource {
    Server(Server),
    AuthorizationPolicy(AuthorizationPolicy),
    ServerAuthorization(ServerAuthorization),
    MeshTls(Vec<IdentityMatch>),
    Networks(Vec<Network>),
    RateLimit(ServerRateLimit),
    Route(ServerRoute),
}

#[derive(Debug, Clone, PartialEq)]
pub struct Server {
    pub(crate) created: Option<i64>,
    pub(crate) labels: Labels,
    pub(crate) pods: Option<Selector>,
    pub(crate) external_workloads: Option<Selector>,
    /// `None` if it is invalid, and then stands for all ports.
    pub(crate) port: Option<PortReference>,
    pub(crate) protocol: Protocol,
    pub(crate) access_policy: DefaultPolicy,
    pub(crate) is_invalid: bool,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum PortReference {
    Number(u16),
    Name(String),
}

#[derive(Debug, Clone, PartialEq)]
pub struct AuthorizationPolicy {
    /// A Server or a route. `None` for all Servers of the namespace.
    pub(crate) target: Option<(Kind, String)>,
    pub(crate) account: Option<IdentityMatch>,
    pub(crate) authentications: Vec<AuthenticationReference>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AuthenticationReference {
    /// Its position in `requiredAuthenticationRefs`.
    pub index: usize,
    pub kind: Kind,
    pub namespace: String,
    pub name: String,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ServerAuthorization {
    /// If set, only the Server of this name is selected.
    pub(crate) server: Option<String>,
    pub(crate) selector: Selector,
    pub(crate) networks: Vec<Network>,
    pub(crate) authentication: Authentication,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ServerRateLimit {
    pub(crate) created: Option<i64>,
    pub server: String,
    pub(crate) limit: RateLimit,
}

impl Resource {
    /// The kinds that [`Self::parse`] reads.
    pub const KINDS: [Kind; 9] = [
        Kind::LinkerdServer,
        Kind::LinkerdAuthorizationPolicy,
        Kind::ServerAuthorization,
        Kind::MeshTLSAuthentication,
        Kind::NetworkAuthentication,
        Kind::HTTPLocalRateLimitPolicy,
        Kind::LinkerdHTTPRoute,
        Kind::HTTPRoute,
        Kind::GRPCRoute,
    ];

    /// The namespaces of the authentications that it requires.
    pub fn authentication_namespaces(&self) -> impl Iterator<Item = &str> {
        let references = match self {
            Self::AuthorizationPolicy(policy) => policy.authentications.as_slice(),
            _ => &[],
        };
        references.iter().map(|reference| &*reference.namespace)
    }

    /// Validates an object. There is no resource if the object has no effect on inbound policy.
    pub fn parse(object: &Object, settings: &Settings) -> (Option<Self>, Vec<Problem>) {
        let mut found = Problems::from_defects(object.defects());
        let (namespace, problems) = (object.namespace(), &mut found);
        let created = object.metadata().creation_timestamp.as_ref();
        let created = created.map(|time| time.0.as_second());
        let mut effect = "the object admits no client";
        let resource = match object {
            Object::LinkerdServer(o) => {
                let server = server(&o.spec, created, object.labels(), problems);
                return (Some(Self::Server(server)), found.0);
            }
            Object::LinkerdHTTPRoute(_) | Object::HTTPRoute(_) | Object::GRPCRoute(_) => {
                return match ServerRoute::parse(object, created, problems) {
                    Some(route) => (Some(Self::Route(route)), found.0),
                    None => (None, Vec::new()),
                };
            }
            Object::LinkerdAuthorizationPolicy(o) => Self::AuthorizationPolicy(
                authorization_policy(&o.spec, namespace, settings, problems),
            ),
            Object::ServerAuthorization(o) => Self::ServerAuthorization(server_authorization(
                &o.spec, namespace, settings, problems,
            )),
            Object::MeshTLSAuthentication(o) => {
                Self::MeshTls(clients::mesh_tls(&o.spec, namespace, settings, problems))
            }
            Object::NetworkAuthentication(o) => {
                if o.spec.networks.is_empty() {
                    problems.add("spec.networks", "must have at least one entry");
                }
                Self::Networks(clients::networks(
                    &o.spec.networks,
                    "spec.networks",
                    problems,
                ))
            }
            Object::HTTPLocalRateLimitPolicy(o) => {
                effect = "the object is ignored";
                Self::RateLimit(ServerRateLimit {
                    created,
                    server: o.spec.target_ref.name.clone(),
                    limit: rate_limit(&o.spec, object, problems),
                })
            }
            _ => return (None, Vec::new()),
        };
        ((!found.set_effect(effect)).then_some(resource), found.0)
    }
}

fn server(
    spec: &api::ServerSpec,
    created: Option<i64>,
    labels: &Labels,
    problems: &mut Problems,
) -> Server {
    let [mut pods, external_workloads] = [
        (&spec.pod_selector, "spec.podSelector"),
        (
            &spec.external_workload_selector,
            "spec.externalWorkloadSelector",
        ),
    ]
    .map(|(selector, at)| Some(selector::parse(selector.as_ref()?, at, problems)));
    if pods.is_some() == external_workloads.is_some() {
        problems.add(
            "spec",
            "must have exactly one of podSelector and externalWorkloadSelector",
        );
        pods.get_or_insert_default();
    }
    let port = match &spec.port {
        Some(IntOrString::Int(number)) => {
            let number = u16::try_from(*number).ok().filter(|number| *number > 0);
            number.map(PortReference::Number)
        }
        Some(IntOrString::String(name)) if !name.is_empty() => {
            Some(PortReference::Name(name.clone()))
        }
        _ => None,
    };
    if port.is_none() {
        problems.add(
            "spec.port",
            "must be a number from 1 to 65535 or the name of a port",
        );
    }
    let protocol = match spec.proxy_protocol.as_deref().unwrap_or("unknown") {
        "unknown" => Protocol::Detect,
        "HTTP/1" => Protocol::Http1,
        "HTTP/2" => Protocol::Http2,
        "gRPC" => Protocol::Grpc,
        "opaque" => Protocol::Opaque,
        "TLS" => Protocol::Tls,
        other => {
            let reason =
                format!("{other:?} is not one of unknown, HTTP/1, HTTP/2, gRPC, opaque, TLS");
            problems.add("spec.proxyProtocol", reason);
            Protocol::Detect
        }
    };
    let is_invalid =
        problems.set_effect("the Server denies all traffic to the ports that it may select");
    let access_policy = spec.access_policy.as_deref().unwrap_or("deny").parse();
    let access_policy = access_policy.unwrap_or_else(|reason| {
        problems.add("spec.accessPolicy", format!("{reason}; deny applies"));
        DefaultPolicy::Deny
    });
    Server {
        created,
        labels: labels.clone(),
        pods,
        external_workloads,
        port,
        protocol,
        access_policy,
        is_invalid,
    }
}

fn authorization_policy(
    spec: &api::AuthorizationPolicySpec,
    namespace: &str,
    settings: &Settings,
    problems: &mut Problems,
) -> AuthorizationPolicy {
    let reference = &spec.target_ref;
    let kinds = [
        Kind::LinkerdServer,
        Kind::LinkerdHTTPRoute,
        Kind::HTTPRoute,
        Kind::GRPCRoute,
    ];
    let target = kinds
        .into_iter()
        .find(|kind| is_kind(reference, kind.group(), kind.name()));
    if target.is_none() && !is_kind(reference, CORE, "Namespace") {
        let expected = format!("a Server, a Namespace, an HTTPRoute or a GRPCRoute of {GATEWAY}");
        wrong_kind(reference, "spec.targetRef", &expected, problems);
    } else if target.is_none() && reference.name != namespace {
        problems.add("spec.targetRef.name", "must be the policy's own namespace");
    }
    check_local(reference, namespace, problems);
    let mut policy = AuthorizationPolicy {
        target: target.map(|kind| (kind, reference.name.clone())),
        account: None,
        authentications: Vec::new(),
    };
    if spec.required_authentication_refs.is_none() {
        problems.add("spec.requiredAuthenticationRefs", "is required");
    }
    let (mut identities, mut networks) = (0, 0);
    for (index, reference) in spec
        .required_authentication_refs
        .iter()
        .flatten()
        .enumerate()
    {
        let at = format!("spec.requiredAuthenticationRefs[{index}]");
        let kinds = [Kind::MeshTLSAuthentication, Kind::NetworkAuthentication];
        let kind = kinds
            .into_iter()
            .find(|kind| is_kind(reference, POLICY, kind.name()));
        match kind {
            Some(kind) => policy.authentications.push(AuthenticationReference {
                index,
                kind,
                namespace: reference
                    .namespace
                    .as_deref()
                    .unwrap_or(namespace)
                    .to_owned(),
                name: reference.name.clone(),
            }),
            None if is_kind(reference, CORE, "ServiceAccount") => {
                policy.account = Some(clients::account(reference, namespace, settings));
            }
            None => {
                let expected =
                    "a MeshTLSAuthentication, a NetworkAuthentication or a ServiceAccount";
                wrong_kind(reference, &at, expected, problems);
                continue;
            }
        }
        let (count, what) = match kind {
            Some(Kind::NetworkAuthentication) => (&mut networks, "NetworkAuthentication"),
            _ => (&mut identities, "MeshTLSAuthentication or ServiceAccount"),
        };
        *count += 1;
        if *count > 1 {
            problems.add(at, format!("only one {what} may be required"));
        }
    }
    policy
}

fn check_local(target: &api::Reference, namespace: &str, problems: &mut Problems) {
    if target
        .namespace
        .as_ref()
        .is_some_and(|other| other != namespace)
    {
        problems.add(
            "spec.targetRef.namespace",
            "must be the policy's own namespace",
        );
    }
}

fn server_authorization(
    spec: &api::ServerAuthorizationSpec,
    namespace: &str,
    settings: &Settings,
    problems: &mut Problems,
) -> ServerAuthorization {
    let (name, selector) = (&spec.server.name, spec.server.selector.as_ref());
    if name.is_some() == selector.is_some() {
        problems.add("spec.server", "must have exactly one of name and selector");
    }
    let selector =
        selector.map(|selector| selector::parse(selector, "spec.server.selector", problems));
    ServerAuthorization {
        server: name.clone(),
        selector: selector.unwrap_or_default(),
        networks: match spec.client.networks.as_deref() {
            None | Some([]) => Network::list(&settings.cluster_networks),
            Some(networks) => clients::networks(networks, "spec.client.networks", problems),
        },
        authentication: clients::client(&spec.client, namespace, settings, problems),
    }
}

fn rate_limit(spec: &api::RateLimitSpec, object: &Object, problems: &mut Problems) -> RateLimit {
    if !is_kind(&spec.target_ref, POLICY, "Server") {
        wrong_kind(&spec.target_ref, "spec.targetRef", "a Server", problems);
    }
    check_local(&spec.target_ref, object.namespace(), problems);
    let rate = |value: i64, max: Option<u32>, at: &str, problems: &mut Problems| {
        let max = max.unwrap_or(u32::MAX);
        let rate = u32::try_from(value)
            .ok()
            .filter(|rate| (1..=max).contains(rate));
        if rate.is_none() {
            problems.add(
                format!("{at}.requestsPerSecond"),
                format!("{value} is not from 1 to {max}"),
            );
        }
        rate
    };
    let total = spec.total.as_ref();
    let total =
        total.and_then(|limit| rate(limit.requests_per_second, None, "spec.total", problems));
    let identity = spec.identity.as_ref();
    let identity = identity
        .and_then(|limit| rate(limit.requests_per_second, total, "spec.identity", problems));
    let mut overrides = Vec::new();
    for (index, entry) in spec.overrides.iter().enumerate() {
        let at = format!("spec.overrides[{index}]");
        let mut clients = Vec::new();
        for (position, client) in entry.client_refs.iter().enumerate() {
            if !is_kind(client, CORE, "ServiceAccount") {
                wrong_kind(
                    client,
                    &format!("{at}.clientRefs[{position}]"),
                    "a ServiceAccount",
                    problems,
                );
            }
            let namespace = client.namespace.as_deref().unwrap_or(object.namespace());
            clients.push((namespace.to_owned(), client.name.clone()));
        }
        overrides.push(RateLimitOverride {
            requests_per_second: rate(entry.requests_per_second, total, &at, problems)
                .unwrap_or_default(),
            clients,
        });
    }
    RateLimit {
        name: object.name().to_owned(),
        total,
        identity,
        overrides,
    }
}
