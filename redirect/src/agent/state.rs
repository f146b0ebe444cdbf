// SPDX-License-Identifier: Apache-2.0
//! The agent's desired and actual state, and the next [`Step`] from one to the other. No I/O.
//!
//! The inputs are pods, namespaces, sandboxes, step results, ztunnel's ACKs and the time. It also computes the pods
//! that ztunnel should serve and the pods in the host's rules for probes. It is level-triggered: there is no work queue,
//! and a step is pending as long as the two states differ, so a lost event does no lasting harm.
//!
//! ```text
//!  pod + sandbox ──► ZDS add ──► ACK ──► Capture (rules) ──► annotation `enabled`
//!                                error or no ACK yet ──► annotation `pending`
//!  label removed ──► ReduceCapture, annotation removed ──► ztunnel removes the pod ──► Release (see release.rs)
//!  pod deleted   ──► RemoveSandbox
//! ```
//! Rules are applied only after ztunnel listens, so a running pod that joins the mesh is never redirected to a closed
//! port.

mod dns_listeners;
mod next_step;
mod pod;
mod release;
mod step;
mod udp;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use capture::NetnsId;
use cluster::kinds::linkerd::annotations::{Annotations, INJECT};

use crate::agent::checkpoint::Sandbox;
use crate::enroll::{
    Enrolment, EnrolmentInput, EnrolmentSettings, Labels, LinkerdAnnotations, PodNetwork, enrolment,
};
use crate::rules::plan::{
    CaptureScope, Dns, Families, PodOptions, PodPlan, Skipped, Syns, Udp, pod_plan, reduced_plan,
    skipped_by_linkerd,
};
use crate::rules::plan::{ProbedPod, ProbedPods};
use crate::rules::probes::{ProbeKey, ProbeOptions, ProbeSources};
use crate::zds::server::PodAcks;
use crate::zds::session::PodIntent;
use dns_listeners::{AckConnection, DnsListeners};
pub(crate) use pod::{Pod, PodPhase, REDIRECTION_ANNOTATION, Redirection};
use release::{PodRelease, ReleaseStage};
pub(crate) use step::{DesiredState, RuleOrigin, Step};
pub(crate) use udp::{UDP_ANNOTATION, UDP_LABEL, UdpAnnotation};

/// On a pod or its namespace: `enabled` or `disabled`.
const HOLD_SYN_LABEL: &str = "culvert.io/hold-syn";

/// Node-wide options.
#[derive(Debug, Clone)]
pub(crate) struct NodeOptions {
    pub enrolment: EnrolmentSettings,
    pub families: Families,
    pub dns: Dns,
    /// Unless a label of the pod or its namespace says otherwise.
    /// The namespaces in which Istio's exclusion annotations count.
    pub exclusion_namespaces: Vec<String>,
    /// Whether the mesh's egress mode is `deny`. No other namespace may then exempt outbound ports.
    pub denies_egress: bool,
    pub probe_sources: ProbeSources,
    /// None where probes are rewritten.
    pub probe_key: Option<ProbeKey>,
    /// How long open connections may drain after their pod leaves the mesh.
    pub release_deadline: Duration,
}

/// A pod that ztunnel should serve or drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct DesiredPodRef<'a> {
    pub pod: &'a Pod,
    /// `None` if the pod is in the mesh but its sandbox is unknown.
    pub netns: Option<NetnsId>,
    pub intent: PodIntent,
}

#[derive(Debug)]
pub(crate) struct AgentState {
    options: NodeOptions,
    pods: BTreeMap<String, Pod>,
    /// Derived from each pod and its namespace when either changes, because every pass over the pods reads it.
    desired: BTreeMap<String, DesiredState>,
    /// The labels and Linkerd annotations of each namespace.
    namespaces: BTreeMap<String, (Labels, Annotations)>,
    sandboxes: BTreeMap<String, Arc<Sandbox>>,
    rules: BTreeMap<String, AppliedRules>,
    released: BTreeMap<String, NetnsId>,
    /// Pods that are leaving the mesh.
    leaving: BTreeMap<String, PodRelease>,
    /// Pods whose sandbox was created while this agent ran, so it cannot contain older rules.
    fresh: BTreeSet<String>,
    annotated: BTreeMap<String, Option<Redirection>>,
    failures: BTreeMap<String, RetryState>,
    /// Pods that still exist in the cluster, but whose sandbox the runtime has torn down.
    torn_down: BTreeSet<String>,
    acks: PodAcks,
    dns_listeners: DnsListeners,
    udp: udp::UdpCapture,
    /// Pods whose UDP is not captured yet, because policies must not apply to a flow before its direction is known.
    observing_udp: BTreeSet<String>,
}

#[derive(Debug)]
struct AppliedRules {
    netns: NetnsId,
    options: PodOptions,
    scope: CaptureScope,
    origin: RuleOrigin,
}

#[derive(Debug)]
struct RetryState {
    attempts: u32,
    retry_at: Instant,
}

impl AgentState {
    pub(crate) fn new(options: NodeOptions, sandboxes: BTreeMap<String, Sandbox>) -> Self {
        Self {
            options,
            pods: BTreeMap::new(),
            desired: BTreeMap::new(),
            namespaces: BTreeMap::new(),
            sandboxes: sandboxes
                .into_iter()
                .map(|(uid, sandbox)| (uid, Arc::new(sandbox)))
                .collect(),
            rules: BTreeMap::new(),
            released: BTreeMap::new(),
            leaving: BTreeMap::new(),
            fresh: BTreeSet::new(),
            annotated: BTreeMap::new(),
            failures: BTreeMap::new(),
            torn_down: BTreeSet::new(),
            acks: PodAcks::new(),
            dns_listeners: DnsListeners::default(),
            udp: udp::UdpCapture::default(),
            observing_udp: BTreeSet::new(),
        }
    }

    // Input events.

    /// Adds or updates a pod of this node. Replaces any other pod with the same name.
    pub(crate) fn pod_applied(&mut self, pod: Pod) {
        self.pod_deleted(&pod.namespace, &pod.name, Some(&pod.uid));
        if self
            .pods
            .get(&pod.uid)
            .is_none_or(|known| known.redirection != pod.redirection)
        {
            self.annotated.insert(pod.uid.clone(), pod.redirection);
        }
        self.udp.pod_applied(&pod);
        self.desired.insert(pod.uid.clone(), self.derive(&pod));
        self.pods.insert(pod.uid.clone(), pod);
    }

    /// Removes the pod with this name, unless its UID is `except`.
    pub(crate) fn pod_deleted(&mut self, namespace: &str, name: &str, except: Option<&str>) {
        let known = self.pods.len();
        self.pods.retain(|uid, pod| {
            pod.namespace != namespace || pod.name != name || except == Some(uid.as_str())
        });
        if self.pods.len() == known {
            return;
        }

        let pods = &self.pods;
        self.desired.retain(|uid, _| pods.contains_key(uid));
        self.annotated.retain(|uid, _| pods.contains_key(uid));
        self.udp.retain(pods);
        self.torn_down.retain(|uid| pods.contains_key(uid));
        let sandboxes = &self.sandboxes;
        self.failures
            .retain(|uid, _| pods.contains_key(uid) || sandboxes.contains_key(uid));
    }

    pub(crate) fn namespace_applied(&mut self, name: &str, labels: Labels, linkerd: Annotations) {
        self.namespaces.insert(name.to_owned(), (labels, linkerd));
        self.derive_namespace(name);
    }

    pub(crate) fn namespace_deleted(&mut self, name: &str) {
        self.namespaces.remove(name);
        self.derive_namespace(name);
    }

    fn derive_namespace(&mut self, name: &str) {
        for pod in self.pods.values().filter(|pod| pod.namespace == name) {
            self.desired.insert(pod.uid.clone(), self.derive(pod));
        }
    }

    /// Records a sandbox from CNI ADD, and resets the state of the pod's previous sandbox.
    pub(crate) fn sandbox_added(&mut self, sandbox: Sandbox) {
        let uid = sandbox.uid.clone();
        if self
            .sandboxes
            .get(&uid)
            .is_none_or(|known| known.netns_id() != sandbox.netns_id())
        {
            self.rules.remove(&uid);
            self.fresh.insert(uid.clone());
        }
        self.failures.remove(&uid);
        self.released.remove(&uid);
        self.torn_down.remove(&uid);
        self.sandboxes.insert(uid, Arc::new(sandbox));
    }

    /// Records a sandbox found by the process scan. It may already contain rules.
    pub(crate) fn sandbox_found(&mut self, sandbox: Sandbox) {
        let uid = sandbox.uid.clone();
        self.failures.remove(&uid);
        self.sandboxes.insert(uid, Arc::new(sandbox));
    }

    /// Records that the runtime created a sandbox that the agent could not open.
    pub(crate) fn sandbox_unknown(&mut self, uid: &str) {
        self.torn_down.remove(uid);
    }

    /// Updates a sandbox after its checkpoint has changed.
    pub(crate) fn sandbox_updated(&mut self, sandbox: Arc<Sandbox>) {
        self.sandboxes.insert(sandbox.uid.clone(), sandbox);
    }

    /// Records that the runtime tore down the pod's sandbox. ztunnel need not serve the pod until it has a new one.
    pub(crate) fn sandbox_torn_down(&mut self, uid: &str) {
        self.sandbox_removed(uid);
        if self.pods.contains_key(uid) {
            self.torn_down.insert(uid.to_owned());
        }
    }

    /// Drops all state of a sandbox, which may or may not still exist.
    pub(crate) fn sandbox_removed(&mut self, uid: &str) {
        self.sandboxes.remove(uid);
        self.rules.remove(uid);
        self.released.remove(uid);
        self.failures.remove(uid);
        self.fresh.remove(uid);
        self.dns_listeners.remove(uid);
    }

    pub(crate) fn set_acks(&mut self, acks: PodAcks) {
        self.acks = acks;
    }

    // Step results.

    pub(crate) fn captured(&mut self, sandbox: &Sandbox, options: PodOptions, origin: RuleOrigin) {
        self.failures.remove(&sandbox.uid);
        self.released.remove(&sandbox.uid);
        // Updating rules in place keeps their origin.
        let origin = match self.rules.get(&sandbox.uid) {
            Some(rules) if rules.netns == sandbox.netns_id() => rules.origin,
            _ => origin,
        };
        self.rules.insert(
            sandbox.uid.clone(),
            AppliedRules {
                netns: sandbox.netns_id(),
                options,
                scope: CaptureScope::Everything,
                origin,
            },
        );
    }

    /// Records the result of a DNS listener check. Returns the pod's DNS capture mode if it has changed.
    pub(crate) fn dns_listener_checked(
        &mut self,
        sandbox: &Sandbox,
        listening: bool,
        now: Instant,
    ) -> Option<Dns> {
        let netns = sandbox.netns_id();
        let acked_by = self.acked_by(&sandbox.uid, netns);
        self.dns_listeners
            .record(&sandbox.uid, netns, acked_by, listening, now)
    }

    pub(crate) fn expire_dns_listener_checks(&mut self) {
        self.dns_listeners.expire();
    }

    pub(crate) fn udp_listeners_checked(&mut self, sandbox: &Sandbox, supported: Udp) {
        let netns = sandbox.netns_id();
        self.udp.record_check(
            &sandbox.uid,
            netns,
            self.acked_by(&sandbox.uid, netns),
            supported,
        );
    }

    pub(crate) fn udp_observation_started(&mut self, uid: &str) {
        self.observing_udp.insert(uid.to_owned());
    }

    pub(crate) fn udp_observed(&mut self, uid: &str) {
        self.observing_udp.remove(uid);
    }

    pub(crate) fn udp_annotated(&mut self, uid: &str, value: UdpAnnotation) {
        self.udp.record_annotation(uid, value);
    }

    pub(crate) fn capture_reduced(
        &mut self,
        sandbox: &Sandbox,
        options: PodOptions,
        scope: CaptureScope,
    ) {
        self.failures.remove(&sandbox.uid);
        self.rules.insert(
            sandbox.uid.clone(),
            AppliedRules {
                netns: sandbox.netns_id(),
                options,
                scope,
                origin: RuleOrigin::Existing,
            },
        );
    }

    pub(crate) fn released(&mut self, sandbox: &Sandbox) {
        self.failures.remove(&sandbox.uid);
        self.rules.remove(&sandbox.uid);
        self.released
            .insert(sandbox.uid.clone(), sandbox.netns_id());
    }

    pub(crate) fn annotated(&mut self, uid: &str, value: Option<Redirection>) {
        self.failures.remove(uid);
        self.annotated.insert(uid.to_owned(), value);
    }

    /// Records a failed step for this pod and schedules a retry with exponential backoff.
    pub(crate) fn failed(&mut self, uid: &str, now: Instant) {
        let attempts = self
            .failures
            .get(uid)
            .map_or(1, |failure| failure.attempts + 1);
        // 50 ms, doubled each time, up to about 5 s.
        let delay = Duration::from_millis(50 << attempts.saturating_sub(1).min(7))
            .min(Duration::from_secs(5));
        self.failures.insert(
            uid.to_owned(),
            RetryState {
                attempts,
                retry_at: now + delay,
            },
        );
    }

    // Queries.

    pub(crate) fn pod(&self, namespace: &str, name: &str) -> Option<&Pod> {
        self.pods
            .values()
            .find(|pod| pod.namespace == namespace && pod.name == name)
    }

    pub(crate) fn sandbox(&self, uid: &str) -> Option<&Arc<Sandbox>> {
        self.sandboxes.get(uid)
    }

    pub(crate) fn sandboxes(&self) -> impl Iterator<Item = &Arc<Sandbox>> {
        self.sandboxes.values()
    }

    /// Running pods that are or were in the mesh and whose sandbox is unknown.
    pub(crate) fn pods_without_sandbox(&self) -> impl Iterator<Item = &Pod> {
        self.pods.values().filter(|pod| {
            let uid = &pod.uid;
            let in_mesh = match self.desired(uid) {
                DesiredState::Captured(_) => true,
                DesiredState::Released(_) => self.annotated.get(uid).copied().flatten().is_some(),
                DesiredState::Terminated | DesiredState::Deleted => false,
            };
            in_mesh
                && pod.network == PodNetwork::Isolated
                && !pod.ips.is_empty()
                && !self.sandboxes.contains_key(uid)
                && !self.torn_down.contains(uid)
        })
    }

    /// Whether this node has a pod with this name.
    pub(crate) fn has_pod(&self, namespace: &str, name: &str) -> bool {
        self.pod(namespace, name).is_some()
    }

    pub(crate) fn desired(&self, uid: &str) -> DesiredState {
        let desired = self.desired.get(uid).cloned();
        desired.unwrap_or(DesiredState::Deleted)
    }

    fn derive(&self, pod: &Pod) -> DesiredState {
        if pod.phase == PodPhase::Terminated {
            return DesiredState::Terminated;
        }
        let (namespace_labels, inherited) = self.namespace_of(pod);
        let input = EnrolmentInput {
            namespace: &pod.namespace,
            namespace_labels,
            labels: &pod.labels,
            annotations: &pod.annotations,
            network: pod.network,
            has_linkerd_sidecar: pod.has_linkerd_sidecar,
            namespace_inject: inherited.get(INJECT),
        };
        match enrolment(input, &self.options.enrolment) {
            Enrolment::Enrolled => DesiredState::Captured(self.options_of(pod)),
            Enrolment::Excluded(reason) => DesiredState::Released(reason),
        }
    }

    fn namespace_of(&self, pod: &Pod) -> &(Labels, Annotations) {
        static UNKNOWN: (Labels, Annotations) = (Labels::new(), Annotations(Labels::new()));
        self.namespaces.get(&pod.namespace).unwrap_or(&UNKNOWN)
    }

    fn options_of(&self, pod: &Pod) -> PodOptions {
        let node = &self.options;
        let named = |name: &str| {
            let mut ports = pod.named_ports.iter();
            ports.find_map(|(own, number)| (own == name).then_some(*number))
        };

        let mut skipped = Skipped::default();
        if node.enrolment.linkerd != LinkerdAnnotations::None {
            let own = Annotations::from_map(&pod.annotations);
            skipped = skipped_by_linkerd(&own, &self.namespace_of(pod).1, &named);
        }
        if node.exclusion_namespaces.contains(&pod.namespace) {
            skipped.extend(Skipped::parse(&pod.annotations, &named).0);
        } else if node.denies_egress {
            skipped.outbound_ports = Default::default();
        }

        PodOptions {
            skipped,
            syns: self.syns_of(pod),
            udp: udp::requested(pod, &self.namespace_of(pod).0),
            probes: ProbeOptions {
                sources: node.probe_sources,
                tag: node.probe_key.as_ref().map(|key| key.tag(&pod.uid)),
            },
            ..PodOptions::for_pod(&pod.annotations, node.families, node.dns)
        }
    }

    pub(crate) fn syns_of(&self, pod: &Pod) -> Syns {
        let chosen = |labels: &Labels| match labels.get(HOLD_SYN_LABEL)?.as_str() {
            "enabled" => Some(Syns::Held),
            "disabled" => Some(Syns::Passed),
            _ => None,
        };
        let labelled = chosen(&pod.labels).or_else(|| chosen(&self.namespace_of(pod).0));
        labelled.unwrap_or(Syns::Held)
    }

    /// The desired options, without the capture for which ztunnel has no listener in the pod.
    pub(crate) fn effective_options(
        &self,
        sandbox: &Sandbox,
        mut options: PodOptions,
    ) -> PodOptions {
        if options.dns == Dns::Captured {
            options.dns = self.dns_listeners.verdict(&sandbox.uid, sandbox.netns_id());
        }
        if self.observing_udp.contains(&sandbox.uid) {
            options.udp = Udp::Untouched;
        } else if options.udp == Udp::Captured {
            options.udp = self.udp.supported(&sandbox.uid);
        }
        options
    }

    /// The number of pods whose DNS should be captured but that have no DNS listener.
    pub(crate) fn missing_dns_listeners(&self) -> usize {
        let lacks_listener = |sandbox: &&Arc<Sandbox>| match self.desired(&sandbox.uid) {
            DesiredState::Captured(desired) => {
                self.rules.contains_key(&sandbox.uid)
                    && self.effective_options(sandbox, desired.clone()).dns != desired.dns
            }
            _ => false,
        };
        self.sandboxes.values().filter(lacks_listener).count()
    }

    /// The number of started pods that should be in the mesh, but lack their rules or were rejected by ztunnel.
    pub(crate) fn uncaptured_pods(&self) -> usize {
        let is_uncaptured = |pod: &&Pod| {
            let uid = &pod.uid;
            let sandbox = self.sandboxes.get(uid);
            let started = sandbox.is_some() || !pod.ips.is_empty() && !self.torn_down.contains(uid);
            let ack = sandbox.and_then(|sandbox| self.ack_result(uid, sandbox.netns_id()));
            started
                && matches!(self.desired(uid), DesiredState::Captured(_))
                && (!self.is_captured(uid) || matches!(ack, Some(Err(_))))
        };
        self.pods.values().filter(is_uncaptured).count()
    }

    /// The plan that is currently applied in a pod.
    pub(crate) fn plan(&self, uid: &str) -> Option<PodPlan> {
        let rules = self.rules.get(uid)?;
        Some(match rules.scope {
            CaptureScope::Everything => pod_plan(&rules.options),
            scope => reduced_plan(&rules.options, scope),
        })
    }

    /// Whether an earlier agent's DNS rules count as a listener that was seen: no ztunnel has ACKed the pod, and this agent has applied
    /// no rules. A restart during ztunnel's outage then starts the grace period, and does not send queries past the mesh.
    pub(crate) fn inherits_dns_listener(&self, sandbox: &Sandbox) -> bool {
        let uid = &sandbox.uid;
        !self.rules.contains_key(uid) && self.acked_by(uid, sandbox.netns_id()).is_none()
    }

    /// Whether all new connections of the pod are captured.
    pub(crate) fn is_captured(&self, uid: &str) -> bool {
        self.rules
            .get(uid)
            .is_some_and(|rules| rules.scope == CaptureScope::Everything)
    }

    /// The ZDS connection whose ztunnel ACKed the pod in this network namespace, if any.
    fn acked_by(&self, uid: &str, netns: NetnsId) -> AckConnection {
        let ack = self.acks.get(uid)?;
        (ack.netns == netns && ack.error.is_empty()).then_some(ack.connection)
    }

    /// The pods that ztunnel should serve or drain, with their network namespaces if known.
    pub(crate) fn desired_pods(&self) -> BTreeMap<&str, DesiredPodRef<'_>> {
        let desired = self.pods.values().filter_map(|pod| {
            let uid = pod.uid.as_str();
            let intent = match self.desired(uid) {
                DesiredState::Captured(_) if !self.torn_down.contains(uid) => PodIntent::Serve,
                DesiredState::Released(_) => {
                    let leaving = self.leaving.get(uid)?;
                    (leaving.stage() != ReleaseStage::Done).then_some(PodIntent::Drain)?
                }
                _ => return None,
            };
            let netns = self.sandboxes.get(uid).map(|sandbox| sandbox.netns_id());
            let served = self.annotated.get(uid).copied().flatten().is_some();
            let desired = DesiredPodRef { pod, netns, intent };
            (netns.is_some() || served).then_some((uid, desired))
        });
        desired.collect()
    }

    /// The captured pods, by address.
    pub(crate) fn members(&self) -> ProbedPods {
        let captured = self.desired_pods();
        let captured = captured.values().filter(|desired| desired.netns.is_some());
        captured
            .flat_map(|DesiredPodRef { pod, .. }| {
                let probed = ProbedPod {
                    uid: pod.uid.clone(),
                    ports: pod.probed_ports.clone(),
                };
                let ips = self.ips(pod).into_iter();
                ips.map(move |ip| (ip, probed.clone()))
            })
            .collect()
    }

    /// A pod's addresses: those of its sandbox, since the status has none while the pod starts.
    fn ips(&self, pod: &Pod) -> Vec<IpAddr> {
        match self.sandboxes.get(&pod.uid) {
            Some(sandbox) if !sandbox.ips.is_empty() => sandbox.ips.clone(),
            _ => pod.ips.clone(),
        }
    }

    /// ztunnel's response for a pod in this network namespace: success, an error, or `None` if there is none yet.
    pub(crate) fn ack_result(&self, uid: &str, netns: NetnsId) -> Option<Result<(), String>> {
        let ack = self.acks.get(uid).filter(|ack| ack.netns == netns)?;
        Some(if ack.error.is_empty() {
            Ok(())
        } else {
            Err(ack.error.clone())
        })
    }
}

#[cfg(test)]
mod tests;
