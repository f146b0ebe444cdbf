// SPDX-License-Identifier: Apache-2.0

use super::*;
use crate::input::istio::authorization_policy::Acceptance;
use crate::input::istio::authorization_policy::status::ztunnel_accepted;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::status::visibility_applied;
use crate::input::waypoint::binding::{BindError, Binding, Canary, CanaryError, DestinationKind};
use crate::input::waypoint::status::waypoint_bound;
use crate::object::NamespacedName;
use crate::status::{VISIBILITY_APPLIED, Verdict, WAYPOINT_MISSING};

fn accepted() -> [Condition; 1] {
    [ztunnel_accepted(&Acceptance::Accepted).expect("a condition")]
}

fn policy() -> ObjectKey {
    ObjectKey::namespaced(Kind::AuthorizationPolicy, "ns", "p")
}

fn entry() -> ObjectKey {
    ObjectKey::namespaced(Kind::ServiceEntry, "ns", "e")
}

fn target(conditions: Vec<kinds::Condition>) -> StatusTarget {
    StatusTarget {
        load_balancer: Vec::new(),
        uid: "u".into(),
        generation: Some(2),
        conditions,
        addresses: Vec::new(),
        parents: Vec::new(),
        resource_version: String::new(),
        other_revision: false,
        unknown_fields: None,
        target_ref: None,
    }
}

fn desired(conditions: &[Condition]) -> DesiredStatus<'_> {
    DesiredStatus {
        conditions,
        addresses: None,
    }
}

fn written(update: Option<StatusUpdate>) -> Vec<kinds::Condition> {
    match update {
        Some(StatusUpdate::Write { conditions, .. }) => conditions,
        other => panic!("expected a write, got {other:?}"),
    }
}

/// The conditions written to an object that has none yet.
fn initial(object: &ObjectKey, conditions: &[Condition]) -> Vec<kinds::Condition> {
    let desired = desired(conditions);
    written(object_update(
        object,
        desired,
        Some(&target(vec![])),
        Timestamp::UNIX_EPOCH,
    ))
}

#[test]
fn an_unchanged_condition_is_not_written_again() {
    let conditions = initial(&policy(), &accepted());
    assert_eq!(
        (
            conditions[0].status.as_str(),
            conditions[0].observed_generation
        ),
        ("True", Some(2))
    );
    let current = target(conditions);
    let again = object_update(
        &policy(),
        desired(&accepted()),
        Some(&current),
        Timestamp::MAX,
    );
    assert_eq!(again, None);
}

#[test]
fn the_transition_time_changes_only_with_the_status() {
    let current = target(initial(&policy(), &accepted()));
    let after = |acceptance: &Acceptance| {
        let condition = [ztunnel_accepted(acceptance).expect("a condition")];
        let update = object_update(
            &policy(),
            desired(&condition),
            Some(&current),
            Timestamp::MAX,
        );
        written(update)[0].last_transition_time.0
    };
    assert_eq!(
        after(&Acceptance::Stricter("cause".into())),
        Timestamp::UNIX_EPOCH
    );
    assert_eq!(after(&Acceptance::Rejected("cause".into())), Timestamp::MAX);
}

#[test]
fn conditions_are_removed_when_obsolete_or_the_object_is_deleted() {
    let current = target(initial(&policy(), &accepted()));
    let remove = Some(StatusUpdate::Remove { object: policy() });
    let now = Timestamp::MAX;
    assert_eq!(
        object_update(&policy(), desired(&[]), Some(&current), now),
        remove
    );
    let deleted = Some(StatusUpdate::Deleted { object: policy() });
    assert_eq!(object_update(&policy(), desired(&[]), None, now), deleted);
    assert_eq!(
        object_update(&policy(), desired(&[]), Some(&target(vec![])), now),
        None
    );
}

#[test]
fn removing_one_condition_keeps_the_others() {
    let both = [
        visibility_applied(Visibility::Namespace).expect("a condition"),
        Condition {
            kind: WAYPOINT_MISSING,
            verdict: Verdict::True,
            reason: "NoWaypointForWildcardService",
            message: "m".into(),
        },
    ];
    let current = target(initial(&entry(), &both));
    let remaining = object_update(
        &entry(),
        desired(&both[..1]),
        Some(&current),
        Timestamp::MAX,
    );
    let remaining = written(remaining);
    assert_eq!(remaining.len(), 1);
    assert_eq!(remaining[0].type_, VISIBILITY_APPLIED);
    assert_eq!(remaining[0].last_transition_time.0, Timestamp::UNIX_EPOCH);
}

#[test]
fn foreign_conditions_are_not_removed() {
    let mut other = initial(&policy(), &accepted());
    other[0].type_ = "example.com/Other".into();
    let update = object_update(
        &policy(),
        desired(&[]),
        Some(&target(other)),
        Timestamp::MAX,
    );
    assert_eq!(update, None);
}

#[test]
fn status_is_removed_when_an_object_moves_to_another_revision() {
    let update_for = |conditions, addresses: &[kinds::ServiceEntryAddress]| {
        let target = StatusTarget {
            addresses: addresses.to_vec(),
            other_revision: true,
            ..target(conditions)
        };
        object_update(&entry(), desired(&[]), Some(&target), Timestamp::MAX)
    };
    let remove = Some(StatusUpdate::Remove { object: entry() });
    let owned = [visibility_applied(Visibility::Public).expect("a condition")];
    assert_eq!(update_for(initial(&entry(), &owned), &[]), remove);
    assert_eq!(update_for(vec![], &[Default::default()]), remove);
    assert_eq!(update_for(vec![], &[]), None);
}

#[test]
fn foreign_conditions_are_rewritten_with_their_resource_version() {
    let mut current = initial(
        &entry(),
        &[visibility_applied(Visibility::Public).expect("a condition")],
    );
    let mut other = current[0].clone();
    other.type_ = "example.com/Other".into();
    current.push(other.clone());
    let target = StatusTarget {
        resource_version: "7".into(),
        ..target(current)
    };
    let update = object_update(&entry(), desired(&[]), Some(&target), Timestamp::MAX);
    let expected = StatusUpdate::Write {
        object: entry(),
        uid: "u".into(),
        conditions: vec![],
        addresses: None,
        target_ref: None,
        others: vec![other],
        version: "7".into(),
    };
    assert_eq!(update, Some(expected));
}

#[test]
fn addresses_are_written_when_they_differ_and_cleared_when_there_are_none() {
    let address = kinds::ServiceEntryAddress {
        value: "240.240.0.1".into(),
        host: "a".into(),
    };
    let addresses = std::slice::from_ref(&address);
    let desired = |addresses| DesiredStatus {
        conditions: &[],
        addresses: Some(addresses),
    };
    let bare = target(vec![]);
    let allocated = StatusTarget {
        addresses: vec![address.clone()],
        ..target(vec![])
    };
    let now = Timestamp::MAX;
    match object_update(&entry(), desired(addresses), Some(&bare), now) {
        Some(StatusUpdate::Write { addresses, .. }) => {
            assert_eq!(addresses, Some(vec![address.clone()]))
        }
        other => panic!("expected a write, got {other:?}"),
    }
    assert_eq!(
        object_update(&entry(), desired(addresses), Some(&allocated), now),
        None
    );
    let remove = Some(StatusUpdate::Remove { object: entry() });
    assert_eq!(
        object_update(&entry(), desired(&[]), Some(&allocated), now),
        remove
    );
    assert_eq!(
        object_update(&entry(), desired(&[]), Some(&bare), now),
        None
    );
}

#[test]
fn an_unused_canary_is_noted_in_a_true_waypoint_bound_condition() {
    let bound = |canary| Binding::Bound {
        gateway: NamespacedName::new("ns", "wp"),
        address: None,
        canary,
    };
    let message_for = |canary| {
        let condition = waypoint_bound(&bound(canary), None, DestinationKind::Service);
        let condition = condition.expect("a condition");
        assert_eq!(
            (condition.verdict, condition.reason),
            (Verdict::True, "WaypointAccepted")
        );
        condition.message
    };
    assert_eq!(
        message_for(Canary::NotRequested),
        "Successfully attached to waypoint ns/wp"
    );
    for (failure, reason) in [
        (CanaryError::SameAsPrimary, "CanarySameAsPrimary"),
        (
            CanaryError::InvalidWeight("x".into()),
            "CanaryInvalidWeight",
        ),
        (
            CanaryError::Unbound(NamespacedName::new("ns", "c"), BindError::NotReady),
            "WaypointIsNotReady",
        ),
    ] {
        let message = message_for(Canary::Rejected(failure));
        assert!(message.contains(reason), "{message}");
    }
}
