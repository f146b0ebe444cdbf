// SPDX-License-Identifier: Apache-2.0
//! The check against a rebuild, for every kind that the index registers.
//!
//! The objects are those of the examples in `translate`, where each kind must occur. A case starts with most of one
//! example. It then deletes and restores objects, and gives them the content of other objects of their kind.

use std::fs;

use kinds::{Documents, Event, Kind, Object};
use model::index::Index;
use proptest::prelude::*;
use proptest::sample::Index as Choice;
use proptest::test_runner::TestRunner;

use super::check_index_against_rebuild;
use crate::translate::{example_index, example_paths, with_key_pair};

const CASES_PER_KIND: u32 = 4;

struct Example {
    text: String,
    /// Those of the local cluster.
    objects: Vec<Object>,
}

/// One event, for an object of the kind under test or for any other.
#[derive(Debug, Clone)]
struct Step {
    is_of_kind: bool,
    object: Choice,
    action: Action,
}

#[derive(Debug, Clone)]
enum Action {
    Delete,
    Restore,
    /// Applies another object of the same kind under this one's name.
    ReplaceWith(Choice),
}

fn step() -> impl Strategy<Value = Step> {
    let action = prop_oneof![
        Just(Action::Delete),
        Just(Action::Restore),
        any::<Choice>().prop_map(Action::ReplaceWith)
    ];
    (any::<bool>(), any::<Choice>(), action).prop_map(|(is_of_kind, object, action)| Step {
        is_of_kind,
        object,
        action,
    })
}

fn read_examples() -> Vec<Example> {
    let examples = example_paths().into_iter().map(|path| {
        let text = with_key_pair(&fs::read_to_string(&path).expect("an example"));
        let local = text.split("\n# cluster: ").next().unwrap_or_default();
        let documents = Documents::parse(&path, local.as_bytes()).objects;
        let objects = documents
            .iter()
            .filter_map(|document| document.object().0)
            .collect();
        Example { text, objects }
    });
    examples.collect()
}

fn of_kind<'o>(objects: impl IntoIterator<Item = &'o Object>, kind: Kind) -> Vec<&'o Object> {
    objects
        .into_iter()
        .filter(|object| object.kind() == kind)
        .collect()
}

fn event(step: &Step, kind: Kind, example: &Example, examples: &[Example]) -> Event {
    let object = if step.is_of_kind {
        *step.object.get(&of_kind(&example.objects, kind))
    } else {
        step.object.get(&example.objects)
    };

    match &step.action {
        Action::Delete => Event::Deleted(object.key()),
        Action::Restore => Event::Applied(object.clone()),
        Action::ReplaceWith(choice) => {
            let all = examples.iter().flat_map(|example| &example.objects);
            let mut other = (*choice.get(&of_kind(all, object.kind()))).clone();
            other
                .metadata_mut()
                .name
                .clone_from(&object.metadata().name);
            other
                .metadata_mut()
                .namespace
                .clone_from(&object.metadata().namespace);
            Event::Applied(other)
        }
    }
}

#[test]
fn every_registered_kind_fed_by_events_equals_a_rebuild() {
    let examples = read_examples();
    for kind in Index::kinds() {
        let with_kind: Vec<_> = examples
            .iter()
            .filter(|example| !of_kind(&example.objects, kind).is_empty())
            .collect();
        assert!(
            !with_kind.is_empty(),
            "no example in crates/model/tests/translate has a {kind}"
        );

        let config = ProptestConfig {
            cases: CASES_PER_KIND,
            failure_persistence: None,
            ..ProptestConfig::default()
        };
        let case = (
            any::<Choice>(),
            any::<bool>(),
            prop::collection::vec(step(), 4..8),
        );
        let result = TestRunner::new(config).run(&case, |(example, kind_comes_first, steps)| {
            let example = example.get(&with_kind);

            // The objects of the kind arrive before all that they may refer to, or after all that may refer to them.
            let (first, second): (Vec<_>, Vec<_>) = example
                .objects
                .iter()
                .cloned()
                .partition(|object| (object.kind() == kind) == kind_comes_first);
            let mut batches = Vec::from(
                [first, second].map(|objects| objects.into_iter().map(Event::Applied).collect()),
            );
            batches.extend(
                steps
                    .iter()
                    .map(|step| vec![event(step, kind, example, &examples)]),
            );
            check_index_against_rebuild(|| example_index(&example.text, None), batches)
        });
        result.unwrap_or_else(|error| panic!("{kind}: {error}"));
    }
}
