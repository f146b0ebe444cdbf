// SPDX-License-Identifier: Apache-2.0

use serde_json::json;

use super::*;
use crate::input::istio::service_entry;

fn name(name: &str) -> NamespacedName {
    NamespacedName::new("ns", name)
}

/// An entry with one host, created at second `created`, with the addresses `in_status` already allocated.
fn entry(host: &str, created: u32, addresses: &[&str], in_status: &[&str]) -> ServiceEntry {
    let in_status: Vec<_> = in_status
        .iter()
        .map(|ip| json!({"value": ip, "host": host}))
        .collect();
    let object = json!({
        "metadata": {"name": "e", "creationTimestamp": format!("2024-01-01T00:00:{created:02}Z")},
        "spec": {"hosts": [host], "addresses": addresses, "resolution": "STATIC"},
        "status": {"addresses": in_status},
    });
    let object = serde_json::from_value(object).expect("a ServiceEntry");
    service_entry::parse(&object).value
}

fn small_allocator() -> Allocator {
    Allocator::new(VipRanges {
        v4: "240.240.0.0/30".parse().expect("a range"),
        v6: "2001:2::/126".parse().expect("a range"),
    })
}

fn texts(allocated: &Allocated) -> Vec<String> {
    allocated
        .addresses
        .iter()
        .map(|(_, ip)| ip.to_string())
        .collect()
}

#[test]
fn each_host_gets_the_next_address_of_each_family() {
    let mut allocator = small_allocator();
    let allocated = |allocator: &mut Allocator, host: &str| {
        texts(&allocator.allocate(&name(host), &entry(host, 0, &[], &[])))
    };
    assert_eq!(allocated(&mut allocator, "a"), ["240.240.0.1", "2001:2::1"]);
    assert_eq!(allocated(&mut allocator, "b"), ["240.240.0.2", "2001:2::2"]);
    // Allocating again before the status is written returns the same addresses.
    assert_eq!(allocated(&mut allocator, "a"), ["240.240.0.1", "2001:2::1"]);
}

#[test]
fn existing_addresses_are_kept_and_skipped_for_other_entries() {
    let mut allocator = small_allocator();
    let old = entry("old", 0, &[], &["240.240.0.1", "2001:2::3"]);
    assert!(allocator.claim(&name("old"), &old).is_empty());
    let new = allocator.allocate(&name("new"), &entry("new", 1, &[], &[]));
    assert_eq!(texts(&new), ["240.240.0.2", "2001:2::1"]);
    let kept = allocator.allocate(&name("old"), &old);
    assert_eq!(texts(&kept), ["240.240.0.1", "2001:2::3"]);
}

#[test]
fn explicit_address_beats_allocated_and_older_entry_beats_newer() {
    let mut allocator = small_allocator();
    let auto = entry("a", 5, &[], &["240.240.0.1", "2001:2::1"]);
    allocator.claim(&name("a"), &auto);
    let explicit = entry("u", 9, &["240.240.0.1"], &[]);
    assert_eq!(allocator.claim(&name("u"), &explicit), [name("a")].into());
    let moved = allocator.allocate(&name("a"), &auto);
    assert_eq!(texts(&moved), ["240.240.0.2", "2001:2::1"]);

    let older = entry("o", 1, &[], &["2001:2::1"]);
    assert_eq!(allocator.claim(&name("o"), &older), [name("a")].into());
    assert_eq!(
        texts(&allocator.allocate(&name("o"), &older))[1],
        "2001:2::1"
    );
    assert_eq!(
        texts(&allocator.allocate(&name("a"), &auto))[1],
        "2001:2::2"
    );
}

#[test]
fn an_entry_of_another_namespace_takes_no_allocated_address() {
    for created in [1, 5, 9] {
        let mut allocator = small_allocator();
        let auto = entry("a", 5, &[], &["240.240.0.1", "2001:2::1"]);
        allocator.claim(&name("a"), &auto);
        let explicit = entry("u", created, &["240.240.0.1"], &[]);
        allocator.claim(&NamespacedName::new("acme", "u"), &explicit);

        let kept = allocator.allocate(&name("a"), &auto);

        assert_eq!(texts(&kept), ["240.240.0.1", "2001:2::1"]);
    }
}

#[test]
fn exhausted_range_is_reported_and_other_family_still_allocates() {
    let mut allocator = Allocator::new(VipRanges {
        v4: "240.240.0.0/31".parse().expect("a range"),
        v6: "2001:2::/126".parse().expect("a range"),
    });
    allocator.allocate(&name("a"), &entry("a", 0, &[], &[]));
    let full = allocator.allocate(&name("b"), &entry("b", 0, &[], &[]));
    assert_eq!(texts(&full), ["2001:2::2"]);
    let range = "240.240.0.0/31".parse().expect("a range");
    assert_eq!(full.exhausted, [("b".into(), range)]);
    // A freed address is reused after the cursor wraps around.
    allocator.remove_pending(&name("a"));
    let free = allocator.allocate(&name("b"), &entry("b", 0, &[], &[]));
    assert_eq!(texts(&free), ["240.240.0.1", "2001:2::2"]);
}

#[test]
fn entry_with_addresses_gets_no_allocation() {
    let mut allocator = small_allocator();
    let with_address = entry("a", 0, &["192.0.2.1"], &["240.240.0.1"]);
    assert!(allocator.claim(&name("a"), &with_address).is_empty());
    assert_eq!(
        allocator.allocate(&name("a"), &with_address),
        Allocated::default()
    );
    assert!(allocator.is_free("240.240.0.1".parse().expect("an address")));
}
