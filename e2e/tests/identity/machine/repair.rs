// SPDX-License-Identifier: Apache-2.0
//! A STRICT machine is unready without its capture rules and routes, and its unit restores them.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, STRICT_POLICY, eventually};

use super::host::shell;
use super::{
    ECHO, HOST, Machine, Process, SSH, echo, lab, log, own, require_denied, wait_until_ready,
};

const UNIT: &str = "culvert-watch.service";

/// The new firewall tracks connections, as most do.
const RELOAD: &str = "nft 'flush ruleset; table inet firewall { chain forward { type filter hook forward priority 0; ct state established accept; }; }'";
const DELETE_RULE: &str = "ip rule delete priority 90";

/// Returns the unit's process, which must not disturb what follows.
pub(super) fn restores_its_capture(machine: &Machine) -> Result<Process> {
    lab().apply(super::POLICIES)?;
    super::wait_for_policies(&[STRICT_POLICY])?;
    let _ssh = Process(
        lab()
            .exec_command(HOST, &["serve", &format!("echo={SSH}")])
            .spawn()?,
    );
    eventually("the server", HANG_TIMEOUT, || echo("node-a", own(SSH)))?;

    let state = || {
        shell(
            "nft --stateless list table inet istio-ambient-nat; ip rule; ip -6 rule; ip route show table 15006",
        )
    };
    let before = state()?;
    let excluded = lab().hold("node-a", own(SSH))?;

    for (change, problem) in [
        (DELETE_RULE, "route for captured connections is missing"),
        (RELOAD, "capture rules are missing"),
    ] {
        shell(change)?;
        eventually(problem, HANG_TIMEOUT, || {
            ensure!(log()?.contains(problem));
            Ok(())
        })?;
        let report = lab().traffic(HOST, &["get", "127.0.0.1:15021", "/healthz/ready"])?;
        ensure!(!report.is_done(), "{report:?}");
    }
    let plaintext = [
        lab().hold("node-a", own(ECHO))?,
        lab().hold(HOST, lab().v4("shop/client", ECHO)?)?,
    ];

    let script = format!(
        "exec {} launch --capabilities {} -- {}",
        env!("CARGO_BIN_EXE_e2e"),
        machine.setting(UNIT, "CapabilityBoundingSet")?,
        machine.setting(UNIT, "ExecStart")?
    );
    let watch = Process(
        lab()
            .command(&["exec", HOST, "--", "sh", "-c", &script])
            .spawn()?,
    );
    wait_until_ready()?;
    for connection in plaintext {
        ensure!(!connection.wait_closed(HANG_TIMEOUT)?.is_done());
    }
    ensure!(excluded.close()?.is_done());

    for change in [
        RELOAD,
        "nft flush ruleset",
        "nft flush table inet istio-ambient-nat",
        DELETE_RULE,
        "ip -6 rule delete priority 90",
        "ip route flush table 15006",
    ] {
        shell(change)?;
        eventually(change, HANG_TIMEOUT, || {
            let now = state()?;
            ensure!(now == before, "{now}\nbefore: {before}");
            Ok(())
        })?;
    }
    require_denied("node-a", own(ECHO))?;
    echo("shop/client", own(ECHO))?;

    // A stopped process repairs nothing, so this is the moment between a reload and its repair.
    shell("pkill -STOP -f '^[^ ]*redirect machine watch'")?;
    shell(RELOAD)?;
    ensure!(state().is_err(), "the capture rules are still there");
    require_denied("node-a", own(ECHO))?;
    echo("shop/client", own(ECHO))?;
    shell("pkill -CONT -f '^[^ ]*redirect machine watch'")?;
    eventually("the repair", HANG_TIMEOUT, || {
        let now = state()?;
        ensure!(now == before, "{now}\nbefore: {before}");
        Ok(())
    })?;
    Ok(watch)
}
