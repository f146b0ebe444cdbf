// SPDX-License-Identifier: Apache-2.0
//! Measures what NetworkPolicies add to the CPU time of a new connection. Two labs enforce them; one has none.
//!
//! All policies select the client and the server in both directions, and only the last one allows the load.

use anyhow::{Context as _, Result, ensure};
use e2e::host::environment::Environment;

use super::RoundsArgs;
use super::cases::BenchCase;
use super::fixture::{Fixture, NodeProxy, Runner, Variant};
use super::load::{BULK_PORT, ECHO_PORT, REQUESTS_PORT};
use super::results::median;

const POLICIES: usize = 1000;
const MAX_RATIO: f64 = 1.05;

const DEFAULT: Variant = Variant {
    name: "network-policy",
    about: "Culvert with ENFORCE_NETWORK_POLICY",
    variable: ("RUST_LOG", "info"),
};

fn manifests() -> String {
    let policy = |number: usize| {
        let (peer, ports) = if number == POLICIES - 1 {
            (
                "{}".to_owned(),
                format!("[{{port: {ECHO_PORT}}}, {{port: {REQUESTS_PORT}}}]"),
            )
        } else {
            (
                format!("{{matchLabels: {{app: other-{number}}}}}"),
                "[]".to_owned(),
            )
        };
        format!(
            "apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {{name: policy-{number:04}, namespace: culvert}}
spec:
  podSelector: {{}}
  ingress: [{{from: [{{podSelector: {peer}}}], ports: {ports}}}]
  egress: [{{to: [{{podSelector: {peer}}}], ports: {ports}}}]
---
"
        )
    };
    (0..POLICIES).map(policy).collect()
}

/// Returns whether the policies add at most 5 %.
pub(crate) fn run(args: &RoundsArgs, environment: &Environment) -> Result<bool> {
    let bin_dir = args.bin_dir(environment)?;
    let start = |name| Fixture::start(environment, name, &bin_dir, NodeProxy::Variant(&DEFAULT));
    let fixtures = [start("no-policies")?, start("policies")?];
    for fixture in &fixtures {
        fixture.lab.enforce_network_policy()?;
    }
    let lab = &fixtures[1].lab;
    lab.apply(&manifests())?;
    lab.wait_for_network_policy(&format!("culvert/policy-{:04}", POLICIES - 1))?;

    let runner = |index| Runner::for_variant(&fixtures, index, &DEFAULT);
    let runners = [runner(0)?, runner(1)?];
    for runner in &runners {
        runner.warm_up(&fixtures)?;
    }
    // The AuthorizationPolicies allow this port.
    lab.require_denied(
        "culvert/client",
        &["greet", &lab.v4("culvert/far", BULK_PORT)?.to_string()],
    )?;

    let case = BenchCase::find("connect-16").context("the case of new connections")?;
    let rounds: Vec<[f64; 2]> = args.alternate(|index, seconds| {
        let (result, cpu) = runners[index].measure(&fixtures, case, seconds)?;
        ensure!(result.errors == 0, "{} connections failed", result.errors);
        Ok(cpu * 1e6 / result.units as f64)
    })?;

    let of = |value: fn(&[f64; 2]) -> f64| median(rounds.iter().map(value)).unwrap_or_default();
    let ratio = of(|[without, with]| with / without);
    println!(
        "CPU time of both ztunnels per new connection, the median of {} rounds: {:.1} µs without NetworkPolicies, {:.1} µs with {POLICIES}; ratio {ratio:.3}, limit {MAX_RATIO}",
        args.rounds,
        of(|round| round[0]),
        of(|round| round[1]),
    );
    Ok(ratio <= MAX_RATIO)
}
