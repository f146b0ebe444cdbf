// SPDX-License-Identifier: Apache-2.0
//! Ingress gateways as Istio's kinds see them: workloads that selectors match. A gateway is a Gateway API Gateway, or a
//! Deployment that runs the proxy in gateway mode without one. A selector matches a gateway if it matches any of its pods.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;

use super::findings::{check_deny_rules, check_servers};
use super::gateway::GatewayListeners;
use super::host_owners::is_trusted;
use super::istio_listeners::{Listeners, Planner};
use super::kubernetes::listeners::{HostClaims, IngressPlanner, serves_ingresses};
use super::listeners::ResolvedGateway;
use super::takeovers;
use crate::finding::Code;
use crate::index::budget::Charges;
use crate::index::consent::permit_istio_gateway;
use crate::index::engine::{Links, ScopeKey, Table, Work};
use crate::index::findings::{Findings, add_finding};
use crate::index::state::{Change, Component, State};
use crate::input::gateway_api::names::label_value;
use crate::input::istio::topology::Topology;
use crate::input::kubernetes::pod::{self, Pod, PodPhase};
use crate::object::{Labels, NamespacedName, Problem, selects};
use crate::wellknown;

/// Begins the name of a gateway that has no Gateway object. No object's name has a colon.
const WORKLOAD_PREFIX: &str = "workload:";

/// Each gateway reads every object that selects it. So a namespace may have many gateways, or many objects that select each
/// one, but not both.
const MANY_GATEWAYS: usize = 32;
const MAX_SELECTING_OBJECTS: usize = 64;

/// The pods of each ingress gateway, and what is derived from them.
#[derive(Debug, Default)]
pub(crate) struct GatewayWorkloads {
    /// The active pods that claim to be instances of each gateway, by the name in their label.
    pods: Links<NamespacedName, NamespacedName>,
    workloads: Table<NamespacedName, GatewayWorkload>,
    /// The labels of each workload again. Policies read these, and so do not depend on listeners.
    labels: Table<NamespacedName, LabelSets>,
    by_namespace: Links<Arc<str>, NamespacedName>,
    by_label: Links<ScopeKey, NamespacedName>,
    /// The gateways that each Istio Gateway configures.
    by_istio_gateway: Links<NamespacedName, NamespacedName>,
    /// The gateways that have each Ingress.
    by_ingress: Links<NamespacedName, NamespacedName>,
}

/// The distinct label sets of a gateway's pods.
type LabelSets = BTreeSet<Arc<Labels>>;

/// What an ingress gateway's pods and the Istio Gateways that select them add up to.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct GatewayWorkload {
    labels: LabelSets,
    pub(crate) topology: Topology,
    /// The longest `terminationDrainDuration` of its pods, or else the mesh's.
    pub(crate) drain_millis: Option<u32>,
    pub(crate) listeners: Listeners,
}

impl GatewayWorkloads {
    /// Those of all ingress gateways.
    pub(crate) fn all(&self) -> &Table<NamespacedName, GatewayWorkload> {
        &self.workloads
    }

    /// Those that an Istio Gateway configures.
    pub(crate) fn configured_by(
        &self,
        object: &NamespacedName,
    ) -> impl Iterator<Item = (&NamespacedName, &GatewayWorkload)> {
        let gateways = self.by_istio_gateway.get(object);
        gateways.filter_map(|gateway| self.workloads.get_key_value(gateway))
    }

    /// Those that have an Ingress.
    pub(crate) fn serving_ingress(
        &self,
        ingress: &NamespacedName,
    ) -> impl Iterator<Item = (&NamespacedName, &GatewayWorkload)> {
        let gateways = self.by_ingress.get(ingress);
        gateways.filter_map(|gateway| self.workloads.get_key_value(gateway))
    }

    pub(crate) fn contains(&self, gateway: &NamespacedName) -> bool {
        self.labels.contains_key(gateway)
    }

    pub(crate) fn pods_of(
        &self,
        gateway: &NamespacedName,
    ) -> impl Iterator<Item = &NamespacedName> {
        if gateway.name.starts_with(WORKLOAD_PREFIX) {
            return self.pods.get(gateway);
        }
        self.pods.get(&NamespacedName::new(
            gateway.namespace.clone(),
            label_value(&gateway.name),
        ))
    }

    /// Whether the name is that of a gateway that has pods but no Gateway object.
    pub(crate) fn has_no_object(&self, name: &NamespacedName) -> bool {
        name.name.starts_with(WORKLOAD_PREFIX) && self.pods.contains_key(name)
    }

    /// Whether a selector in the gateway's namespace or the root namespace matches it.
    pub(crate) fn is_selected(&self, selector: &Labels, gateway: &NamespacedName) -> bool {
        self.label_sets(gateway)
            .any(|labels| selects(selector, labels))
    }

    pub(crate) fn label_sets(&self, gateway: &NamespacedName) -> impl Iterator<Item = &Labels> {
        self.labels
            .get(gateway)
            .into_iter()
            .flatten()
            .map(|labels| &**labels)
    }

    /// The gateways of a namespace, or of [`ScopeKey::ANY_NAMESPACE`], that a selector matches.
    pub(crate) fn selected(&self, namespace: &str, selector: &Labels) -> Vec<&NamespacedName> {
        let candidates = self
            .by_label
            .get(&ScopeKey::rarest(&self.by_label, namespace, selector));
        candidates
            .filter(|gateway| selector.is_empty() || self.is_selected(selector, gateway))
            .collect()
    }

    /// Whether a gateway is over [`MAX_SELECTING_OBJECTS`]. It then has no labels, so that no object selects it.
    pub(crate) fn is_refused(&self, gateway: &NamespacedName) -> bool {
        self.labels.get(gateway).is_some_and(BTreeSet::is_empty)
    }

    /// The Secrets that Istio Gateways refer to, by the namespace of the Istio Gateway.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = (&Arc<str>, &BTreeSet<NamespacedName>)> {
        self.workloads
            .values()
            .flat_map(|workload| &workload.listeners.secrets)
    }

    pub(crate) fn set(
        &mut self,
        gateway: &NamespacedName,
        after: Option<GatewayWorkload>,
        work: &mut Work,
    ) {
        self.labels.set(
            gateway,
            after.as_ref().map(|workload| workload.labels.clone()),
            work,
        );
        let mut keys = Vec::new();
        for labels in after.iter().flat_map(|workload| &workload.labels) {
            keys.extend(ScopeKey::all_of(&gateway.namespace, labels));
            keys.extend(ScopeKey::all_of(ScopeKey::ANY_NAMESPACE, labels));
        }
        self.by_label.set(gateway, keys, work);
        self.by_namespace.set(
            gateway,
            after.as_ref().map(|_| gateway.namespace.clone()),
            work,
        );

        let objects = after
            .iter()
            .flat_map(|workload| workload.listeners.objects.keys());
        self.by_istio_gateway.set(gateway, objects.cloned(), work);
        let ingresses = after
            .iter()
            .flat_map(|workload| workload.listeners.ingresses.keys());
        self.by_ingress.set(gateway, ingresses.cloned(), work);
        self.workloads.set(gateway, after, work);
    }
}

impl Component for GatewayWorkloads {
    const KINDS: &[Kind] = &[Kind::Pod];

    fn apply(&mut self, change: &mut Change<'_>) {
        // Few pods run a gateway, and only those are parsed a second time.
        let object = change
            .object::<kinds::Pod>()
            .filter(|object| pod::runs_gateway(object));
        let gateway = object
            .and_then(|object| gateway_of_pod(&change.name.namespace, &pod::parse(object).value));

        if let Some(gateway) = &gateway {
            change.work.ensure(GatewayListeners(gateway.clone()));
        }
        self.pods.set(change.name, gateway, change.work);
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        for (gateway, workload) in self.workloads.iter() {
            if self.is_refused(gateway) {
                let reason = format!(
                    "its proxies refuse all traffic: in a namespace with more than {MANY_GATEWAYS} gateways, at most {MAX_SELECTING_OBJECTS} Istio Gateways, policies and plugins may select each one"
                );
                add_finding(
                    findings,
                    Code::OverLimit,
                    gateway.key(Kind::Gateway),
                    Problem::new("metadata.namespace", reason),
                );
            }
            check_deny_rules(state, gateway, findings);
            check_servers(state, gateway, workload, findings);
            takeovers::check_listener_sets(state, gateway, findings);
            takeovers::check_istio_gateways(state, gateway, workload, findings);
        }
    }
}

impl GatewayWorkload {
    pub(crate) fn is_selected_by(&self, selector: &Labels) -> bool {
        self.labels.iter().any(|labels| selects(selector, labels))
    }
}

/// The gateway that the pods of a Deployment are, unless they belong to a Gateway API Gateway.
pub(crate) fn workload_gateway(deployment: &NamespacedName) -> NamespacedName {
    NamespacedName::new(
        deployment.namespace.clone(),
        format!("{WORKLOAD_PREFIX}{}", deployment.name),
    )
}

/// The Deployment of a gateway that has no Gateway object.
pub(crate) fn deployment_of(gateway: &NamespacedName) -> Option<NamespacedName> {
    let name = gateway.name.strip_prefix(WORKLOAD_PREFIX)?;
    Some(NamespacedName::new(gateway.namespace.clone(), name))
}

/// The gateway that a pod is an instance of, if that is an ingress gateway. A long name is shortened, as in its label.
pub(crate) fn gateway_of_pod(namespace: &Arc<str>, pod: &Pod) -> Option<NamespacedName> {
    let name = match pod.labels.get(wellknown::GATEWAY_NAME) {
        _ if pod.phase != PodPhase::Active || !pod.runs_gateway => return None,
        Some(name) => name.clone(),
        None => format!("{WORKLOAD_PREFIX}{}", pod.workload_name),
    };
    Some(NamespacedName::new(namespace.clone(), name))
}

/// `own` has the listeners of its Gateway API Gateway.
pub(crate) fn gateway_workload(
    state: &State,
    name: &NamespacedName,
    own: &ResolvedGateway,
    charges: &mut Charges,
) -> GatewayWorkload {
    let pods: Vec<_> = state
        .ingress
        .workloads
        .pods_of(name)
        .filter_map(|pod| state.workloads.pods.get(pod))
        .collect();

    // Without pods, a selector can still match the label that they will have.
    let mut labels: LabelSets = pods.iter().map(|pod| pod.labels.clone()).collect();
    if labels.is_empty() {
        let label = (wellknown::GATEWAY_NAME.to_owned(), label_value(&name.name));
        labels.insert(Arc::new([label].into()));
    }

    let config = state.mesh_config();
    let mesh_topology = Topology {
        trusted_hops: config.trusted_hops,
        proxy_protocol: config.proxy_protocol,
    };
    let mut workload = GatewayWorkload {
        labels,
        topology: pods
            .iter()
            .find_map(|pod| pod.proxy_config?.topology)
            .unwrap_or(mesh_topology),
        drain_millis: pods
            .iter()
            .filter_map(|pod| pod.proxy_config?.drain_millis)
            .max()
            .or(config.settings.drain_millis),
        listeners: Listeners::default(),
    };

    let label_sets = Vec::from_iter(workload.labels.iter().map(|labels| &**labels));
    if is_selected_by_too_many(state, &name.namespace, &label_sets) {
        return GatewayWorkload::default();
    }
    let mut objects = state.ingress.istio_gateways.selecting(&label_sets);
    objects.retain(|(object, _)| permit_istio_gateway(state, object, name).is_ok());

    let is_tenants = |object: &NamespacedName| !is_trusted(state, name, &object.namespace);
    objects.sort_by_key(|(name, object)| (is_tenants(name), object.created, *name));

    let mut ingresses = Vec::new();
    if serves_ingresses(state, name, &workload) {
        ingresses.extend(state.ingress.kubernetes.served().iter());
    }
    ingresses.sort_by_key(|(name, ingress)| (is_tenants(name), ingress.created, *name));

    let mut planner = Planner::new(state, name, &pods, own);
    for (name, object) in objects.iter().filter(|(name, _)| is_tenants(name)) {
        planner.announce(name, object.created, object.named_hosts());
    }
    for (name, ingress) in ingresses.iter().filter(|(name, _)| is_tenants(name)) {
        planner.announce(name, ingress.created, ingress.claimed_hosts());
    }
    let claims = HostClaims::new(
        state,
        name,
        own,
        if ingresses.is_empty() { &[] } else { &objects },
    );
    let mut ingress_planner = IngressPlanner::new(state, name, own, claims);
    let mut objects = objects.into_iter().peekable();
    for (ingress, spec) in ingresses {
        let rank = (is_tenants(ingress), spec.created);
        while let Some((object, older)) =
            objects.next_if(|(name, object)| (is_tenants(name), object.created) <= rank)
        {
            planner.add(object, older, charges);
        }
        ingress_planner.add(&mut planner, ingress, spec, charges);
    }
    for (object, spec) in objects {
        planner.add(object, spec, charges);
    }

    workload.listeners = planner.finish();
    workload.listeners.ingresses = ingress_planner.finish();
    workload
}

/// Only the namespace's own objects count, so that no other can have its gateways refused.
fn is_selected_by_too_many(state: &State, namespace: &str, label_sets: &[&Labels]) -> bool {
    if state.settings.consent().is_operator(namespace) {
        return false;
    }
    let scopes = [
        &state.ingress.istio_gateways.own_scopes,
        &state.policy.authorizations.gateway_scopes,
        &state.policy.authentications.gateway_scopes,
        &state.policy.telemetries.gateway_scopes,
    ];
    let plugins = state
        .plugins
        .objects
        .gateway_scopes
        .selecting(namespace, label_sets);
    let mut selecting = scopes
        .into_iter()
        .flat_map(|scopes| scopes.selecting(namespace, label_sets))
        .chain(plugins.map(|id| &id.name));
    selecting.nth(MAX_SELECTING_OBJECTS).is_some()
        && state.ingress.workloads.by_namespace.get(namespace).len() > MANY_GATEWAYS
}
