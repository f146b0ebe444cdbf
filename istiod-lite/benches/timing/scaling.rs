// SPDX-License-Identifier: Apache-2.0
//! Checks that the index scales about linearly, for the initial load and for one further change.

#[allow(unreachable_pub, reason = "shared with the tests")]
#[path = "../../../crates/model/tests/support/scale.rs"]
mod scale;

use std::time::{Duration, Instant};

use cluster::{Event, kinds};
use scale::applied;
use serde_json::json;

/// Quadratic growth gives 100. The margin over 10 is for tree depth and CPU caches.
const MAX_RATIO: f64 = 20.0;
const SIZES: [usize; 2] = [400, 4000];

/// `batches` returns the initial load and the change for a given size.
fn check(label: &str, batches: impl Fn(usize) -> [Vec<Event>; 2]) {
    let mut totals = [[Duration::ZERO; 2]; 2];
    for _ in 0..3 {
        for (size, totals) in SIZES.into_iter().zip(&mut totals) {
            let mut index = scale::index();
            for (batch, total) in batches(size).into_iter().zip(totals) {
                let start = Instant::now();
                index.apply(batch);
                *total += start.elapsed();
            }
        }
    }
    for (step, name) in ["load", "change"].into_iter().enumerate() {
        let ratio = totals[1][step].div_duration_f64(totals[0][step]);
        println!("{label}, {name}: {ratio:.1} times the cost for 10 times the input");
        assert!(ratio < MAX_RATIO, "{label}, {name}");
    }
}

fn check_each(label: &str, object: impl Fn(usize) -> Event) {
    check(label, |size| {
        [(0..size).map(&object).collect(), vec![object(size)]]
    });
}

#[test]
fn routes_of_one_service() {
    check_each("HTTPRoutes", |number| scale::route("acme", number));
}

#[test]
fn routes_of_one_gateway() {
    let route = |number: usize| {
        let spec = json!({
            "parentRefs": [{"name": "gate"}], "hostnames": [format!("h{number}.example.com")],
            "rules": [{"backendRefs": [{"name": "app", "port": 80}]}],
        });
        applied::<kinds::HTTPRoute>("shop", &format!("r{number}"), json!({"spec": spec}))
    };
    check("HTTPRoutes of a Gateway", |size| {
        let listener = json!({"name": "web", "port": 80, "protocol": "HTTP"});
        let spec = json!({"gatewayClassName": "istio", "listeners": [listener]});
        let gateway = applied::<kinds::Gateway>("shop", "gate", json!({"spec": spec}));
        [
            (0..size).map(route).chain([gateway]).collect(),
            vec![route(size)],
        ]
    });
}

#[test]
fn virtual_services_of_one_host() {
    check_each("VirtualServices", |number| {
        let spec = json!({"hosts": ["app"], "http": [{
            "match": [{"uri": {"prefix": format!("/{number}")}}],
            "route": [{"destination": {"host": "app"}}],
        }]});
        applied::<kinds::VirtualService>("shop", &format!("v{number}"), json!({"spec": spec}))
    });
}

#[test]
fn policies_of_one_service() {
    check_each("AuthorizationPolicies", |number| {
        let spec = json!({
            "targetRefs": [{"group": "", "kind": "Service", "name": "app"}],
            "rules": [{"to": [{"operation": {"paths": [format!("/{number}")]}}]}],
        });
        applied::<kinds::AuthorizationPolicy>("shop", &format!("p{number}"), json!({"spec": spec}))
    });
}

#[test]
fn entries_of_one_host_and_address() {
    check_each("ServiceEntries", |number| {
        let spec = json!({"hosts": ["db.example.com"], "addresses": ["192.0.2.1"]});
        applied::<kinds::ServiceEntry>(&format!("n{number}"), "db", json!({"spec": spec}))
    });
}

#[test]
fn hosts_of_one_entry() {
    check("ServiceEntry hosts", |size| {
        [size, size + 1].map(|hosts| vec![scale::entry_with_hosts(hosts)])
    });
}
