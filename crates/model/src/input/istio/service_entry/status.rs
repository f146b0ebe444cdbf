// SPDX-License-Identifier: Apache-2.0
//! The conditions that only a ServiceEntry has.

use super::{ConnectStrategy, ServiceEntry, is_wildcard};
use crate::input::istio::mesh_config::Visibility;
use crate::input::waypoint::binding::Binding;
use crate::installation::EgressMode;
use crate::status::{Condition, VISIBILITY_APPLIED, Verdict, WAYPOINT_MISSING, condition};

/// The `WaypointMissing` condition: set if a ServiceEntry uses a feature that needs a waypoint and has none. Under an egress
/// mode, a wildcard host needs none.
pub(crate) fn waypoint_missing(
    entry: &ServiceEntry,
    binding: &Binding,
    egress: EgressMode,
) -> Option<Condition> {
    if matches!(binding, Binding::Bound { .. }) {
        return None;
    }
    let has_wildcard = entry.hosts.iter().any(|host| is_wildcard(host));
    let (reason, message) = if has_wildcard && egress == EgressMode::Allow {
        (
            "NoWaypointForWildcardService",
            "a wildcard host gets no traffic until the entry is bound to a waypoint, or a client has an egress mode; it still hides wider wildcards",
        )
    } else if entry.connect_strategy == ConnectStrategy::Race {
        (
            "NoWaypointForRacingConnectStrategy",
            "the connect strategy has no effect until the entry is bound to a waypoint",
        )
    } else {
        return None;
    };
    Some(condition(WAYPOINT_MISSING, Verdict::True, reason, message))
}

/// The `VisibilityApplied` condition of a ServiceEntry, if the mesh configuration has visibility rules.
pub(crate) fn visibility_applied(visibility: Visibility) -> Option<Condition> {
    let (reason, message) = match visibility {
        Visibility::Public => ("Public", "visible to clients of all namespaces"),
        Visibility::Namespace => ("Namespace", "visible to clients of this namespace only"),
        Visibility::None => return None,
    };
    Some(condition(
        VISIBILITY_APPLIED,
        Verdict::True,
        reason,
        message,
    ))
}
