// SPDX-License-Identifier: Apache-2.0
//! Which pods have their UDP captured, and the annotation that tells the control plane. No I/O.
//!
//! A pod's label asks for it, and a ztunnel must have the sockets. They are checked once for each ztunnel that ACKs the pod. While no
//! ztunnel runs, the rules stay and drop datagrams, which would otherwise be sent in plaintext.

use std::collections::BTreeMap;

use capture::NetnsId;

use super::dns_listeners::AckConnection;
use super::pod::Pod;
use crate::enroll::Labels;
use crate::rules::plan::Udp;

/// On a pod or its namespace. Only the value `enabled` opts in.
pub(crate) const UDP_LABEL: &str = "culvert.io/udp";
pub(crate) const UDP_ANNOTATION: &str = "culvert.io/udp-redirection";

pub(super) fn requested(pod: &Pod, namespace_labels: &Labels) -> Udp {
    let label = pod
        .labels
        .get(UDP_LABEL)
        .or(namespace_labels.get(UDP_LABEL));
    match label.map(String::as_str) {
        Some("enabled") => Udp::Captured,
        _ => Udp::Untouched,
    }
}

/// The state of [`UDP_ANNOTATION`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UdpAnnotation {
    Absent,
    Enabled,
    /// The pod has opted in, but ztunnel has no sockets in it.
    Unavailable,
    /// The pod has opted in, but the kernel cannot capture UDP.
    Blocked,
}

impl UdpAnnotation {
    fn of(pod: &Pod) -> Self {
        let value = pod.annotations.get(UDP_ANNOTATION).map(String::as_str);
        [Self::Enabled, Self::Unavailable, Self::Blocked]
            .into_iter()
            .find(|state| state.value() == value)
            .unwrap_or(Self::Absent)
    }

    pub(crate) fn value(self) -> Option<&'static str> {
        match self {
            Self::Absent => None,
            Self::Enabled => Some("enabled"),
            Self::Unavailable => Some("unavailable"),
            Self::Blocked => Some("blocked"),
        }
    }
}

/// By pod UID.
#[derive(Debug, Default)]
pub(super) struct UdpCapture(BTreeMap<String, PodUdp>);

#[derive(Debug)]
struct PodUdp {
    /// The annotation in the last event.
    seen: UdpAnnotation,
    /// The same, or what the agent has written since.
    annotated: UdpAnnotation,
    /// What ztunnel and the kernel allow. Before the first check, what an earlier agent has annotated.
    supported: Udp,
    checked: Option<(NetnsId, AckConnection)>,
}

impl UdpCapture {
    pub(super) fn pod_applied(&mut self, pod: &Pod) {
        let seen = UdpAnnotation::of(pod);
        let state = self.0.entry(pod.uid.clone()).or_insert(PodUdp {
            seen,
            annotated: seen,
            supported: match seen {
                UdpAnnotation::Enabled => Udp::Captured,
                UdpAnnotation::Blocked => Udp::Blocked,
                UdpAnnotation::Absent | UdpAnnotation::Unavailable => Udp::Untouched,
            },
            checked: None,
        });
        if std::mem::replace(&mut state.seen, seen) != seen {
            state.annotated = seen;
        }
    }

    pub(super) fn retain(&mut self, pods: &BTreeMap<String, Pod>) {
        self.0.retain(|uid, _| pods.contains_key(uid));
    }

    pub(super) fn needs_check(&self, uid: &str, netns: NetnsId, acked_by: AckConnection) -> bool {
        acked_by.is_some()
            && self
                .0
                .get(uid)
                .is_some_and(|state| state.checked != Some((netns, acked_by)))
    }

    pub(super) fn record_check(
        &mut self,
        uid: &str,
        netns: NetnsId,
        acked_by: AckConnection,
        supported: Udp,
    ) {
        if let Some(state) = self.0.get_mut(uid) {
            state.checked = Some((netns, acked_by));
            state.supported = supported;
        }
    }

    pub(super) fn supported(&self, uid: &str) -> Udp {
        self.0
            .get(uid)
            .map_or(Udp::Untouched, |state| state.supported)
    }

    pub(super) fn lacks_sockets(&self, uid: &str) -> bool {
        self.0
            .get(uid)
            .is_some_and(|state| state.checked.is_some() && state.supported == Udp::Untouched)
    }

    pub(super) fn annotation(&self, uid: &str) -> UdpAnnotation {
        self.0
            .get(uid)
            .map_or(UdpAnnotation::Absent, |state| state.annotated)
    }

    pub(super) fn record_annotation(&mut self, uid: &str, value: UdpAnnotation) {
        if let Some(state) = self.0.get_mut(uid) {
            state.annotated = value;
        }
    }
}
