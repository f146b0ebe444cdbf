// SPDX-License-Identifier: Apache-2.0
//! Shared data, shared queues and metrics.

use std::sync::atomic::Ordering;

use crate::script::{Fixture, assert_outcomes, events};

#[test]
fn shared_data_has_compare_and_swap_and_stays_within_its_tenant() {
    let mut fixture = Fixture::default();
    let _first = fixture.run(&[
        "get_shared_data 'k' bytes number => 1",
        "set_shared_data 'k' 'one' 99 => 0",
        "get_shared_data 'k' bytes number => 0 #1 one",
    ]);
    fixture.config.name = "shop.other".to_owned();
    fixture.run(&[
        "set_shared_data 'k' 'two' 1 => 0",
        "set_shared_data 'k' 'three' 1 => 8",
        "get_shared_data 'k' bytes number => 0 #2 two",
        "set_shared_data 'k' '' 0 => 0",
        "get_shared_data 'k' bytes number => 0 #3",
    ]);
    fixture.config.tenant = "bank".to_owned();
    fixture.run(&["get_shared_data 'k' bytes number => 1"]);
}

#[test]
fn a_queue_notifies_the_last_live_vm_that_registered_it() {
    let fixture = Fixture::default();
    let register = &["register_shared_queue 'q' number => 0 #1"];
    let dequeue = &[("queue_ready", &["dequeue_shared_queue 1 bytes"][..])];
    let mut first = fixture.run_with(register, dequeue);
    let mut second = fixture.run_with(register, dequeue);
    fixture.run(&[
        "resolve_shared_queue '' 'q' number => 0 #1",
        "resolve_shared_queue '' 'r' number => 1",
        "resolve_shared_queue 'vm' 'q' number => 1",
        "dequeue_shared_queue 1 bytes => 7",
        "enqueue_shared_queue 1 'one' => 0",
        "enqueue_shared_queue 1 'two' => 0",
        "enqueue_shared_queue 0 'x' => 1",
    ]);
    let wakes = [&first, &second].map(|vm| vm.host().wakes.load(Ordering::Relaxed));
    assert_eq!(wakes, [0, 2]);
    assert_eq!(first.on_queue_ready(), Ok(false));
    assert_eq!(second.on_queue_ready(), Ok(true));
    assert_eq!(events(&mut second), ["queue_ready[1, 1]"]);
    assert_outcomes(&mut second, &["dequeue => 0 one"]);

    drop(second);
    assert_eq!(first.host().wakes.load(Ordering::Relaxed), 1);
    assert_eq!(
        [first.on_queue_ready(), first.on_queue_ready()],
        [Ok(true), Ok(false)]
    );
    assert_outcomes(&mut first, &["dequeue => 0 two"]);
}

#[test]
fn another_tenant_cannot_reach_a_queue_by_name_or_id() {
    let mut fixture = Fixture::default();
    let _owner = fixture.run(&[
        "register_shared_queue 'q' number => 0 #1",
        "enqueue_shared_queue 1 'one' => 0",
    ]);
    fixture.config.tenant = "bank".to_owned();
    fixture.run(&[
        "resolve_shared_queue '' 'q' number => 1",
        "dequeue_shared_queue 1 bytes => 1",
        "enqueue_shared_queue 1 'x' => 1",
    ]);
}

#[test]
fn shared_data_and_queues_are_limited() {
    let fixture = Fixture::with_limits(|limits| {
        (limits.shared_data_bytes, limits.queue_bytes, limits.queues) = (100, 100, 1);
    });
    fixture.run(&[
        "set_shared_data 'k' 0 35 0 => 0",
        "set_shared_data 'k' 0 36 0 => 10",
        "set_shared_data 'k' 'v' 0 => 0",
        "set_shared_data '' '' 0 => 10",
        "register_shared_queue 'q' number => 0 #1",
        "register_shared_queue 'q' number => 0 #1",
        "register_shared_queue 'r' number => 10",
        "enqueue_shared_queue 1 '' => 0",
        "enqueue_shared_queue 1 '' => 10",
        "dequeue_shared_queue 1 bytes => 0",
        "enqueue_shared_queue 1 0 36 => 0",
    ]);
    assert_eq!(fixture.refusals("shared_data_limit"), 2);
    assert_eq!(fixture.refusals("queue_limit"), 2);
}

#[test]
fn metrics_are_shared_by_a_plugins_vms_exposed_and_limited() {
    let fixture = Fixture::with_limits(|limits| limits.metrics = 3);
    let first = fixture.run(&[
        "define_metric 0 'hits' number => 0 #1",
        "define_metric 1 'a\"\nb' number => 0 #2",
        "define_metric 2 'size' number => 0 #3",
        "define_metric 3 'x' number => 2",
        "increment_metric 1 2L => 0",
        "increment_metric 1 -1L => 2",
        "record_metric 2 10L => 0",
        "increment_metric 2 -3L => 0",
        "get_metric 2 number => 0 #7",
        "record_metric 3 40L => 0",
        "increment_metric 3 1L => 2",
        "get_metric 3 number => 2",
        "record_metric 4 1L => 1",
        "get_metric 0 number => 1",
    ]);
    fixture.run(&[
        "define_metric 0 'hits' number => 0 #1",
        "record_metric 1 3L => 0",
        "get_metric 1 number => 0 #5",
        "define_metric 0 'fourth' number => 0 #4",
        "define_metric 0 'fifth' number => 0 #4",
    ]);
    assert_eq!(fixture.refusals("metric_limit"), 2);
    let value = |family: &str, name: &str| {
        let page = fixture.metrics.render();
        let (family, name) = (
            format!("culvert_wasm_{family}{{"),
            format!(r#"name="{name}""#),
        );
        let mut lines = page.lines();
        let line = lines.find(|line| line.starts_with(&family) && line.contains(&name));
        let line = line.unwrap_or_else(|| panic!("no {family} with {name} in {page}"));
        line.rsplit(' ').next().unwrap().parse::<f64>().unwrap()
    };
    assert_eq!(value("counter_total", "hits"), 5.0);
    assert_eq!(value("counter_total", "overflow"), 0.0);
    assert_eq!(value("histogram_sum", "size"), 40.0);
    assert_eq!(value("gauge", r#"a\\\"\\nb"#), 7.0);
    drop(first);
    assert_eq!(value("gauge", r#"a\\\"\\nb"#), 0.0);
}
