// SPDX-License-Identifier: Apache-2.0
//! The Gateways and ListenerSets that a route names as parents, and the hostnames that it shares with a listener.

use kinds::{Kind, ParentReference};

use super::listener::{Listener, Refusal, UNSUPPORTED_VALUE, parse_hostname, qualify};
use super::routes::guard;
use crate::input::route::reference::gateway_kind;
use crate::input::route::specificity;
use crate::object::{NamespacedName, Problem};

/// What a route asks of ingress gateways.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Attachment {
    pub parents: Vec<GatewayParent>,
    /// In lower case. An invalid one keeps the route from attaching, as the route might otherwise match any host.
    pub hostnames: Result<Vec<String>, Refusal>,
    /// The mistakes that no parent's status can show.
    pub problems: Vec<Problem>,
}

/// A reference to a Gateway or a ListenerSet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct GatewayParent {
    /// The reference as written, for the route's status.
    pub reference: ParentReference,
    pub kind: Kind,
    pub name: NamespacedName,
}

impl GatewayParent {
    /// Parses a reference of an object in this namespace. `None` for other kinds of parent.
    pub(crate) fn parse(reference: &ParentReference, namespace: &str) -> Option<Self> {
        Some(Self {
            kind: gateway_kind(reference)?,
            name: qualify(reference.namespace.as_deref(), namespace, &reference.name),
            reference: reference.clone(),
        })
    }

    /// Whether its `sectionName` and `port` select a listener.
    pub(crate) fn selects(&self, listener: &Listener) -> bool {
        let (section, port) = (self.reference.section_name.as_deref(), self.reference.port);
        section.is_none_or(|name| name.is_empty() || name == listener.name)
            && port.is_none_or(|port| port == i64::from(listener.port))
    }
}

/// Parses the attachment of a route. `None` if it has no Gateway or ListenerSet parent.
pub(crate) fn parse(route: &kinds::Object) -> Option<Attachment> {
    let (references, hostnames) = match route {
        kinds::Object::HTTPRoute(route) => (&route.spec.parent_refs, &route.spec.hostnames[..]),
        kinds::Object::GRPCRoute(route) => (&route.spec.parent_refs, &route.spec.hostnames[..]),
        kinds::Object::TLSRoute(route) => (&route.spec.parent_refs, &route.spec.hostnames[..]),
        kinds::Object::TCPRoute(route) => (&route.spec.parent_refs, &[][..]),
        kinds::Object::UDPRoute(route) => (&route.spec.parent_refs, &[][..]),
        _ => return None,
    };
    let mut problems = Vec::new();
    for (position, reference) in references.iter().enumerate() {
        if let Some(kind) = guard::intended_kind(reference) {
            let reason = format!(
                "is not a {kind} of the group gateway.networking.k8s.io: check its kind and group"
            );
            problems.push(Problem::new(format!("spec.parentRefs[{position}]"), reason));
        }
    }

    let hostnames = hostnames.iter().enumerate().map(|(position, text)| {
        parse_hostname(text).ok_or_else(|| {
            let message = format!("spec.hostnames[{position}]: {text:?} is not a valid hostname");
            Refusal::new(UNSUPPORTED_VALUE, message)
        })
    });
    let mut hostnames: Result<Vec<_>, _> = hostnames.collect();

    let mut references = references.clone();
    if let kinds::Object::HTTPRoute(route) = route
        && guard::has_guard(route)
    {
        references = guard::parents(route);
        let intended = guard::hostnames(route);
        if !intended.is_empty()
            && let Err(refusal) = std::mem::replace(&mut hostnames, Ok(intended))
        {
            let reason = format!(
                "{}; the route keeps the hosts that can be read",
                refusal.message
            );
            problems.push(Problem::new("spec.hostnames", reason));
        }
    }

    let mut parents = Vec::new();
    for reference in &references {
        let parent = GatewayParent::parse(reference, route.namespace());
        parents.extend(parent.filter(|parent| !parents.contains(parent)));
    }
    (!parents.is_empty() || !problems.is_empty()).then_some(Attachment {
        parents,
        hostnames,
        problems,
    })
}

/// The hostnames of a route that intersect a listener's. `None` if the route has some and none does.
///
/// They are not narrowed to the listener's, because routes are ranked by the hostnames that they declare.
pub(crate) fn shared_hostnames(route: &[String], listener: &str) -> Option<Vec<String>> {
    let intersects = |host: &&String| {
        listener.is_empty()
            || **host == listener
            || specificity(listener, host).is_some()
            || specificity(host, listener).is_some()
    };
    let shared: Vec<_> = route.iter().filter(intersects).cloned().collect();
    (route.is_empty() || !shared.is_empty()).then_some(shared)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_intersects_longer_names_and_wildcards_but_not_its_suffix() {
        for (route, listener, expected) in [
            ("a.shop.com", "", true),
            ("a.shop.com", "a.shop.com", true),
            ("a.b.shop.com", "*.shop.com", true),
            ("*.com", "a.shop.com", true),
            ("*.com", "*.shop.com", true),
            ("*.a.shop.com", "*.shop.com", true),
            ("*.shop.com", "*.shop.com", true),
            ("shop.com", "*.shop.com", false),
            ("*.shop.com", "shop.com", false),
            ("a.workshop.com", "*.shop.com", false),
            ("a.shop.com", "b.shop.com", false),
        ] {
            let route = vec![route.to_owned()];
            let shared = shared_hostnames(&route, listener);
            assert_eq!(shared, expected.then_some(route), "{listener}");
        }
        assert_eq!(shared_hostnames(&[], "a.shop.com"), Some(Vec::new()));
    }
}
