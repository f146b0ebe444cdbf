// SPDX-License-Identifier: Apache-2.0
//! In seeded random meshes, real calls over every path get what the [reference model](super::model) says.

use std::net::IpAddr;
use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::lab;
use super::model::{
    Action, Call, Caller, Mesh, Policy, Rule, Source, TARGET_PORT, Verdict, WAYPOINT,
};
use super::site::{LOAD_BALANCER, SERVER, open_mesh, site};

const fn caller(namespace: &'static str, account: Option<&'static str>) -> Caller {
    Caller { namespace, account }
}

const CLIENT: Caller = caller("shop", Some("client"));
const PEER: Caller = caller("site", Some("peer"));
const GATEWAY: Caller = caller("site", Some("edge-istio"));
const LEGACY: Caller = caller("outside", None);
const INTERNET: Caller = caller("", None);

/// A port of the server that no Service has.
const OTHER_PORT: u16 = 8090;

#[test]
fn calls_get_what_the_model_says() -> Result<()> {
    check(0..6)
}

#[test]
#[ignore = "takes minutes: .ci/full access"]
fn calls_get_what_the_model_says_in_many_meshes() -> Result<()> {
    check(6..150)
}

fn check(seeds: Range<u64>) -> Result<()> {
    let mut site = site();
    let calls = calls(site.gateway)?;
    let mut verdicts = Vec::new();
    for seed in seeds {
        let mesh = random_mesh(&mut StdRng::seed_from_u64(seed));
        let manifest = site.apply(&mesh)?;
        // The proxies get the mesh one after the other. All calls must agree in one round.
        eventually("all calls get their verdict", HANG_TIMEOUT, || {
            for (from, target, call) in &calls {
                let expected = mesh.verdict(*call);
                let outcome = lab().traffic(from, &["get", target, call.path])?;
                let wrong = match outcome.is_done() {
                    true => Verdict::Refused,
                    false => Verdict::Served,
                };
                ensure!(
                    expected != wrong,
                    "{from} to {target}{}: expected {expected:?}, got {}",
                    call.path,
                    outcome.outcome
                );
            }
            Ok(())
        })
        .with_context(|| format!("seed {seed}:\n{manifest}"))?;
        verdicts.extend(calls.iter().map(|(_, _, call)| mesh.verdict(*call)));
    }

    let [served, refused, open] = [Verdict::Served, Verdict::Refused, Verdict::MayBeRefused]
        .map(|verdict| verdicts.iter().filter(|it| **it == verdict).count());
    println!("{served} calls served, {refused} refused, {open} either");
    ensure!(served.min(refused) > verdicts.len() / 10 && open < served);
    Ok(())
}

/// Each call with its place and the address that it dials.
fn calls(gateway: IpAddr) -> Result<Vec<(&'static str, String, Call)>> {
    let call = |caller, service, is_captured, pod_port| Call {
        caller,
        service,
        is_captured,
        pod_port,
        path: "",
    };
    let front = |caller| call(caller, Some("front"), false, TARGET_PORT);
    let mut ways = vec![
        ("external", format!("{gateway}:80"), front(GATEWAY)),
        ("external", format!("{LOAD_BALANCER}:80"), front(INTERNET)),
    ];
    for (from, caller) in [
        ("shop/client", CLIENT),
        ("site/peer", PEER),
        ("outside/legacy", LEGACY),
    ] {
        let is_captured = caller.account.is_some();
        for service in open_mesh().services {
            // Only a waypoint applies a route.
            if service.selects_pod || is_captured {
                let name = (!service.is_headless).then_some(service.name);
                let target = format!("{}.site:{}", service.name, service.port);
                ways.push((from, target, call(caller, name, is_captured, TARGET_PORT)));
            }
        }
        let other = lab().v4(SERVER, OTHER_PORT)?.to_string();
        ways.push((from, other, call(caller, None, is_captured, OTHER_PORT)));
    }

    let with_paths = ways.into_iter().flat_map(|(from, target, call)| {
        ["/public", "/admin", "//admin"].map(|path| (from, target.clone(), Call { path, ..call }))
    });
    Ok(with_paths.collect())
}

fn random_mesh(random: &mut StdRng) -> Mesh {
    let mut mesh = open_mesh();
    for service in &mut mesh.services {
        service.has_waypoint = !service.selects_pod || random.random_bool(0.8);
        service.policies = random_policies(random, 0.3, None);
    }
    mesh.of_waypoint = random_policies(random, 0.3, None);
    mesh.of_pod = random_policies(random, 0.5, Some(WAYPOINT));
    mesh
}

/// ALLOW rules may also name `waypoint`.
fn random_policies(random: &mut StdRng, chance: f64, waypoint: Option<Caller>) -> Vec<Policy> {
    let mut policies = Vec::new();
    for (action, chance) in [(Action::Deny, chance), (Action::Allow, chance * 0.7)] {
        if random.random_bool(chance) {
            let (count, waypoint) = match action {
                Action::Deny => (1, None),
                Action::Allow => (random.random_range(2..4), waypoint),
            };
            policies.push(Policy {
                action,
                rules: (0..count).map(|_| random_rule(random, waypoint)).collect(),
                is_dry_run: random.random_bool(0.1),
            });
        }
    }
    policies
}

fn random_rule(random: &mut StdRng, waypoint: Option<Caller>) -> Rule {
    let mut sources = vec![
        Source::Any,
        Source::Any,
        Source::Namespace("shop"),
        Source::Namespace("site"),
        Source::Namespace("outside"),
        Source::NotNamespace("site"),
        Source::NotNamespace("outside"),
        Source::Principal(CLIENT),
        Source::Principal(GATEWAY),
    ];
    sources.extend(waypoint.map(Source::Principal));
    let paths = [None, None, Some("/admin"), Some("/admin"), Some("/public")];
    let ports = [80, 81, TARGET_PORT];
    Rule {
        source: *sources.choose(random).expect("a source"),
        path: *paths.choose(random).expect("a path"),
        port: ports.get(random.random_range(0..12)).copied(),
    }
}
