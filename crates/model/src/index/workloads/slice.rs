// SPDX-License-Identifier: Apache-2.0
//! EndpointSlices: the pods that they refer to, and a Workload for each of their other endpoints.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;
use proto::workload as wire;

use super::size::{self, Admission};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, Table};
use crate::index::remote::derive::add_shared_names;
use crate::index::state::{Change, Component, State};
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::slice::{self, Slice};
use crate::input::linkerd::external_workload;
use crate::object::{NamespacedName, Problem, annotation};
use crate::output::xds::workload;

/// On the endpoints of a Service that Linkerd mirrors from another cluster.
const MIRROR_IDENTITY: &str = "mirror.linkerd.io/remote-gateway-identity";

/// The EndpointSlices, by Service and by pod.
#[derive(Debug, Default)]
pub(crate) struct Slices {
    objects: Table<NamespacedName, Slice>,
    by_service: Links<NamespacedName, NamespacedName>,
    /// The names of the slices that refer to each pod, in its namespace. A list is smaller than a set, and nearly every
    /// pod has one.
    by_pod: Table<NamespacedName, Box<[Arc<str>]>>,
}

impl Slices {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, Slice> {
        &self.objects
    }

    pub(crate) fn of_service(
        &self,
        service: &NamespacedName,
    ) -> impl Iterator<Item = (&NamespacedName, &Slice)> {
        self.by_service
            .get(service)
            .filter_map(|name| self.objects.get_key_value(name))
    }

    /// Whether any slice refers to a pod of this name.
    pub(crate) fn refers_to(&self, pod: &NamespacedName) -> bool {
        self.by_pod.contains_key(pod)
    }

    /// The slices that refer to this pod by name and UID.
    pub(crate) fn referencing(&self, name: &NamespacedName, pod: &Pod) -> Vec<&Slice> {
        let names = self.by_pod.get(name).into_iter().flatten();
        let slices = names.filter_map(|slice| {
            self.objects
                .get(&NamespacedName::new(name.namespace.clone(), slice.clone()))
        });
        let has_pod = |slice: &&Slice| {
            slice
                .pods
                .iter()
                .any(|other| *other.name == *name.name && other.uid == pod.uid)
        };
        slices.filter(has_pod).collect()
    }
}

impl Component for Slices {
    const KINDS: &[Kind] = &[Kind::EndpointSlice];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let in_namespace = |other: &str| NamespacedName::new(name.namespace.clone(), other);

        // The endpoints of Linkerd's own slices are ExternalWorkloads. As bare addresses, they would be dialled in
        // plaintext.
        let has_linkerd = change.settings.linkerd().is_some();
        let object = change.object::<kinds::EndpointSlice>();
        let object =
            object.filter(|object| !(has_linkerd && external_workload::is_own_slice(object)));
        let mut after = object
            .and_then(|object| slice::parse(object))
            .map(|parsed| change.accept(parsed));
        if let (Some(after), Some(object), true) = (&mut after, object, has_linkerd) {
            after.details = slice::details(object);
            if annotation(&object.metadata, MIRROR_IDENTITY).is_some() {
                after.endpoints.clear();
                let reason = "are left out, because Linkerd's multi-cluster gateway is not supported; link the clusters with `ambient cluster link`";
                change.problems.push(Problem::new("endpoints", reason));
            }
        }

        let old_pods = pod_names(self.objects.get(name));
        let new_pods = pod_names(after.as_ref());
        for pod in old_pods.symmetric_difference(&new_pods) {
            let key = in_namespace(pod);
            let mut slices = self
                .by_pod
                .get(&key)
                .map_or_else(Vec::new, |slices| slices.to_vec());
            slices.retain(|slice| *slice != name.name);
            if new_pods.contains(pod) {
                slices.push(name.name.clone());
                slices.sort_unstable();
            }
            self.by_pod.set(
                &key,
                (!slices.is_empty()).then(|| slices.into()),
                change.work,
            );
        }

        let service = after.as_ref().map(|slice| in_namespace(&slice.service));
        self.by_service.set(name, service, change.work);
        if after
            .as_ref()
            .is_some_and(|slice| !slice.endpoints.is_empty())
        {
            change.work.ensure(SliceResources(name.clone()));
        }
        self.objects.set(name, after, change.work);
    }
}

fn pod_names(slice: Option<&Slice>) -> BTreeSet<&str> {
    let pods = slice.into_iter().flat_map(|slice| &slice.pods);
    pods.map(|pod| pod.name.as_str()).collect()
}

/// The Address resources of a slice's endpoints that are not pods.
#[derive(Debug, PartialEq, Eq, Hash)]
struct SliceResources(NamespacedName);

impl Derivation for SliceResources {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        let slice = state.workloads.slices.objects.get(&self.0)?;
        let mut derived = Derived::default();

        let object = || self.0.key(Kind::EndpointSlice);
        let bytes = slice.endpoints.len() * slice.ports.len() * size::PORT_BYTES;
        let admission = Admission::charge(state, &mut derived.charges, object, None, bytes);
        if admission == Admission::Admitted {
            let workloads = build_workloads(state, &self.0, slice).into_iter();
            derived.resources = workloads.map(Resource::workload).collect();
        }
        Some(derived)
    }
}

/// A Workload for each endpoint that is not a pod. Empty if the slice's Service does not exist, or over the budget.
pub(crate) fn slice_workloads(
    state: &State,
    name: &NamespacedName,
    slice: &Slice,
) -> Vec<wire::Workload> {
    match Admission::of(state, &name.key(Kind::EndpointSlice)) {
        Admission::Admitted => build_workloads(state, name, slice),
        Admission::Refused => Vec::new(),
    }
}

fn build_workloads(state: &State, name: &NamespacedName, slice: &Slice) -> Vec<wire::Workload> {
    let service_name = NamespacedName::new(name.namespace.clone(), slice.service.as_str());
    let Some(service) = state.workloads.services.get(&service_name) else {
        return Vec::new();
    };

    let workloads = slice.endpoints.iter().map(|endpoint| {
        let input = workload::SliceInput {
            slice_name: name,
            slice,
            endpoint,
            service,
            network: state.network(),
        };
        let mut message = workload::slice_endpoint(state.mesh(), input);
        add_shared_names(state, &service_name, &mut message);
        message
    });
    workloads.collect()
}
