// SPDX-License-Identifier: Apache-2.0
//! The desired state of a pod, and the steps that reach it.

use std::sync::Arc;

use super::pod::Redirection;
use super::udp::UdpAnnotation;
use crate::agent::checkpoint::Sandbox;
use crate::enroll::ExclusionReason;
use crate::rules::plan::{CaptureScope, PodOptions};

/// How a pod's traffic should be treated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum DesiredState {
    Captured(PodOptions),
    Released(ExclusionReason),
    Terminated,
    /// The pod does not exist in the cluster.
    Deleted,
}

/// An action for one pod.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Step {
    Capture {
        sandbox: Arc<Sandbox>,
        options: PodOptions,
    },
    /// Check whether the pod has a DNS listener.
    CheckDnsListener {
        sandbox: Arc<Sandbox>,
    },
    CheckUdpListeners {
        sandbox: Arc<Sandbox>,
    },
    /// Capture fewer new connections. Open connections are unaffected.
    ReduceCapture {
        sandbox: Arc<Sandbox>,
        options: PodOptions,
        scope: CaptureScope,
    },
    Release {
        sandbox: Arc<Sandbox>,
    },
    Annotate {
        uid: String,
        namespace: String,
        name: String,
        value: Option<Redirection>,
    },
    AnnotateUdp {
        uid: String,
        namespace: String,
        name: String,
        value: UdpAnnotation,
    },
    RemoveSandbox {
        sandbox: Arc<Sandbox>,
    },
}

/// Whether the rules existed before this agent applied them. If so, ztunnel kept serving the pod while the agent
/// restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RuleOrigin {
    Existing,
    New,
}
