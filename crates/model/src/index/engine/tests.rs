// SPDX-License-Identifier: Apache-2.0
//! Which writes affect which reads. A write that is missed leaves a stale result, and one too many costs time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use kinds::{Kind, ObjectKey};

use super::tracking::record;
use super::{AddressIndex, Derivation, LabelIndex, Links, SelectorIndex, Table, Tracker, Work};
use crate::index::Index;
use crate::index::derived::Derived;
use crate::index::state::State;
use crate::mesh::Mesh;
use crate::object::{Labels, NamespacedName};

/// Whether `write` would run a derivation again that did `read`.
fn affects<C>(
    collection: &mut C,
    read: impl FnOnce(&C),
    write: impl FnOnce(&mut C, &mut Work),
) -> bool {
    let ((), reads) = record(|| read(collection));
    let mut work = Work::default();
    write(collection, &mut work);
    work.written.iter().any(|token| reads.contains(token))
}

fn name(text: &str) -> NamespacedName {
    let (namespace, name) = text.split_once('/').unwrap();
    NamespacedName::new(namespace, name)
}

fn labels(text: &str) -> Labels {
    let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
    pairs
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}

#[test]
fn a_table_write_affects_the_reads_that_could_see_it() {
    type Read = fn(&Table<NamespacedName, u8>);
    let get: Read = |table| _ = table.get(&name("x/a"));
    let get_missing: Read = |table| _ = table.get(&name("x/b"));
    let contains: Read = |table| _ = table.contains_key(&name("x/a"));
    let list: Read = |table| _ = table.in_namespace("x").count();
    let list_all: Read = |table| _ = table.iter().count();

    for (case, read, key, value, expected) in [
        ("changed value", get, "x/a", Some(2), true),
        ("equal value", get, "x/a", Some(1), false),
        ("other key", get, "x/b", Some(2), false),
        ("missing key is added", get_missing, "x/b", Some(2), true),
        ("presence, changed value", contains, "x/a", Some(2), false),
        ("presence, removal", contains, "x/a", None, true),
        ("own namespace", list, "x/b", Some(2), true),
        ("other namespace", list, "y/a", Some(2), false),
        ("whole table", list_all, "y/a", Some(2), true),
    ] {
        let mut table = Table::default();
        table.set(&name("x/a"), Some(1), &mut Work::default());

        let is_affected = affects(&mut table, read, |table, work| {
            table.set(&name(key), value, work)
        });
        assert_eq!(is_affected, expected, "{case}");
    }
}

#[test]
fn only_the_first_and_the_last_link_affect_a_reader_of_presence() {
    let mut links = Links::<u8, u8>::default();
    let mut set = |value, key: Option<u8>| {
        affects(
            &mut links,
            |links| _ = links.contains_key(&1),
            |links, work| links.set(&value, key, work),
        )
    };
    let affected = [set(1, Some(1)), set(2, Some(1)), set(1, None), set(2, None)];
    assert_eq!(affected, [true, false, false, true]);
}

#[test]
fn a_label_change_affects_the_selectors_that_may_match_the_object() {
    for (object, after, expected_here, expected_anywhere) in [
        // The index is searched by only one of the selector's labels.
        ("x/a", "app=web,tier=2", true, true),
        ("x/a", "app=db,tier=1", true, true),
        ("x/b", "app=db", false, false),
        ("y/a", "app=web,tier=1", false, true),
    ] {
        let selector = labels("app=web,tier=1");
        let run = |read: &dyn Fn(&LabelIndex)| {
            let mut index = LabelIndex::default();
            index.set(
                &name("x/a"),
                Some(Arc::new(selector.clone())),
                &mut Work::default(),
            );
            affects(&mut index, read, |index, work| {
                index.set(&name(object), Some(Arc::new(labels(after))), work)
            })
        };

        let here = run(&|index| _ = index.selected("x", &selector).count());
        let anywhere = run(&|index| _ = index.selected_anywhere(&selector).count());
        assert_eq!(
            [here, anywhere],
            [expected_here, expected_anywhere],
            "{object}: {after}"
        );
    }
}

#[test]
fn a_selector_is_matched_in_every_namespace() {
    let mut index = LabelIndex::default();
    let selector = labels("app=web");
    let objects = ["x/a", "x/b", "x-1/a", "y/a"].map(name);
    for object in &objects {
        index.set(
            object,
            Some(Arc::new(selector.clone())),
            &mut Work::default(),
        );
    }

    let selected: Vec<_> = index
        .selected_anywhere(&selector)
        .map(|(name, _)| name.clone())
        .collect();
    assert_eq!(selected, objects);
}

#[test]
fn a_selector_change_affects_the_workloads_that_it_may_match() {
    for (object, after, expected) in [
        ("x/b", "app=web", true),
        ("x/b", "app=cache", false),
        ("x/a", "app=cache", false),
        // No selector had this key, so no reader has looked at its value.
        ("x/b", "tier=1", true),
        ("y/b", "app=web", false),
    ] {
        let mut index = SelectorIndex::default();
        index.set(&name("x/a"), Some(&labels("app=db")), &mut Work::default());

        let read = |index: &SelectorIndex| drop(index.selecting("x", &labels("app=web,tier=1")));
        let is_affected = affects(&mut index, read, |index, work| {
            index.set(&name(object), Some(&labels(after)), work)
        });
        assert_eq!(is_affected, expected, "{object}: {after}");
    }
}

#[test]
fn a_new_address_affects_the_readers_of_empty_ranges_around_it() {
    for (range, address, expected) in [
        ("10.1.2.0/24", "10.1.2.3", true),
        ("10.0.0.0/9", "10.1.2.3", true),
        ("128.0.0.0/1", "203.0.113.1", true),
        ("fd00::/64", "fd00::1", true),
        ("10.2.0.0/16", "10.1.2.3", false),
    ] {
        let read = |index: &AddressIndex<u8>| assert!(!index.has_any_in(range.parse().unwrap()));
        let write = |index: &mut AddressIndex<u8>, work: &mut Work| {
            index.replace(&1, &[], &[address.parse().unwrap()], work)
        };
        assert_eq!(
            affects(&mut AddressIndex::default(), read, write),
            expected,
            "{address} in {range}"
        );
    }
}

#[test]
fn an_owner_past_those_that_are_read_affects_no_reader() {
    let ip = [std::net::IpAddr::from([10, 0, 0, 1])];
    for (owner, expected) in [(0, true), (200, false)] {
        let mut index = AddressIndex::default();
        for earlier in 1..=64 {
            index.replace(&earlier, &[], &ip, &mut Work::default());
        }
        let read = |index: &AddressIndex<u8>| assert_eq!(index.get(ip[0]).len(), 64);
        let write =
            |index: &mut AddressIndex<u8>, work: &mut Work| index.replace(&owner, &[], &ip, work);
        assert_eq!(affects(&mut index, read, write), expected);
    }
}

#[test]
fn a_derivation_that_affects_itself_is_reported_until_it_settles() {
    static OWN_RESULT: LazyLock<Tracker> = LazyLock::new(Tracker::default);
    static IS_CHANGING: AtomicBool = AtomicBool::new(true);

    #[derive(Debug, PartialEq, Eq, Hash)]
    struct Cycle;

    impl Derivation for Cycle {
        type Stored = ();

        fn object(&self) -> Option<ObjectKey> {
            Some(name("shop/web").key(Kind::HTTPRoute))
        }

        fn derive(&self, _: &State) -> Option<Derived> {
            OWN_RESULT.read(());
            Some(Derived::default())
        }

        fn store(&self, (): (), _: &mut State, work: &mut Work) {
            if IS_CHANGING.load(Ordering::Relaxed) {
                OWN_RESULT.write((), work);
            }
        }
    }

    let mut index = Index::new(Mesh {
        cluster_id: "one".to_owned(),
        cluster_domain: "cluster.local".to_owned(),
        trust_domain: spiffe::TrustDomain::default(),
        root_namespace: "istio-system".to_owned(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    });
    index.work.ensure(Cycle);
    index.derive();
    let reported = Vec::from_iter(index.unsettled());
    assert!(
        matches!(&reported[..], [one] if one.starts_with("HTTPRoute shop/web: ")),
        "{reported:?}"
    );

    IS_CHANGING.store(false, Ordering::Relaxed);
    OWN_RESULT.write((), &mut index.work);
    index.derive();
    assert_eq!(index.unsettled().count(), 0);
}
