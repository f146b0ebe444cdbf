// SPDX-License-Identifier: Apache-2.0
//! What the rest of the control plane asks the index. [`super::linkerd`] and [`super::remote`] have their own queries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kinds::ProblemKind;
use kinds::{Kind, ObjectKey, ParentReference, ServiceEntryAddress};
use proto::security::Authorization;

use super::findings::{AffectedTraffic, Findings};
use super::ingress::gateway::is_ingress;
use super::policy::targets::{selected_by_policy, service_of_target};
use super::policy::{authorization, callers};
use super::statuses::{Origin, StatusTarget};
use super::unread::{UNUSABLE_AUTHORITIES, Unread};
use super::workloads::hosts::hostnames_of;
use super::{Index, findings, ingress, mesh_config};
use crate::finding::{Code, Severity};
use crate::input::gateway_api::attachment::GatewayParent;
use crate::input::gateway_api::report::GatewayReport;
use crate::input::guard::ClosedTraffic;
use crate::input::istio::authorization_policy::Policy;
use crate::input::istio::request_authentication::{FetchedJwks, JwksSource};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::TargetKey;
use crate::input::istio::workload_entry::MachineStatus;
use crate::input::kubernetes::pod::{Pod, PodPhase, Tunnel};
use crate::input::route::status::ParentStatus;
use crate::object::{NamespacedName, Parsed, Problem};
use crate::output::xds::workload;
use crate::status::Condition;

impl Index {
    /// The namespace of mesh-wide policies.
    pub fn root_namespace(&self) -> &str {
        self.state.root_namespace()
    }

    /// Whether the mesh's discovery selectors include a namespace.
    pub fn discovers(&self, namespace: &str) -> bool {
        mesh_config::discovers(&self.state, namespace)
    }

    /// The roots that proxies trust in addition to the CA's, as PEM.
    pub fn extra_roots(&self) -> &str {
        if self.state.settings.startup.multi_root {
            &self.state.mesh_config().settings.extra_roots
        } else {
            ""
        }
    }

    /// The desired status conditions of an object.
    pub fn conditions(&self, object: &ObjectKey) -> Vec<Condition> {
        self.statuses.conditions(object)
    }

    /// The desired status of a route, for each parent.
    pub fn parents(&self, object: &ObjectKey) -> &[ParentStatus] {
        self.statuses.parents(object)
    }

    /// The auto-allocated VIPs of a ServiceEntry's hosts. `None` if this control plane does not allocate them.
    pub fn allocation(&self, object: &ObjectKey) -> Option<&[ServiceEntryAddress]> {
        self.statuses.allocation(object)
    }

    /// The addresses of an Ingress. `None` unless this control plane serves it.
    pub fn load_balancer(&self, object: &ObjectKey) -> Option<&[String]> {
        self.statuses.load_balancer(object)
    }

    pub(crate) fn serves_ingress(&self, name: &NamespacedName) -> bool {
        self.state.ingress.kubernetes.served().contains_key(name)
    }

    pub(crate) fn ingress_selector(&self) -> &str {
        self.state.mesh_config().settings.ingress.selector()
    }

    /// The UID and current status of an object, if its kind gets conditions.
    pub fn status_target(&self, object: &ObjectKey) -> Option<&StatusTarget> {
        self.statuses.targets().get(object)
    }

    /// Whether a status entry of an object in this namespace is about a Gateway that another control plane manages. That
    /// one writes entries under the same controller name.
    pub(crate) fn is_managed_elsewhere(
        &self,
        reference: &ParentReference,
        namespace: &str,
    ) -> bool {
        let Some(parent) = GatewayParent::parse(reference, namespace) else {
            return false;
        };

        let is_unmanaged = |gateway: &NamespacedName| {
            self.statuses
                .get(&gateway.key(Kind::Gateway), Origin::Unmanaged)
                .is_some()
        };
        !self.state.settings.serves_ingress
            || self
                .state
                .ingress
                .gateways
                .gateway_of(&parent)
                .is_some_and(is_unmanaged)
    }

    /// All invalid or unsupported fields. [`Self::findings`] returns a superset.
    pub fn problems(&self) -> impl Iterator<Item = (&ObjectKey, &Problem)> {
        // An object's own mistakes often cause the others, so they come first.
        const GROUPS: [&[Origin]; 4] = [
            &[Origin::Translation, Origin::Fields],
            &[Origin::References, Origin::Budget, Origin::Rejection],
            &[Origin::Allocation],
            &[Origin::Unmanaged],
        ];
        GROUPS
            .into_iter()
            .flat_map(|origins| self.statuses.problems(origins))
    }

    /// One message for each object whose configuration kept changing within a batch.
    pub fn unsettled(&self) -> impl Iterator<Item = String> {
        self.engine.unsettled().into_iter().map(|name| {
            format!("{name}: its configuration does not settle, so proxies may have a wrong one; this is a bug in Culvert, which changing or deleting the object may avoid")
        })
    }

    /// The current misconfigurations that are at least warnings.
    pub fn findings(&self) -> Findings {
        self.findings_from(Severity::Warning)
    }

    /// The policy rules that cannot work, for [`Self::set_rule_findings`]. This is a full scan.
    pub fn rule_findings(&self) -> Findings {
        let mut findings = Findings::new();
        findings::check_rules(&self.state, &mut findings);
        self.checks.retain(findings, Severity::Warning)
    }

    /// Whether a server of an Istio Gateway is left out, or lacks a host at a gateway that it selects.
    pub(crate) fn refuses_server(&self, object: &NamespacedName, index: usize) -> bool {
        let ingress = &self.state.ingress;
        let parsed = ingress.istio_gateways.objects().get(object);
        if parsed.is_some_and(|parsed| parsed.servers.iter().all(|server| server.index != index)) {
            return true;
        }
        let gateways = ingress.workloads.configured_by(object);
        let mut placed = gateways
            .filter_map(|(_, workload)| workload.listeners.objects.get(object))
            .flatten();
        placed.any(|server| server.index == index && server.is_refused())
    }

    /// Why the proxies of a namespace cannot call an authorizer. `None` also if there is no mesh configuration to judge by.
    pub(crate) fn authorizer_error(&self, name: &str, namespace: &str) -> Option<String> {
        let config = self.state.mesh_config();
        config.origin.as_ref()?;
        let unreachable =
            || super::routes::clusters::unreachable_authorizer(&self.state, name, namespace);
        config.authorizer_error(name).or_else(unreachable)
    }

    /// The current misconfigurations of this severity or a higher one, unless their objects suppress them.
    pub fn findings_from(&self, lowest: Severity) -> Findings {
        const CODES: [(&[Origin], Code); 6] = [
            (&[Origin::Translation, Origin::Fields], Code::InvalidField),
            (&[Origin::References], Code::UnresolvedReference),
            (&[Origin::Budget], Code::OverLimit),
            (&[Origin::Rejection], Code::ProxyRejected),
            (&[Origin::Allocation], Code::Conflict),
            (&[Origin::Unmanaged], Code::NotAccepted),
        ];
        let mut findings = self.checks.findings(&self.state);
        for (origins, code) in CODES {
            for (object, problem) in self.statuses.problems(origins) {
                let code = match problem.kind {
                    // It is honoured.
                    _ if problem.field.ends_with(".insecureSkipVerify") => Code::Unprotected,
                    ProblemKind::NoEffect => Code::NoEffect,
                    ProblemKind::Taken => Code::Conflict,
                    ProblemKind::OverLimit => Code::OverLimit,
                    ProblemKind::Invalid
                    | ProblemKind::MissingSecret
                    | ProblemKind::NeedsWaypoint
                    | ProblemKind::NodeFault => code,
                };
                findings::add_finding(&mut findings, code, object.clone(), problem.clone());
            }
        }
        for object in self.statuses.targets().keys() {
            let own = self.conditions(object);
            let of_parents = self
                .parents(object)
                .iter()
                .flat_map(|parent| &parent.conditions);
            findings::add_conditions(&mut findings, object, own.iter().chain(of_parents));
        }

        self.state.check(&mut findings);
        findings::check_across_areas(&self.state, &mut findings);
        self.checks.retain(findings, lowest)
    }

    /// The traffic that an object applies to. Empty for a pod, or for a policy whose selector matches, because proxies
    /// report those themselves.
    pub fn affected_by(&self, object: &ObjectKey) -> AffectedTraffic {
        findings::affected_traffic(&self.state, object)
    }

    /// The NetworkPolicies that would block a TCP connection between two addresses, if the CNI enforces them. `None` also if
    /// the mesh enforces them, because its proxies then know the verdict.
    pub fn blocking_network_policies(
        &self,
        source: IpAddr,
        destination: SocketAddr,
    ) -> Option<network_policy::Denial> {
        super::workloads::network_policy::blocking(&self.state, source, destination)
    }

    /// The NetworkPolicies whose meaning would change if the mesh enforced them. It compares all pairs of a client and a server.
    pub fn enforcement_changes(&self) -> Findings {
        super::workloads::network_policy::enforcement::changes(&self.state)
    }

    /// The pod of this name, in any phase.
    pub fn pod(&self, namespace: &str, name: &str) -> Option<&Pod> {
        self.state
            .workloads
            .pods
            .get(&NamespacedName::new(namespace, name))
    }

    /// Whether the node has a pod with this service account that has not terminated.
    pub fn has_live_pod(&self, node: &str, namespace: &str, service_account: &str) -> bool {
        let mut pods = self.state.workloads.pods.on_node(node, namespace);
        pods.any(|pod| pod.phase == PodPhase::Active && *pod.service_account == *service_account)
    }

    /// The zone of a node, or an empty string.
    pub fn zone_of(&self, node: &str) -> &str {
        self.state
            .workloads
            .nodes
            .get(node)
            .map_or("", |locality| &locality.zone)
    }

    /// The service account of a WorkloadEntry whose traffic ztunnel captures. `None` for any other entry.
    pub fn machine_service_account(&self, namespace: &str, name: &str) -> Option<&str> {
        let entry = self
            .state
            .workloads
            .workload_entries
            .get(&NamespacedName::new(namespace, name))?;
        let account = match entry.endpoint.service_account.as_str() {
            "" => "default",
            account => account,
        };
        (entry.tunnel == Tunnel::Captured).then_some(account)
    }

    /// The last report of a machine.
    pub fn machine_status(&self, entry: &NamespacedName) -> Option<&MachineStatus> {
        self.state
            .workloads
            .workload_entries
            .get(entry)?
            .machine
            .as_deref()
    }

    /// The WorkloadEntries of the machines that report their health.
    pub fn reporting_machines(&self) -> impl Iterator<Item = (&NamespacedName, &MachineStatus)> {
        let entries = self.state.workloads.workload_entries.objects().iter();
        entries.filter_map(|(name, entry)| Some((name, entry.machine.as_deref()?)))
    }

    /// The service account that a Gateway's pods run as.
    pub fn gateway_service_account(&self, name: &NamespacedName) -> Option<&str> {
        Some(&self.state.workloads.gateways.get(name)?.service_account)
    }

    /// The gateway of a pod that runs in gateway mode and belongs to no Gateway API Gateway.
    pub fn workload_gateway(&self, namespace: &str, pod: &str) -> Option<NamespacedName> {
        let gateway =
            ingress::workload::gateway_of_pod(&namespace.into(), self.pod(namespace, pod)?)?;
        let is_served = self.state.ingress.workloads.has_no_object(&gateway)
            && is_ingress(&self.state, &gateway);
        is_served.then_some(gateway)
    }

    /// The ports and the status of a Gateway. `None` unless it has an ingress class.
    pub fn gateway_report(&self, name: &NamespacedName) -> Option<Arc<GatewayReport>> {
        self.state.ingress.reports.get(name).cloned()
    }

    /// The Secrets that ingress gateways are permitted to use and refer to, and the pull Secrets of plugins. No other
    /// Secret has to be read.
    pub fn referenced_secrets(&self) -> BTreeSet<NamespacedName> {
        self.secret_references().into_values().flatten().collect()
    }

    /// The same Secrets, by the namespace that answers for the reference. That is the Secret's own namespace, which has
    /// permitted the reference, except that an Istio Gateway needs no permission to name one of its gateway's Secrets.
    pub fn secret_references(&self) -> BTreeMap<Arc<str>, BTreeSet<NamespacedName>> {
        let mut by_namespace: BTreeMap<Arc<str>, BTreeSet<NamespacedName>> = BTreeMap::new();
        let mut add = |namespace: &Arc<str>, secret: &NamespacedName| {
            let secrets = by_namespace.entry(Arc::clone(namespace)).or_default();
            secrets.insert(secret.clone());
        };

        let ingress = &self.state.ingress;
        for (namespace, secrets) in ingress.workloads.secrets() {
            secrets.iter().for_each(|secret| add(namespace, secret));
        }
        for referenced in ingress.gateways.references() {
            for secret in &referenced.secrets {
                add(&secret.namespace, secret);
            }
        }
        if self.state.settings.serves_ingress {
            for secret in self.state.plugins.objects.pull_secrets() {
                add(&secret.namespace, secret);
            }
        }
        by_namespace
    }

    /// The ConfigMaps that policies and ingress gateways reference.
    pub fn referenced_bundles(&self) -> BTreeSet<NamespacedName> {
        let of_gateways = self
            .state
            .ingress
            .gateways
            .references()
            .flat_map(|referenced| &referenced.bundles);
        let of_policies = self.state.routes.tls_policies.referenced_bundles();
        of_policies.chain(of_gateways).cloned().collect()
    }

    /// The CA certificates of a referenced Secret or ConfigMap in the form of [`Unread::Unknown`], if they are known.
    pub fn authorities_of(&self, object: &ObjectKey) -> Option<&str> {
        let namespace = object.namespace.as_deref().unwrap_or_default();
        let name = NamespacedName::new(namespace, &*object.name);
        let secrets = &self.state.ingress.secrets;
        let bundles = &self.state.routes.bundles;
        let (unread, pem) = match object.kind {
            Kind::Secret => (secrets.unread.get(&name), secrets.own_authorities(&name)),
            _ => (bundles.unread.get(&name), bundles.certificates(&name)),
        };
        match unread {
            Some(Unread::Unknown { authorities }) => authorities.as_deref(),
            _ => Some(pem.unwrap_or(UNUSABLE_AUTHORITIES)),
        }
    }

    /// Whether a gateway uses a Secret that has no key pair at present, although it may exist.
    pub fn has_unavailable_keys(&self) -> bool {
        let secrets = &self.state.ingress.secrets;
        let mut names = self.state.ingress.gateways.used_secrets();
        names.any(|name| secrets.is_unavailable(&name))
    }

    /// The JWKS that was last fetched from each source, with each namespace that uses it.
    pub fn fetched_jwks(&self) -> impl Iterator<Item = (&str, &JwksSource, &FetchedJwks)> {
        self.state.policy.authentications.fetched_jwks()
    }

    /// The text of the active mesh configuration, if a ConfigMap has a valid one.
    pub fn mesh_config_text(&self) -> Option<&str> {
        let origin = self.state.mesh_config().origin.as_ref()?;
        Some(&origin.text)
    }

    /// Why the ConfigMap with the mesh configuration is invalid, if it is.
    pub fn mesh_config_error(&self) -> Option<&str> {
        self.state.mesh_configs.error(&self.state.settings)
    }

    /// The traffic that is refused because of guards that Culvert cannot run.
    pub fn closed_by_guards(&self) -> Vec<ClosedTraffic> {
        let at_proxies = super::plugins::plugin::closed_by_guards(&self.state);
        at_proxies
            .chain(self.state.ingress.kubernetes.closed_by_guards())
            .collect()
    }

    /// Whether any plugin exists.
    pub fn has_plugins(&self) -> bool {
        !self.state.plugins.objects.is_empty()
    }

    /// Translates a policy with the current CIDR groups.
    pub fn translate_policy(&self, policy: &kinds::AuthorizationPolicy) -> Parsed<Policy> {
        self.state
            .policy
            .authorizations
            .translate(policy, &self.state.settings)
    }

    /// A policy as sent to ztunnels, with the mesh's `sourceBehindWaypoint` applied.
    pub fn for_ztunnels(&self, policy: &Policy) -> Option<Authorization> {
        authorization::for_ztunnels(&self.state, policy)
    }

    /// Whether the mesh configuration has `httpOnlyDeny: IGNORE`.
    pub fn ignores_http_only_deny(&self) -> bool {
        authorization::ignores_http_only_deny(&self.state)
    }

    /// The policies whose decision can depend on which ztunnel a pod's node runs, each with an explanation.
    pub fn caller_dependent_policies(&self) -> BTreeMap<NamespacedName, String> {
        callers::caller_dependent_policies(&self.state)
    }

    /// The UIDs of the pods that a policy's selector matches. Empty if it has no selector.
    pub fn selected_pod_uids(&self, namespace: &str, scope: &WorkloadScope) -> Vec<String> {
        let WorkloadScope::Selected(selector) = scope else {
            return Vec::new();
        };
        let pods = selected_by_policy(
            &self.state,
            self.state.workloads.pods.labels(),
            namespace,
            selector,
        );
        pods.map(|name| workload::pod_uid(self.state.mesh(), name))
            .collect()
    }

    /// The services of a Service or ServiceEntry target, as `namespace/hostname`. Empty for other targets.
    pub fn services_of(&self, target: &TargetKey) -> Vec<String> {
        let Some(service) = service_of_target(target) else {
            return Vec::new();
        };
        let hosts = hostnames_of(&self.state, &service);
        hosts
            .iter()
            .map(|host| workload::host_key(&service.name().namespace, host))
            .collect()
    }
}
