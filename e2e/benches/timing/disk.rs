// SPDX-License-Identifier: Apache-2.0
//! How soon each daemon catches up once a full disk has free space again.

#[path = "../../tests/disk/authority.rs"]
mod authority;
#[path = "../../tests/disk/daemons.rs"]
mod daemons;
#[path = "../../tests/disk/ground.rs"]
mod ground;

use crate::bound::at_most;

#[test]
fn the_node_agent() {
    at_most(
        "from free space until the pod ran",
        daemons::fill_the_agents_disk(),
        30,
    );
}

#[test]
fn the_status_of_objects() {
    let [written, ran] = daemons::fill_the_status_disk();
    at_most("from free space until the condition", written, 15);
    at_most("from free space until the pod ran", ran, 30);
}

#[test]
fn a_proxys_log() {
    at_most(
        "from free space until the log went on",
        daemons::fill_the_log_disk(),
        10,
    );
}

#[test]
fn a_running_authority() {
    let [restarted, published] = authority::fill_the_disk_while_it_runs();
    at_most("from its death until it signed", restarted, 20);
    at_most(
        "from free space until the root was published",
        published,
        10,
    );
}

#[test]
fn an_authority_that_could_not_start() {
    let started = authority::fill_the_disk_before_its_first_start();
    at_most("from its start until it signed", started, 20);
}
