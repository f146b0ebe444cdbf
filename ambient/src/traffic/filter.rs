// SPDX-License-Identifier: Apache-2.0
//! Selects traffic by namespace, workload or service, in kubectl's `KIND/NAME` notation.

use std::str::FromStr;

use clap::ValueEnum;

use super::resource::{Kind, Resource};
use super::sample::{Name, Path};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Grouping {
    #[value(aliases = ["namespace", "ns"])]
    Namespaces,
    #[value(aliases = [
        "workload", "deployments", "deployment", "deploy", "statefulsets", "statefulset", "sts", "daemonsets",
        "daemonset", "ds",
    ])]
    Workloads,
    #[value(aliases = ["service", "svc"])]
    Services,
    #[value(alias = "route")]
    Routes,
}

/// A [`Resource`] that metrics can tell apart. Without a namespace, it matches in all of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Selector {
    pub(crate) kind: Grouping,
    pub(crate) namespace: Option<String>,
    pub(crate) name: String,
}

impl FromStr for Selector {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let Resource {
            kind,
            namespace,
            name,
        } = text.parse()?;
        let kind = match kind {
            Kind::Namespace => Grouping::Namespaces,
            Kind::Workload => Grouping::Workloads,
            Kind::Service => Grouping::Services,
            Kind::Pod => {
                return Err("metrics do not name pods; select the pod's workload".to_owned());
            }
        };
        Ok(Self {
            kind,
            namespace,
            name,
        })
    }
}

impl Selector {
    /// `None` for a route.
    pub(crate) fn resource(&self) -> Option<Resource> {
        let kind = match self.kind {
            Grouping::Namespaces => return Some(Resource::namespace(&self.name)),
            Grouping::Workloads => Kind::Workload,
            Grouping::Services => Kind::Service,
            Grouping::Routes => return None,
        };
        Some(Resource {
            kind,
            namespace: self.namespace.clone(),
            name: self.name.clone(),
        })
    }

    /// Whether it selects this workload or service, or its namespace.
    pub(super) fn matches(&self, object: &Name) -> bool {
        match self.kind {
            Grouping::Namespaces => self.name == object.namespace,
            _ => {
                let namespace = self.namespace.as_ref();
                self.name == object.name && namespace.is_none_or(|name| *name == object.namespace)
            }
        }
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Filter {
    pub(crate) namespace: Option<String>,
    /// The name of a row. For a route, the name of its object or of its service.
    pub(crate) name: Option<String>,
    /// A namespace or a workload.
    pub(crate) from: Option<Selector>,
    pub(crate) to: Option<Selector>,
}

impl Filter {
    pub(super) fn has_namespace(&self, namespace: &str) -> bool {
        self.namespace.as_ref().is_none_or(|name| name == namespace)
    }

    /// Whether it includes the calls of this workload to hosts outside the cluster.
    pub(crate) fn has_external_calls_of(&self, client: &Name) -> bool {
        self.to.is_none()
            && self.has_namespace(&client.namespace)
            && self.from.as_ref().is_none_or(|from| from.matches(client))
    }

    /// Applies `from` and `to`.
    pub(super) fn has_ends(&self, path: &Path) -> bool {
        let is_destination = |to: &Selector| match to.kind {
            Grouping::Services => path.service.as_ref().is_some_and(|name| to.matches(name)),
            _ => to.matches(&path.destination.workload),
        };
        (self.from.as_ref()).is_none_or(|from| from.matches(&path.source.workload))
            && self.to.as_ref().is_none_or(is_destination)
    }
}
