// SPDX-License-Identifier: Apache-2.0
//! The `WaypointBound` condition of a Service, ServiceEntry or WorkloadEntry.

use super::IngressUse;
use super::binding::{BindError, Binding, Canary, CanaryError, DestinationKind};
use crate::status::{CANARY_UNUSED, Condition, Verdict, WAYPOINT_BOUND};

/// The `WaypointBound` condition: whether the object is bound to the waypoint that it requests.
pub(crate) fn waypoint_bound(
    binding: &Binding,
    ingress: Option<IngressUse>,
    destination: DestinationKind,
) -> Option<Condition> {
    match binding {
        Binding::Unbound => None,
        Binding::Bound {
            gateway, canary, ..
        } => {
            let suffix = match ingress {
                None => "",
                Some(IngressUse::Waypoint) => ". Ingress traffic will traverse the waypoint",
                Some(IngressUse::Direct) => ". Ingress traffic will not traverse the waypoint",
            };
            let canary = canary_suffix(canary);
            Some(Condition {
                kind: WAYPOINT_BOUND,
                verdict: Verdict::True,
                reason: "WaypointAccepted",
                message: format!("Successfully attached to waypoint {gateway}{suffix}{canary}"),
            })
        }
        Binding::Rejected {
            gateway,
            reason: failure,
        } => Some(Condition {
            kind: WAYPOINT_BOUND,
            verdict: Verdict::False,
            reason: failure_reason(*failure),
            message: format!(
                "waypoint {gateway} {}",
                failure_message(*failure, destination)
            ),
        }),
    }
}

/// The message suffix for a canary waypoint that is configured but unused.
fn canary_suffix(canary: &Canary) -> String {
    match canary {
        Canary::NotRequested
        | Canary::Active {
            address: Some(_), ..
        } => String::new(),
        Canary::Active { address: None, .. } => {
            format!("{CANARY_UNUSED}: WaypointIsNotReady: none of its addresses can be used")
        }
        Canary::Rejected(CanaryError::SameAsPrimary) => {
            format!("{CANARY_UNUSED}: CanarySameAsPrimary: it is the same as the primary waypoint")
        }
        Canary::Rejected(CanaryError::InvalidWeight(text)) => {
            format!("{CANARY_UNUSED}: CanaryInvalidWeight: {text:?} is not a number from 0 to 100")
        }
        Canary::Rejected(CanaryError::Unbound(gateway, failure)) => format!(
            "{CANARY_UNUSED}: {}: waypoint {gateway} {}",
            failure_reason(*failure),
            failure_message(*failure, DestinationKind::Service)
        ),
    }
}

fn failure_reason(failure: BindError) -> &'static str {
    match failure {
        BindError::NotReady => "WaypointIsNotReady",
        BindError::AttachmentDenied | BindError::InvalidListener => "AttachmentDenied",
        BindError::UnsupportedTrafficType => "UnsupportedTrafficType",
        BindError::CrossNamespace => "CrossNamespaceWaypointForbidden",
    }
}

fn failure_message(failure: BindError, destination: DestinationKind) -> &'static str {
    match (failure, destination) {
        (BindError::NotReady, _) => "does not exist or has no address yet",
        (BindError::InvalidListener, _) => {
            "has a mistaken listener that does not admit this namespace, so the traffic is refused"
        }
        (BindError::AttachmentDenied, _) => "has a listener that does not admit this namespace",
        (BindError::UnsupportedTrafficType, DestinationKind::Service) => {
            "does not serve traffic addressed to services"
        }
        (BindError::UnsupportedTrafficType, DestinationKind::Workload) => {
            "does not serve traffic addressed to workloads"
        }
        (BindError::CrossNamespace, _) => {
            "is in another namespace, and this object is visible to its own namespace only"
        }
    }
}
