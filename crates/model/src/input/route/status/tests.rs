// SPDX-License-Identifier: Apache-2.0
//! Tests of the entries in a route's status.

use super::*;

/// The entries while no Gateway is managed elsewhere.
fn entries(
    list: &str,
    desired: &[ParentStatus],
    current: &[Value],
    generation: Option<i64>,
    now: Timestamp,
) -> Option<StatusEntries> {
    super::entries(list, desired, current, generation, now, |_| false)
}

#[test]
fn a_gateway_entry_is_left_alone_only_if_another_control_plane_manages_the_gateway() {
    let desired = [ParentStatus {
        reference: ParentReference {
            name: "gate".into(),
            ..ParentReference::default()
        },
        ..desired(Verdict::True)
    }];
    let written = entries("parents", &desired, &[], Some(1), now()).expect("an update");
    assert_eq!(
        written.own[0]["controllerName"],
        "istio.io/gateway-controller"
    );
    let removed = entries("parents", &[], &written.own, Some(1), now()).expect("an update");
    assert_eq!((removed.own.len(), removed.others.len()), (0, 0));
    for desired in [&desired[..], &[]] {
        let update = super::entries("parents", desired, &written.own, Some(2), now(), |_| true);
        assert_eq!(update, None);
    }
}

fn now() -> Timestamp {
    Timestamp::from_second(1_700_000_000).expect("a time")
}

fn desired(verdict: Verdict) -> ParentStatus {
    ParentStatus {
        reference: ParentReference {
            group: Some(String::new()),
            kind: Some("Service".into()),
            name: "echo".into(),
            ..ParentReference::default()
        },
        conditions: vec![condition(ACCEPTED, verdict, ACCEPTED, "")],
    }
}

fn foreign() -> Value {
    json!({"parentRef": {"name": "gate"}, "controllerName": "example.com/other",
               "conditions": [{"type": "Accepted", "later": 1}]})
}

#[test]
fn entries_of_other_controllers_are_preserved() {
    let written = entries(
        "parents",
        &[desired(Verdict::True)],
        &[foreign()],
        Some(3),
        now(),
    )
    .expect("an update");
    assert_eq!(written.others, [foreign()]);
    let [own] = &written.own[..] else {
        panic!("{written:?}")
    };
    assert_eq!(own["controllerName"], "istio.io/mesh-controller");
    assert_eq!(
        own["parentRef"],
        json!({"group": "", "kind": "Service", "name": "echo"})
    );
    assert_eq!(own["conditions"][0]["observedGeneration"], 3);
    let current = [foreign(), own.clone()];
    assert_eq!(
        entries(
            "parents",
            &[desired(Verdict::True)],
            &current,
            Some(3),
            now()
        ),
        None
    );
    let gone = entries("parents", &[], &current, Some(3), now()).expect("an update");
    assert_eq!((gone.own.len(), gone.others), (0, vec![foreign()]));
}

#[test]
fn the_last_entry_counts_the_parents_that_do_not_fit() {
    let parent = |number: usize| ParentStatus {
        reference: ParentReference {
            name: format!("echo-{number}"),
            ..ParentReference::default()
        },
        ..desired(Verdict::True)
    };
    let all: Vec<_> = (0..MAX_PARENTS + 2).map(parent).collect();
    let written = entries("parents", &all, &[foreign()], Some(1), now()).expect("an update");
    assert_eq!(written.own.len(), MAX_PARENTS - 1);
    let message = |entry: &Value| entry["conditions"][0]["message"].clone();
    assert_eq!(
        message(&written.own[MAX_PARENTS - 2]),
        "3 more parents are omitted: the status list is full"
    );
    assert_eq!(message(&written.own[0]), "");
    let current: Vec<_> = written.own.iter().chain(&written.others).cloned().collect();
    assert_eq!(
        entries("parents", &all, &current, Some(1), now()),
        None,
        "no further update"
    );
}

#[test]
fn a_new_generation_is_written_and_the_transition_time_changes_only_with_the_status() {
    let first =
        entries("parents", &[desired(Verdict::True)], &[], Some(1), now()).expect("an update");
    let later = Timestamp::from_second(1_700_000_100).expect("a time");
    let bumped = entries(
        "parents",
        &[desired(Verdict::True)],
        &first.own,
        Some(2),
        later,
    )
    .expect("an update");
    let read =
        |entries: &StatusEntries, field: &str| entries.own[0]["conditions"][0][field].clone();
    assert_eq!(read(&bumped, "observedGeneration"), 2);
    assert_eq!(
        read(&bumped, "lastTransitionTime"),
        read(&first, "lastTransitionTime")
    );
    let flipped = entries(
        "parents",
        &[desired(Verdict::False)],
        &first.own,
        Some(1),
        later,
    )
    .expect("an update");
    assert_ne!(
        read(&flipped, "lastTransitionTime"),
        read(&first, "lastTransitionTime")
    );
}

#[test]
fn a_foreign_condition_in_our_entry_is_preserved() {
    let mut first =
        entries("parents", &[desired(Verdict::True)], &[], Some(1), now()).expect("an update");
    let added = json!({"type": "example.com/Checked", "status": "True", "reason": "Yes", "message": "",
                           "lastTransitionTime": "2024-01-01T00:00:00Z"});
    first.own[0]["conditions"]
        .as_array_mut()
        .expect("a list")
        .push(added);
    assert_eq!(
        entries(
            "parents",
            &[desired(Verdict::True)],
            &first.own,
            Some(1),
            now()
        ),
        None
    );
    let flipped = entries(
        "parents",
        &[desired(Verdict::False)],
        &first.own,
        Some(1),
        now(),
    )
    .expect("an update");
    assert_eq!(
        flipped.own[0]["conditions"][1]["type"],
        "example.com/Checked"
    );
}
