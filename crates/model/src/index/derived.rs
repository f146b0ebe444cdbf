// SPDX-License-Identifier: Apache-2.0
//! The result of a derivation: xDS resources, and the status of its object.

use proto::security::{Action, Authorization, Rule, Scope};
use proto::workload as wire;

use super::budget::Charges;
use crate::input::route::status::ParentStatus;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::{Content, ResourceKey, ResourceType};
use crate::status::Condition;

/// The result of one derivation.
#[derive(Debug, Default)]
pub(crate) struct Derived<S = ()> {
    pub(crate) resources: Vec<Resource>,
    /// The object's status conditions.
    pub(crate) conditions: Vec<Condition>,
    /// A route's status for each parent.
    pub(crate) parents: Vec<ParentStatus>,
    /// The addresses of an Ingress that is served.
    pub(crate) load_balancer: Option<Vec<String>>,
    /// The object's problems that depend on other objects.
    pub(crate) problems: Vec<Problem>,
    /// What it takes of the budgets of namespaces.
    pub(crate) charges: Charges,
    /// What it stores for other derivations.
    pub(crate) stored: S,
}

impl<S: Default> Derived<S> {
    pub(crate) fn from_resources(resources: impl IntoIterator<Item = Resource>) -> Self {
        Self {
            resources: Vec::from_iter(resources),
            ..Self::default()
        }
    }

    pub(crate) fn from_conditions(conditions: impl IntoIterator<Item = Condition>) -> Self {
        Self {
            conditions: Vec::from_iter(conditions),
            ..Self::default()
        }
    }

    pub(crate) fn from_stored(stored: S) -> Self {
        Self {
            stored,
            ..Self::default()
        }
    }
}

/// An encoded xDS resource.
#[derive(Debug)]
pub(crate) struct Resource {
    pub(crate) key: ResourceKey,
    pub(crate) content: Content,
}

impl Resource {
    /// A resource for all clients.
    pub(crate) fn shared(kind: ResourceType, name: &str, message: &impl prost::Message) -> Self {
        Self {
            key: ResourceKey::new(kind, None, name),
            content: Content::Present(message.encode_to_vec().into()),
        }
    }

    /// A resource for the instances of one waypoint or ingress gateway.
    pub(crate) fn for_proxy(
        kind: ResourceType,
        proxy: &NamespacedName,
        name: &str,
        message: &impl prost::Message,
    ) -> Self {
        Self {
            key: ResourceKey::new(kind, Some(proxy.clone()), name),
            content: Content::Present(message.encode_to_vec().into()),
        }
    }

    pub(crate) fn workload(message: wire::Workload) -> Self {
        let uid = message.uid.clone();
        Self::address(&uid, wire::address::Type::Workload(message))
    }

    pub(crate) fn service(name: &str, message: wire::Service) -> Self {
        Self::address(name, wire::address::Type::Service(message))
    }

    pub(crate) fn authorization(name: &NamespacedName, message: &Authorization) -> Self {
        Self::shared(ResourceType::Authorization, &name.to_string(), message)
    }

    /// A policy that denies all connections to the workloads of its scope.
    pub(crate) fn denial(name: &NamespacedName, scope: Scope) -> Self {
        let policy = Authorization {
            name: name.name.to_string(),
            namespace: name.namespace.to_string(),
            scope: scope.into(),
            action: Action::Deny.into(),
            rules: vec![Rule::default()],
            ..Authorization::default()
        };
        Self::authorization(name, &policy)
    }

    fn address(name: &str, address: wire::address::Type) -> Self {
        let message = wire::Address {
            r#type: Some(address),
        };
        Self::shared(ResourceType::Address, name, &message)
    }
}
