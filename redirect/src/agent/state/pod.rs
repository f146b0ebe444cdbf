// SPDX-License-Identifier: Apache-2.0
//! The agent's model of a pod and of its redirection annotation.

use std::net::IpAddr;

use crate::enroll::{Labels, PodNetwork};

/// The fields of a pod on this node that the agent uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pod {
    pub uid: String,
    pub namespace: String,
    pub name: String,
    pub service_account: String,
    pub labels: Labels,
    pub annotations: Labels,
    pub network: PodNetwork,
    pub phase: PodPhase,
    pub ips: Vec<IpAddr>,
    /// The value of its redirection annotation.
    pub redirection: Option<Redirection>,
    pub has_linkerd_sidecar: bool,
    /// The container ports that have a name.
    pub named_ports: Vec<(String, u16)>,
    /// The ports that the kubelet calls, for probes and lifecycle hooks.
    pub probed_ports: std::collections::BTreeSet<u16>,
}

/// Set by the kubelet on the mirror pod of a static pod.
const MIRROR_ANNOTATION: &str = "kubernetes.io/config.mirror";
/// The UID by which the kubelet and the runtime know a static pod.
const STATIC_UID_ANNOTATION: &str = "kubernetes.io/config.hash";

impl Pod {
    /// The pod's UIDs: the API server's, and for a static pod also the kubelet's.
    pub(crate) fn uids(&self) -> impl Iterator<Item = &str> {
        let static_uid = self.annotations.get(STATIC_UID_ANNOTATION);
        let static_uid = static_uid.filter(|_| self.annotations.contains_key(MIRROR_ANNOTATION));
        std::iter::once(&*self.uid).chain(static_uid.map(String::as_str))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PodPhase {
    Running,
    /// Succeeded or Failed: its containers will not restart.
    Terminated,
}

/// The values of the annotation `ambient.istio.io/redirection`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Redirection {
    Enabled,
    /// The pod should be in the mesh, but ztunnel has not ACKed it or the rules are not in place.
    Pending,
}

pub(crate) const REDIRECTION_ANNOTATION: &str = "ambient.istio.io/redirection";

impl Redirection {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Enabled => "enabled",
            Self::Pending => "pending",
        }
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        [Self::Enabled, Self::Pending]
            .into_iter()
            .find(|value| value.as_str() == text)
    }
}
