// SPDX-License-Identifier: Apache-2.0
//! The policy resources of one namespace, indexed by what they apply to, so that no lookup scans all of a kind.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use kinds::Kind;
use kinds::labels::Selector;

use crate::resource::Resource;
use crate::selector::Labels;
use crate::size::Size;

/// What a resource may apply to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Target {
    Any,
    /// The Server or route of this name.
    Name(String),
    /// The Server, or all, that a mistaken route makes deny.
    Denying(Option<String>),
    /// The workloads or Servers that have this label, with this value if there is one.
    Label(String, Option<String>),
}

impl Target {
    /// The targets that cover an object with these labels.
    pub(crate) fn of_labels(labels: &Labels) -> impl Iterator<Item = Self> {
        labels.iter().flat_map(|(key, value)| {
            [None, Some(value.clone())].map(|value| Self::Label(key.clone(), value))
        })
    }
}

#[derive(Debug)]
pub(crate) struct Entry {
    pub resource: Resource,
    pub size: Size,
    targets: Vec<Target>,
}

/// The resources of one kind.
#[derive(Debug, Default)]
pub(crate) struct Resources {
    by_name: BTreeMap<String, Entry>,
    by_target: HashMap<Target, BTreeSet<String>>,
}

pub(crate) type ByKind = BTreeMap<Kind, Resources>;

impl Resources {
    pub(crate) fn is_empty(&self) -> bool {
        self.by_name.is_empty()
    }

    pub(crate) fn get(&self, name: &str) -> Option<&Entry> {
        self.by_name.get(name)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &Resource)> {
        self.by_name
            .iter()
            .map(|(name, entry)| (name.as_str(), &entry.resource))
    }

    /// The resources that may apply to one of these targets. The caller checks each.
    pub(crate) fn candidates(
        &self,
        targets: impl Iterator<Item = Target>,
    ) -> impl Iterator<Item = (&str, &Resource)> {
        let lists = targets
            .chain([Target::Any])
            .filter_map(|target| self.by_target.get(&target));
        lists
            .flatten()
            .map(|name| (name.as_str(), &self.by_name[name].resource))
    }

    pub(crate) fn insert(&mut self, name: &str, resource: Resource) {
        let targets = self.targets_of(&resource);
        for target in &targets {
            self.by_target
                .entry(target.clone())
                .or_default()
                .insert(name.to_owned());
        }
        let size = Size::of(&resource);
        self.by_name.insert(
            name.to_owned(),
            Entry {
                resource,
                size,
                targets,
            },
        );
    }

    pub(crate) fn remove(&mut self, name: &str) -> Option<Resource> {
        let entry = self.by_name.remove(name)?;
        for target in &entry.targets {
            if let Some(names) = self.by_target.get_mut(target) {
                names.remove(name);
                if names.is_empty() {
                    self.by_target.remove(target);
                }
            }
        }
        Some(entry.resource)
    }

    fn targets_of(&self, resource: &Resource) -> Vec<Target> {
        let named = |name: Option<&String>| name.cloned().map_or(Target::Any, Target::Name);
        match resource {
            Resource::Server(server) => match (&server.pods, &server.external_workloads) {
                (Some(selector), None) | (None, Some(selector)) => self.rarest_label(selector),
                _ => vec![Target::Any],
            },
            Resource::ServerAuthorization(authorization) => match &authorization.server {
                Some(server) => vec![Target::Name(server.clone())],
                None => self.rarest_label(&authorization.selector),
            },
            Resource::AuthorizationPolicy(policy) => {
                vec![named(policy.target.as_ref().map(|(_, name)| name))]
            }
            Resource::RateLimit(limit) => vec![Target::Name(limit.server.clone())],
            Resource::Route(route) => {
                let parents = route
                    .parents
                    .iter()
                    .map(|parent| Target::Name(parent.name.clone()));
                let denying = route.denying_servers.iter().cloned().map(Target::Denying);
                match route.refusal {
                    Some(_) => denying.collect(),
                    None => parents.chain(denying).collect(),
                }
            }
            Resource::MeshTls(_) | Resource::Networks(_) => Vec::new(),
        }
    }

    /// Of the labels that a selector requires, the one that the fewest resources are listed under. The choice depends on
    /// the order of events, and affects only speed.
    fn rarest_label(&self, selector: &Selector) -> Vec<Target> {
        let choices = selector
            .required_labels()
            .map(|(key, values)| match values {
                Some(values) => values
                    .iter()
                    .map(|value| Target::Label(key.to_owned(), Some(value.clone())))
                    .collect(),
                None => vec![Target::Label(key.to_owned(), None)],
            });
        let listed = |target| self.by_target.get(&target).map_or(0, BTreeSet::len);
        choices
            .min_by_key(|targets: &Vec<Target>| targets.iter().cloned().map(listed).sum::<usize>())
            .unwrap_or_else(|| vec![Target::Any])
    }
}
