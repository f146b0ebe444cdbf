// SPDX-License-Identifier: Apache-2.0
//! Recovery time of each daemon once a full disk has free space again.

#[path = "../../tests/disk/ca.rs"]
mod ca;
#[path = "../../tests/disk/daemons.rs"]
mod daemons;
#[path = "../../tests/disk/fixture.rs"]
mod fixture;

use crate::bound::assert_at_most;

#[test]
fn node_agent() {
    assert_at_most(
        "from free space to pod start",
        daemons::fill_agent_disk(),
        30,
    );
}

#[test]
fn object_status() {
    let [written, ran] = daemons::fill_status_disk();
    assert_at_most("from free space to status update", written, 15);
    assert_at_most("from free space to pod start", ran, 30);
}

#[test]
fn proxy_log() {
    assert_at_most(
        "from free space to resumed logging",
        daemons::fill_log_disk(),
        10,
    );
}

#[test]
fn running_ca() {
    let [restarted, published] = ca::fill_disk_while_running();
    assert_at_most("from CA crash to signing", restarted, 20);
    assert_at_most("from free space to root publication", published, 10);
}

#[test]
fn ca_that_failed_to_start() {
    let started = ca::fill_disk_before_first_start();
    assert_at_most("from CA start to signing", started, 20);
}
