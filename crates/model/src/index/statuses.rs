// SPDX-License-Identifier: Apache-2.0
//! The conditions and problems of each object, and the status that it has now. No derivation reads them.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use kinds::{Kind, Object, ObjectKey, ServiceEntryAddress};
use serde::Deserialize;

use crate::input::route::status::ParentStatus;
use crate::object::Problem;
use crate::status::{self, Condition};

/// What found a problem or a condition. Each origin replaces only its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Origin {
    /// The translation of an object that includes others, such as a VirtualService with delegates.
    Translation,
    /// The object alone.
    Fields,
    /// The objects that it refers to or conflicts with.
    References,
    /// The budget of its namespace.
    Budget,
    /// A proxy that rejected (NACKed) its resource.
    Rejection,
    /// The allocation of its addresses.
    Allocation,
    /// It is a Gateway that gets no Deployment from this control plane.
    Unmanaged,
    /// The periodic check for policy rules that cannot work.
    RuleCheck,
}

/// What one origin has found about an object.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Status {
    pub(crate) conditions: Vec<Condition>,
    pub(crate) parents: Vec<ParentStatus>,
    pub(crate) load_balancer: Option<Vec<String>>,
    pub(crate) problems: Vec<Problem>,
}

impl From<Vec<Problem>> for Status {
    fn from(problems: Vec<Problem>) -> Self {
        Self {
            problems,
            ..Self::default()
        }
    }
}

/// The desired and the current status of all objects.
#[derive(Debug, Default)]
pub(crate) struct Statuses {
    desired: BTreeMap<ObjectKey, Vec<(Origin, Status)>>,
    allocations: BTreeMap<ObjectKey, Vec<ServiceEntryAddress>>,
    targets: BTreeMap<ObjectKey, StatusTarget>,
    /// The objects whose status may have to be written.
    changed: BTreeSet<ObjectKey>,
}

impl Statuses {
    /// Replaces what one origin has found about an object.
    pub(crate) fn set(&mut self, object: &ObjectKey, origin: Origin, after: Status) {
        let none = Status::default();
        let before = self.get(object, origin).unwrap_or(&none);
        if *before == after {
            return;
        }
        if before.conditions != after.conditions
            || before.parents != after.parents
            || before.load_balancer != after.load_balancer
        {
            self.changed.insert(object.clone());
        }

        let statuses = self.desired.entry(object.clone()).or_default();
        statuses.retain(|(other, _)| *other != origin);
        if after != none {
            statuses.reserve_exact(1);
            statuses.push((origin, after));
            statuses.sort_by_key(|(origin, _)| *origin);
        } else if statuses.is_empty() {
            self.desired.remove(object);
        }
    }

    /// Replaces what one origin has found about all objects.
    pub(crate) fn set_all(&mut self, origin: Origin, after: BTreeMap<ObjectKey, Status>) {
        let is_obsolete =
            |object: &&ObjectKey| self.get(object, origin).is_some() && !after.contains_key(object);
        let obsolete: Vec<_> = self.desired.keys().filter(is_obsolete).cloned().collect();
        for object in obsolete {
            self.set(&object, origin, Status::default());
        }
        for (object, status) in after {
            self.set(&object, origin, status);
        }
    }

    pub(crate) fn get(&self, object: &ObjectKey, origin: Origin) -> Option<&Status> {
        let (_, status) = self
            .desired
            .get(object)?
            .iter()
            .find(|(other, _)| *other == origin)?;
        Some(status)
    }

    /// Sets the addresses of a ServiceEntry's hosts. `None` if it is deleted.
    pub(crate) fn set_allocation(
        &mut self,
        object: &ObjectKey,
        after: Option<Vec<ServiceEntryAddress>>,
    ) {
        let Some(after) = after else {
            self.allocations.remove(object);
            return;
        };
        if self.allocations.get(object) != Some(&after) {
            self.allocations.insert(object.clone(), after);
            self.changed.insert(object.clone());
        }
    }

    pub(crate) fn allocation(&self, object: &ObjectKey) -> Option<&[ServiceEntryAddress]> {
        self.allocations.get(object).map(Vec::as_slice)
    }

    /// Sets the current status of an object. `None` if it is deleted, or if its kind gets no conditions.
    pub(crate) fn set_target(&mut self, object: &ObjectKey, after: Option<StatusTarget>) {
        if self.targets.get(object) == after.as_ref() {
            return;
        }
        match after {
            Some(after) => self.targets.insert(object.clone(), after),
            None => self.targets.remove(object),
        };
        self.changed.insert(object.clone());
    }

    pub(crate) fn targets(&self) -> &BTreeMap<ObjectKey, StatusTarget> {
        &self.targets
    }

    pub(crate) fn conditions(&self, object: &ObjectKey) -> Vec<Condition> {
        let statuses = self.desired.get(object).into_iter().flatten();
        let desired = statuses.flat_map(|(_, status)| &status.conditions);
        let unknown_fields = self
            .targets
            .get(object)
            .and_then(|target| target.unknown_fields.as_ref());
        desired.chain(unknown_fields).cloned().collect()
    }

    pub(crate) fn parents(&self, object: &ObjectKey) -> &[ParentStatus] {
        self.get(object, Origin::References)
            .map_or(&[], |status| &status.parents)
    }

    /// The addresses of an Ingress. `None` unless this control plane serves it.
    pub(crate) fn load_balancer(&self, object: &ObjectKey) -> Option<&[String]> {
        self.get(object, Origin::References)?
            .load_balancer
            .as_deref()
    }

    /// The objects that have a status for any parent.
    pub(crate) fn with_parents(&self) -> impl Iterator<Item = &ObjectKey> {
        self.desired
            .keys()
            .filter(|object| !self.parents(object).is_empty())
    }

    /// The problems of these origins, by object.
    pub(crate) fn problems(
        &self,
        origins: &'static [Origin],
    ) -> impl Iterator<Item = (&ObjectKey, &Problem)> {
        self.desired.iter().flat_map(move |(object, statuses)| {
            let statuses = statuses
                .iter()
                .filter(|(origin, _)| origins.contains(origin));
            let problems = statuses.flat_map(|(_, status)| &status.problems);
            problems.map(move |problem| (object, problem))
        })
    }

    /// The objects whose status may have to be written, since the last call.
    pub(crate) fn take_changed(&mut self) -> BTreeSet<ObjectKey> {
        mem::take(&mut self.changed)
    }
}

/// An object that conditions are written to.
#[derive(Debug, Clone, PartialEq)]
pub struct StatusTarget {
    pub uid: String,
    /// The generation of its spec.
    pub generation: Option<i64>,
    /// Its current conditions, from all writers.
    pub conditions: Vec<kinds::Condition>,
    /// The host addresses in its current status.
    pub addresses: Vec<ServiceEntryAddress>,
    /// The addresses and host names in the current status of an Ingress.
    pub(crate) load_balancer: Vec<String>,
    /// Its current status entries from all controllers: a route's parents, or a policy's ancestors.
    pub parents: Vec<serde_json::Value>,
    /// Its resource version, if other controllers may write to the same list. Otherwise empty.
    pub resource_version: String,
    /// Whether it belongs to another control plane revision, so that it must have none of our conditions.
    pub(crate) other_revision: bool,
    /// The condition that lists its unknown fields. Security kinds list them in their own conditions.
    pub(crate) unknown_fields: Option<Condition>,
    /// The `status.targetRef` that the CRD of an HTTPLocalRateLimitPolicy requires.
    pub(crate) target_ref: Option<Box<serde_json::Value>>,
}

/// The fields that the control plane writes in the status of any kind.
#[derive(Default, Deserialize)]
#[serde(default)]
struct CurrentStatus {
    conditions: Vec<kinds::Condition>,
    addresses: Vec<ServiceEntryAddress>,
    #[serde(alias = "ancestors")]
    parents: Vec<serde_json::Value>,
}

impl StatusTarget {
    /// `None` if conditions are not written to the object's kind.
    pub(crate) fn new(object: &Object) -> Option<Self> {
        let kind = object.kind();
        if !kind.has_shared_status() {
            return None;
        }
        let json = object.status_json().ok();
        let current: CurrentStatus = json
            .and_then(|json| serde_json::from_value(json).ok())
            .unwrap_or_default();

        let metadata = object.metadata();
        let has_other_writers = kind.controller_status_list().is_some()
            || !current.conditions.iter().all(status::is_owned);
        let resource_version = metadata
            .resource_version
            .clone()
            .filter(|_| has_other_writers);
        let target_ref = match object {
            Object::HTTPLocalRateLimitPolicy(policy) => Some(Box::new(serde_json::json!({
                "group": kinds::linkerd::POLICY_GROUP,
                "kind": policy.spec.target_ref.kind,
                "name": policy.spec.target_ref.name,
            }))),
            _ => None,
        };

        Some(Self {
            uid: object.uid().to_owned(),
            generation: metadata.generation,
            conditions: current.conditions,
            addresses: if kind == Kind::ServiceEntry {
                current.addresses
            } else {
                Vec::new()
            },
            load_balancer: match object {
                Object::Ingress(ingress) => current_addresses(ingress),
                _ => Vec::new(),
            },
            parents: current.parents,
            resource_version: resource_version.unwrap_or_default(),
            other_revision: false,
            unknown_fields: status::unknown_fields(object),
            target_ref,
        })
    }

    /// The target for an object of another control plane revision.
    pub(crate) fn for_other_revision(object: &Object) -> Option<Self> {
        Some(Self {
            other_revision: true,
            unknown_fields: None,
            ..Self::new(object)?
        })
    }
}

fn current_addresses(ingress: &kinds::Ingress) -> Vec<String> {
    let balancer = ingress
        .status
        .iter()
        .flat_map(|status| &status.load_balancer);
    let entries = balancer.flat_map(|balancer| balancer.ingress.iter().flatten());
    entries
        .filter_map(|entry| entry.ip.clone().or(entry.hostname.clone()))
        .collect()
}
