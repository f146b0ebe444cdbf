// SPDX-License-Identifier: Apache-2.0
//! Input over a documented limit is rejected with a reason, and the rest keeps working.

#[allow(unreachable_pub, reason = "shared with the benchmark")]
#[path = "../support/scale.rs"]
mod scale;

use model::index::Index;

fn problems(index: &Index) -> Vec<String> {
    let all = index.problems();
    all.map(|(object, problem)| format!("{object}: {problem}"))
        .collect()
}

#[test]
fn routes_over_a_namespaces_limit_are_ignored_without_affecting_other_namespaces() {
    let mut index = scale::index();
    let routes = (0..=5000).map(|number| scale::route("acme", number));
    index.apply(routes.chain([scale::route("shop", 9999)]));
    assert_eq!(
        problems(&index),
        [
            "HTTPRoute acme/r05000: spec.parentRefs: a namespace may attach 5000 routes to service shop/app; this one is left out"
        ]
    );
}

#[test]
fn a_service_entry_with_too_many_hosts_keeps_the_first_without_endpoints() {
    let mut index = scale::index();
    assert_eq!(
        index.apply([scale::entry_with_hosts(4097)]).resources.len(),
        4096
    );
    assert_eq!(
        problems(&index),
        [
            "ServiceEntry shop/many: spec.hosts: has 4097 hosts, and the limit is 4096; the entry keeps its first hosts and addresses, and refuses their traffic"
        ]
    );
    // A service and an endpoint for each host.
    assert_eq!(
        index.apply([scale::entry_with_hosts(4096)]).resources.len(),
        2 * 4096
    );
    assert_eq!(problems(&index), [""; 0]);
}
