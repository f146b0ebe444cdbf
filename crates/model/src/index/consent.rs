// SPDX-License-Identifier: Apache-2.0
//! Decides whether an object may use or change something of another namespace.
//!
//! | object | target | consent |
//! |---|---|---|
//! | Gateway, ListenerSet | Secret, ConfigMap | a ReferenceGrant |
//! | Gateway API route at a gateway | the Service or ServiceEntry that a backend resolves to | a ReferenceGrant |
//! | route, ListenerSet | Gateway, ListenerSet | its `allowedRoutes` or `allowedListeners` |
//! | Istio Gateway | gateway pods | the operator |
//! | Ingress | a host of another namespace | see `ingress::kubernetes::hosts` |
//! | gateway pods | the Secret of an Ingress | the operator's namespace, or a ReferenceGrant |
//! | network or east-west Gateway | traffic between networks | the operator |
//! | VirtualService | service | the service uses a waypoint of that namespace |
//!
//! A check takes the resolved target, because a name can be an alias. Two rules need no state, and are with their
//! inputs: a waypoint's `allowedRoutes`, and the namespaces in the hosts of an Istio Gateway.

use kinds::Kind;

use super::engine::Links;
use super::routes::backends::{Backend, find_backend};
use super::state::{Change, Component, Settings, State};
use super::workloads::hosts::service_of_host;
use crate::consent::IstioGatewayScope;
use crate::input::gateway_api::gateway::{AllowedNamespaces, SameNamespace};
use crate::input::route::{Reference, ResolveError, RouteId};
use crate::input::waypoint::binding::Binding;
use crate::object::NamespacedName;

/// The Gateway API's reason for a reference without a ReferenceGrant.
pub(crate) const NOT_PERMITTED: &str = "RefNotPermitted";

/// The ReferenceGrants.
#[derive(Debug, Default)]
pub(crate) struct ReferenceGrants {
    by_entry: Links<GrantEntry, NamespacedName>,
}

/// An entry of `from` or `to`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct GrantEntry {
    /// That of the grant.
    namespace: String,
    /// `KIND/GROUP`.
    kind: String,
    side: GrantSide,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum GrantSide {
    From { namespace: String },
    To { name: Option<String> },
}

impl Component for ReferenceGrants {
    const KINDS: &[Kind] = &[Kind::ReferenceGrant];

    fn apply(&mut self, change: &mut Change<'_>) {
        let entry = |kind: &str, group: &str, side| GrantEntry {
            namespace: change.name.namespace.to_string(),
            kind: format!("{kind}/{group}"),
            side,
        };

        let mut entries = Vec::new();
        if let Some(grant) = change.object::<kinds::ReferenceGrant>() {
            for from in &grant.spec.from {
                let namespace = from.namespace.clone();
                entries.push(entry(
                    &from.kind,
                    &from.group,
                    GrantSide::From { namespace },
                ));
            }
            for to in &grant.spec.to {
                let name = to.name.clone();
                entries.push(entry(&to.kind, &to.group, GrantSide::To { name }));
            }
        }
        self.by_entry.set(change.name, entries, change.work);
    }
}

/// The object that holds a reference.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Referrer<'a> {
    pub(crate) kind: Kind,
    pub(crate) namespace: &'a str,
}

/// Checks that a reference stays within its namespace, or that a ReferenceGrant permits it.
pub(crate) fn permit_reference(
    state: &State,
    from: Referrer<'_>,
    kind: Kind,
    target: &NamespacedName,
) -> Result<(), String> {
    if *target.namespace == *from.namespace {
        return Ok(());
    }

    let entry = |kind: Kind, side| GrantEntry {
        namespace: target.namespace.to_string(),
        kind: format!("{}/{}", kind.name(), kind.group()),
        side,
    };
    let namespace = from.namespace.to_owned();
    let source = entry(from.kind, GrantSide::From { namespace });
    for name in [None, Some(target.name.to_string())] {
        let target = entry(kind, GrantSide::To { name });
        if state
            .ingress
            .grants
            .by_entry
            .has_common_value([&source, &target])
        {
            return Ok(());
        }
    }

    let plural = if from.kind == Kind::Ingress {
        "es"
    } else {
        "s"
    };
    Err(format!(
        "no ReferenceGrant lets {}{plural} in {} refer to {kind} {target}",
        from.kind, from.namespace
    ))
}

/// Checks that a route at a gateway may publish a backend, which the gateway calls with its own identity.
pub(crate) fn permit_backend(
    state: &State,
    route: &RouteId,
    reference: &Reference,
    gateway_namespace: &str,
) -> Result<(), ResolveError> {
    // As in Istio. The consent for a VirtualService is that of the Gateway, which names the namespaces that may use it.
    if route.kind == Kind::VirtualService {
        return Ok(());
    }
    let from = Referrer {
        kind: route.kind,
        namespace: &route.name.namespace,
    };
    let permit = |kind, name: &NamespacedName| {
        permit_reference(state, from, kind, name)
            .map_err(|message| ResolveError::new(NOT_PERMITTED, message))
    };

    // Also for a Service that does not exist, so that a status does not tell which do.
    if let Reference::Service { name, .. } = reference {
        permit(Kind::Service, name)?;
    }
    let Some(Ok(Backend {
        namespace, host, ..
    })) = find_backend(state, route, reference, gateway_namespace)
    else {
        return Ok(());
    };
    if let Some(service) = service_of_host(state, &host)
        && *service.namespace == *namespace
    {
        return permit(Kind::Service, &service);
    }

    // An entry without workloads only describes an external host, which any namespace could describe itself.
    match state
        .workloads
        .entries
        .claimants_in(&host, namespace)
        .next()
    {
        Some((name, entry)) if !(entry.endpoints.is_empty() && entry.selector.is_empty()) => {
            permit(Kind::ServiceEntry, name)
        }
        _ => Ok(()),
    }
}

/// Checks that the client certificate of a DestinationRule in the namespace `owner` may be presented to a host of another.
///
/// A rule applies by name. A second ServiceEntry for that name would get the certificate without the first one's policies.
pub(crate) fn permit_client_certificate(
    state: &State,
    owner: &str,
    host: &str,
    namespace: &str,
) -> Result<(), String> {
    let entries = &state.workloads.entries;
    if owner == namespace || entries.oldest_claimant(host, namespace).is_none() {
        return Ok(());
    }

    let oldest = || Some(entries.claimants(host).next()?.0);
    let intended = entries.oldest_claimant(host, owner).or_else(oldest);
    let is_named = state
        .routes
        .destination_rules
        .of_host(owner, host)
        .next()
        .is_some();
    if is_named && intended.is_some_and(|entry| *entry.namespace == *namespace) {
        return Ok(());
    }
    Err(format!(
        "the client certificate of namespace {owner} is not for the ServiceEntry in {namespace}"
    ))
}

/// Checks that a route at a gateway may publish an external host that the gateway calls with a client certificate.
pub(crate) fn permit_authenticated_backend(
    state: &State,
    route: &RouteId,
    host: &str,
    namespace: &str,
) -> Result<(), ResolveError> {
    let entry = state.workloads.entries.oldest_claimant(host, namespace);
    let Some(entry) = entry.filter(|_| route.kind != Kind::VirtualService) else {
        return Ok(());
    };
    let from = Referrer {
        kind: route.kind,
        namespace: &route.name.namespace,
    };
    permit_reference(state, from, Kind::ServiceEntry, entry)
        .map_err(|message| ResolveError::new(NOT_PERMITTED, message))
}

/// Whether `allowed`, a field of `owner`, admits the objects of a namespace.
pub(crate) fn admits(
    state: &State,
    allowed: &AllowedNamespaces,
    owner: &NamespacedName,
    namespace: &str,
) -> bool {
    let same = if *owner.namespace == *namespace {
        SameNamespace::Yes
    } else {
        SameNamespace::No
    };
    allowed.allows(same, &state.workloads.namespaces.labels(namespace))
}

/// Checks that an Istio Gateway may configure a gateway that its selector matches, and so use that gateway's Secrets.
pub(crate) fn permit_istio_gateway(
    state: &State,
    object: &NamespacedName,
    gateway: &NamespacedName,
) -> Result<(), &'static str> {
    let spec = state.ingress.gateways.objects().get(gateway);
    if spec.is_some_and(|spec| spec.class == crate::wellknown::EAST_WEST_CLASS) {
        return Err("an east-west gateway serves only the listeners of its own Gateway");
    }
    if object.namespace == gateway.namespace {
        return Ok(());
    }
    let is_managed = spec.is_some_and(|spec| !spec.is_deployed_manually);

    match state.settings.consent().istio_gateways {
        IstioGatewayScope::OwnNamespace => Err(
            "gateways take Istio Gateways only from their own namespace (PILOT_SCOPE_GATEWAY_TO_NAMESPACE)",
        ),
        IstioGatewayScope::Unmanaged if is_managed => Err(
            "a gateway that the control plane deploys takes Istio Gateways only from its own namespace (PILOT_ENABLE_STRICT_GATEWAY_MERGING)",
        ),
        IstioGatewayScope::Unmanaged | IstioGatewayScope::All => Ok(()),
    }
}

/// Checks that a gateway may get the key of an Ingress. Any namespace can run pods with the label that selects them.
pub(crate) fn permit_ingress_key(
    state: &State,
    gateway: &NamespacedName,
    secret: &NamespacedName,
) -> Result<(), String> {
    let installation = &state.settings.startup.installation;
    if *gateway.namespace == *installation.ingress_namespace
        || installation.consent.is_operator(&gateway.namespace)
    {
        return Ok(());
    }
    let from = Referrer {
        kind: Kind::Gateway,
        namespace: &gateway.namespace,
    };
    permit_reference(state, from, Kind::Secret, secret)
}

/// Whether a Gateway of this or of a remote cluster may be the way into a network.
pub(crate) fn is_network_gateway_allowed(settings: &Settings, gateway: &NamespacedName) -> bool {
    settings
        .consent()
        .check_network_gateway(&gateway.namespace)
        .is_ok()
}

/// Whether a VirtualService is in the namespace of a service or of one of its waypoints.
pub(crate) fn may_route_service(id: &RouteId, service_namespace: &str, binding: &Binding) -> bool {
    *id.name.namespace == *service_namespace
        || binding
            .gateways()
            .any(|gateway| gateway.namespace == id.name.namespace)
}
