// SPDX-License-Identifier: Apache-2.0
//! `ambient --lab` from outside the lab's namespaces.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::host::binaries;
use e2e::host::environment::Environment;

use super::lab;

#[test]
fn ambient_checks_explains_and_manages_waypoints() -> Result<()> {
    let lab = lab();
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let binary =
        binaries::build_only(&["ambient"], &Environment::from_process(), e2e)?.join("ambient");
    let expect_output = |arguments: &str, expected: &str| {
        let mut command = Command::new(&binary);
        command
            .args(arguments.split(' '))
            .arg(format!("--lab={}", lab.name()));
        let output = command.output()?;
        let has_expected = String::from_utf8_lossy(&output.stdout).contains(expected);
        ensure!(
            output.status.success() && has_expected,
            "ambient {arguments}: {output:?}"
        );
        Ok(())
    };
    eventually("check passes", HANG_TIMEOUT, || {
        expect_output("check", "authority\n  ok")
    })?;
    expect_output("ps workloads", "web-a")?;
    expect_output("explain shop/client web.shop:80", "allowed: ")?;
    lab.apply("{apiVersion: v1, kind: Namespace, metadata: {name: desk}}")?;
    expect_output(
        "waypoint apply -n desk --enroll-namespace --wait",
        "namespace desk uses it",
    )?;
    expect_output("waypoint status -n desk", "Programmed")?;
    expect_output("waypoint delete --all -n desk", "desk/waypoint deleted")?;
    expect_output("waypoint list -n desk", "no waypoint")
}
