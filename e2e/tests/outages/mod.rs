// SPDX-License-Identifier: Apache-2.0
//! Each daemon is restarted or upgraded while a dependency refuses, is silent, or returns errors or garbage.
//!
//! Traffic runs throughout, and captures show that none is plaintext. After the outage, a change must reach all proxies.
//! Remote clusters, machines and LoadBalancer addresses need other labs, and are in the suites of those.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod client;
mod dependency;
mod fixture;
mod server;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::load::now;
use e2e::kubernetes::API_SERVER;

use self::dependency::{Dependency, Fault};
use self::fixture::{AGENT, CONTROL_PLANE, GATEWAY, Stop, WAYPOINT, ZTUNNEL, fixture};

/// The dependencies without which the control plane still serves.
const INPUTS: [Dependency; 3] = [
    Dependency::Secrets,
    Dependency::Issuer,
    Dependency::Registry,
];

/// A process cannot be made to return errors or garbage.
const PROCESS_FAULTS: [Fault; 2] = [Fault::Refusing, Fault::Silent];

#[test]
fn the_control_plane_restarts_without_its_inputs() -> Result<()> {
    let mesh = fixture();
    let revoked = mesh.rotate_client("revoked")?;
    let stale = mesh.stored_keys_with(&revoked)?;
    let current = mesh.rotate_client("current")?;

    mesh.under_traffic(|| {
        for fault in Fault::ALL {
            let outages = INPUTS.map(|input| input.fail(&mesh, fault).unwrap());
            for stop in [Stop::Kill, Stop::Terminate] {
                match stop {
                    Stop::Kill => mesh.crash_with_stored_keys(&stale)?,
                    Stop::Terminate => mesh.restart(CONTROL_PLANE, stop)?,
                }
                mesh.wait_for_change()?;
                mesh.check_client(&current)?;
                ensure!(mesh.check_client(&revoked).is_err(), "{fault:?}, {stop:?}");
                mesh.check_site()
                    .with_context(|| format!("{fault:?}, {stop:?}"))?;
            }
            mesh.wait_for_unknown(&["JWKS", "module"])?;

            drop(outages);
            mesh.wait_for_recovery()?;
        }
        Ok(())
    })
}

#[test]
fn proxies_keep_their_keys_when_the_control_plane_restarts_without_a_stored_copy() -> Result<()> {
    let mesh = fixture();
    let client = mesh.rotate_client("kept")?;
    let outage = [Dependency::Issuer, Dependency::Secrets]
        .map(|input| input.fail(&mesh, Fault::Refusing).unwrap());
    mesh.restart_without_stored_keys()?;
    mesh.wait_for_change()?;
    mesh.check_client(&client)?;
    mesh.check_site()?;

    drop(outage);
    mesh.wait_for_recovery()
}

#[test]
fn daemons_restart_without_the_api_server() -> Result<()> {
    let mesh = fixture();
    mesh.under_traffic(|| {
        for (fault, stop) in PROCESS_FAULTS
            .into_iter()
            .zip([Stop::Kill, Stop::Terminate])
        {
            let outage = Dependency::Process(API_SERVER).fail(&mesh, fault)?;
            mesh.restart(CONTROL_PLANE, stop)?;
            mesh.restart(AGENT, stop)?;
            mesh.check_site().with_context(|| format!("{fault:?}"))?;

            drop(outage);
            mesh.wait_for_recovery()?;
        }
        Ok(())
    })
}

#[test]
fn ztunnel_is_upgraded_without_each_dependency() -> Result<()> {
    let mesh = fixture();
    mesh.under_traffic(|| {
        for dependency in [CONTROL_PLANE, AGENT, API_SERVER] {
            for fault in PROCESS_FAULTS {
                let outage = Dependency::Process(dependency).fail(&mesh, fault)?;
                let old = mesh.start_upgrade()?;
                mesh.check_site()
                    .with_context(|| format!("{dependency}: {fault:?}"))?;

                drop(outage);
                mesh.finish_upgrade(old)?;
                mesh.wait_for_recovery()?;
            }
        }
        Ok(())
    })
}

#[test]
fn a_ztunnel_that_is_killed_without_the_control_plane_fails_closed_until_that_returns() -> Result<()>
{
    let mesh = fixture();
    let run = mesh.start_run()?;
    for fault in PROCESS_FAULTS {
        let outage = Dependency::Process(CONTROL_PLANE).fail(&mesh, fault)?;
        mesh.restart(ZTUNNEL, Stop::Kill)?;
        mesh.restart(AGENT, Stop::Kill)?;
        mesh.check_other_node()?;

        drop(outage);
        let returned = now();
        run.load()
            .wait_for_new_connections(returned, 20, HANG_TIMEOUT)?;
        mesh.wait_for_recovery()?;
    }
    run.finish()?.check()
}

#[test]
fn a_gateway_or_waypoint_is_replaced_without_the_issuer_and_the_registry() -> Result<()> {
    let mesh = fixture();
    mesh.under_traffic(|| {
        let outages = INPUTS.map(|input| input.fail(&mesh, Fault::Errors).unwrap());
        let fetches = mesh.registry.requests();
        for old in [mesh.start_rollout(GATEWAY)?, mesh.start_rollout(WAYPOINT)?] {
            mesh.lab.wait_gone(&old)?;
        }
        mesh.check_site()?;
        ensure!(
            mesh.registry.requests() == fetches,
            "the registry was asked"
        );

        drop(outages);
        mesh.wait_for_recovery()
    })
}

#[test]
fn a_gateway_without_its_module_or_key_does_not_replace_a_working_one() -> Result<()> {
    let mesh = fixture();
    mesh.under_traffic(|| {
        for (dependency, fault, missing) in [
            (
                Dependency::Registry,
                Fault::Refusing,
                "WasmPlugin/edge/mark",
            ),
            (Dependency::Secrets, Fault::Refusing, "Secret edge/site"),
            (Dependency::Secrets, Fault::Garbage, "Secret edge/site"),
        ] {
            let outage = dependency.fail(&mesh, fault)?;
            mesh.restart(CONTROL_PLANE, Stop::Kill)?;
            mesh.wait_for_change()?;

            let old = mesh.start_rollout(GATEWAY)?;
            let new = eventually("the gateway has a new pod", HANG_TIMEOUT, || {
                let mut pods = mesh.pods_of(GATEWAY)?.into_iter();
                pods.find(|pod| *pod != old).context("none yet")
            })?;
            mesh.lab.wait_for_log(&new, &["not ready", missing])?;
            mesh.check_site()?;
            ensure!(mesh.pods_of(GATEWAY)?.contains(&old));

            drop(outage);
            mesh.lab.wait_gone(&old)?;
            mesh.wait_for_recovery()?;
        }
        Ok(())
    })
}

#[test]
fn a_deleted_secret_is_removed_from_a_gateway_that_kept_it_while_it_was_unknown() -> Result<()> {
    let mesh = fixture();
    let outage = Dependency::Secrets.fail(&mesh, Fault::Refusing)?;
    mesh.restart(CONTROL_PLANE, Stop::Kill)?;
    mesh.wait_for_change()?;
    mesh.wait_for_unknown(&["Secret"])?;
    mesh.lab.delete("secret", "edge/site")?;
    mesh.check_site()?;

    drop(outage);
    eventually("handshakes fail", HANG_TIMEOUT, || {
        ensure!(mesh.check_site().is_err());
        Ok(())
    })?;
    mesh.lab.apply(&mesh.certificate.secret("edge", "site"))?;
    mesh.wait_for_recovery()
}
