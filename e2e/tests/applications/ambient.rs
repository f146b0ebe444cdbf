// SPDX-License-Identifier: Apache-2.0
//! `ambient --lab` from outside the lab's namespaces.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::binaries;
use e2e::environment::Environment;
use e2e::handle::{HANG_TIMEOUT, eventually};

use super::lab;

#[test]
fn ambient_checks_explains_and_manages_waypoints() -> Result<()> {
    let lab = lab();
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let program =
        binaries::build_only(&["ambient"], &Environment::of_process(), e2e)?.join("ambient");
    let prints = |words: &str, part: &str| {
        let mut command = Command::new(&program);
        command
            .args(words.split(' '))
            .arg(format!("--lab={}", lab.name()));
        let output = command.output()?;
        let has_part = String::from_utf8_lossy(&output.stdout).contains(part);
        ensure!(
            output.status.success() && has_part,
            "ambient {words}: {output:?}"
        );
        Ok(())
    };
    eventually("check passes", HANG_TIMEOUT, || {
        prints("check", "authority\n  ok")
    })?;
    prints("ps workloads", "web-a")?;
    prints("explain shop/client web.shop:80", "allowed: ")?;
    lab.apply("{apiVersion: v1, kind: Namespace, metadata: {name: desk}}")?;
    prints(
        "waypoint apply -n desk --enroll-namespace --wait",
        "namespace desk uses it",
    )?;
    prints("waypoint status -n desk", "Programmed")?;
    prints("waypoint delete --all -n desk", "desk/waypoint deleted")?;
    prints("waypoint list -n desk", "no waypoint")
}
