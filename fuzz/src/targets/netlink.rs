// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the kernel's replies to nftables dumps of tables, chains, sets and rules, which are compared with a pod's
//! plan.

use redirect::rules::nftables::fuzzing::{Reply, replies};
use redirect::rules::plan::{Dns, PodOptions, pod_plan};

pub(crate) fn run(data: &[u8]) {
    let options = PodOptions::for_pod(
        &Default::default(),
        redirect::rules::plan::Families::Dual,
        Dns::Captured,
    );
    let plan = pod_plan(&options).tables;
    let ours: Vec<_> = plan.iter().map(|table| table.name).collect();
    let dumped = crate::input::parts(data).map(|(kind, bytes)| match kind % 5 {
        0 => Reply::Table(bytes),
        1 => Reply::Chain(bytes),
        2 => Reply::Set(bytes),
        3 => Reply::Rule(bytes),
        _ => Reply::Elements(bytes),
    });
    replies(dumped, &plan, &ours);
}
