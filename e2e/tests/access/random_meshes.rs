// SPDX-License-Identifier: Apache-2.0
//! In seeded random meshes, real calls over every path get what the [reference model](super::model) says.

use std::ops::Range;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, SharedLab, eventually};
use e2e::harness::envoy::{EnvoySidecar, SidecarOptions};
use e2e::topology::{Cluster, Layout, Node};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};

use super::lab;
use super::model::{
    Action, Call, Caller, Mesh, Policy, Rule, Source, TARGET_PORT, Verdict, WAYPOINT,
};
use super::site::{self, HOST_PORT, LOAD_BALANCER, NODE_PORT, SERVER, Site, open_mesh, site};

const fn caller(namespace: &'static str, account: Option<&'static str>) -> Caller {
    Caller { namespace, account }
}

const CLIENT: Caller = caller("shop", Some("client"));
const PEER: Caller = caller("site", Some("peer"));
const GATEWAY: Caller = caller("site", Some("edge-istio"));
const SIDECAR: Caller = caller("shop", Some("default"));
const LEGACY: Caller = caller("outside", None);
const INTERNET: Caller = caller("", None);

/// A port of the server that no Service has.
const OTHER_PORT: u16 = 8090;

/// In every so many meshes, the waypoint's pod is replaced.
const REPLACEMENT_PERIOD: u64 = 5;

/// A pod in which nothing is captured.
const SIDECAR_POD: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: envoy, namespace: shop, labels: {networking.istio.io/tunnel: http}, annotations: {sidecar.istio.io/status: "{}"}}
spec:
  nodeName: node-a
  volumes: [{name: tokens, projected: {sources: [{serviceAccountToken: {audience: istio-ca, path: istio-token}}]}}]
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
"#;

/// A way to the server.
struct Way {
    from: &'static str,
    /// The address that it dials.
    target: String,
    call: Call,
}

impl Way {
    fn new(from: &'static str, target: impl ToString, caller: Caller) -> Self {
        Self {
            from,
            target: target.to_string(),
            call: Call {
                caller,
                service: None,
                is_captured: false,
                waypoint_lacks_policies: false,
                pod_port: TARGET_PORT,
                path: "",
            },
        }
    }
}

#[test]
fn calls_get_what_the_model_says() -> Result<()> {
    let mut site = site();
    let ways = ways_in_cluster(&site)?;
    check(&mut site, &ways, 0..6)
}

#[test]
#[ignore = "takes minutes, and needs Envoy: .ci/full access"]
fn calls_get_what_the_model_says_in_many_meshes() -> Result<()> {
    let mut site = site();
    lab().apply(SIDECAR_POD)?;
    lab().wait_ready("shop/envoy")?;
    let options = SidecarOptions {
        pod: "shop/envoy",
        account: "shop/default",
        peer: lab().v4(SERVER, TARGET_PORT)?.ip(),
        ports: &[(7000, TARGET_PORT)],
    };
    let _envoy = EnvoySidecar::start(lab(), options)?;

    let mut ways = ways_in_cluster(&site)?;
    ways.push(Way::new("shop/envoy", "127.0.0.1:7000", SIDECAR));
    check(&mut site, &ways, 6..150)
}

#[test]
#[ignore = "takes minutes: .ci/full access"]
fn calls_from_a_cluster_on_the_same_network_get_what_the_model_says() -> Result<()> {
    static LAB: SharedLab = SharedLab::with_layout(
        Layout::FlatNetwork,
        "access-flat",
        env!("CARGO_BIN_EXE_e2e"),
    );
    check_from_other_cluster(&LAB, 200..250)
}

#[test]
#[ignore = "takes minutes: .ci/full access"]
fn calls_from_a_cluster_on_another_network_get_what_the_model_says() -> Result<()> {
    static LAB: SharedLab = SharedLab::with_layout(
        Layout::TwoNetworks,
        "access-networks",
        env!("CARGO_BIN_EXE_e2e"),
    );
    check_from_other_cluster(&LAB, 250..300)
}

fn check_from_other_cluster(lab: &'static SharedLab, seeds: Range<u64>) -> Result<()> {
    let mut site = site::deploy(lab.lab(), &Cluster::ALL)?;
    let mut ways = through_services("shop/client", CLIENT);
    ways.retain(|way| way.call.service.is_some());
    ways.push(Way::new(
        "external",
        format!("{}:80", site.gateway),
        GATEWAY,
    ));
    check(&mut site, &ways, seeds)
}

fn check(site: &mut Site, ways: &[Way], seeds: Range<u64>) -> Result<()> {
    let lab = site.lab;
    let mut verdicts = Vec::new();
    for seed in seeds {
        let mesh = random_mesh(&mut StdRng::seed_from_u64(seed));
        let manifest = site.apply(&mesh)?;
        let waypoint_lacks_policies = site.has_other_cluster() && seed % 2 == 1;
        if waypoint_lacks_policies {
            site.apply_in(Cluster::First, &without_policies(mesh.clone()))?;
        } else if site.has_other_cluster() {
            site.apply_in(Cluster::First, &mesh)?;
        }

        let calls = Vec::from_iter(ways.iter().flat_map(|way| {
            let call = Call {
                waypoint_lacks_policies,
                ..way.call
            };
            ["/public", "/admin", "//admin"].map(|path| (way, Call { path, ..call }))
        }));
        let round = |checked: &[Verdict]| {
            for (Way { from, target, .. }, call) in &calls {
                let expected = mesh.verdict(*call);
                if checked.contains(&expected) {
                    let report = lab.traffic(from, &["get", target, call.path])?;
                    ensure!(
                        report.is_done() == (expected == Verdict::Served),
                        "{from} to {target}{}: expected {expected:?}, got {}",
                        call.path,
                        report.outcome
                    );
                }
            }
            Ok(())
        };
        // The proxies get the mesh one after the other. All calls must agree in one round.
        let settle = || {
            eventually("all calls get their verdict", HANG_TIMEOUT, || {
                round(&[Verdict::Served, Verdict::Refused])
            })
        };
        let mut outcome = settle();
        if seed % REPLACEMENT_PERIOD == 0 {
            outcome = outcome
                .and_then(|()| while_waypoint_is_replaced(site, || round(&[Verdict::Refused])))
                .and_then(|()| settle());
        }
        outcome.with_context(|| format!("seed {seed}:\n{manifest}"))?;
        verdicts.extend(calls.iter().map(|(_, call)| mesh.verdict(*call)));
    }

    let [served, refused, open] = [Verdict::Served, Verdict::Refused, Verdict::MayBeRefused]
        .map(|verdict| verdicts.iter().filter(|it| **it == verdict).count());
    println!("{served} calls served, {refused} refused, {open} either");
    ensure!(served.min(refused) > verdicts.len() / 10 && open < served);
    Ok(())
}

/// Repeats `check` until the first cluster's waypoint is gone, and again until it has a new pod.
fn while_waypoint_is_replaced(site: &Site, check: impl Fn() -> Result<()>) -> Result<()> {
    let (lab, pod) = (site.lab, site::WAYPOINT.pod());
    let during = |change: &(dyn Fn() -> Result<()> + Sync)| {
        std::thread::scope(|scope| {
            let changing = scope.spawn(change);
            while !changing.is_finished() {
                check()?;
            }
            changing.join().expect("the change ends")?;
            check()
        })
    };
    during(&|| lab.delete("pod", &pod).and_then(|()| lab.wait_gone(&pod)))
        .context("while the waypoint ends")?;
    during(&|| {
        lab.apply(&site::WAYPOINT.pod_manifest(site::WAYPOINT.name, Node::A))?;
        lab.wait_ready(&pod).map(drop)
    })
    .context("while the waypoint starts")
}

fn through_services(from: &'static str, caller: Caller) -> Vec<Way> {
    let is_captured = caller.account.is_some();
    let services = open_mesh().services.into_iter();
    // Only a waypoint applies a route.
    let reached = services.filter(|service| service.selects_pod || is_captured);
    Vec::from_iter(reached.map(|service| {
        let mut way = Way::new(
            from,
            format!("{}.site:{}", service.name, service.port),
            caller,
        );
        way.call.service = (!service.is_headless).then_some(service.name);
        way.call.is_captured = is_captured;
        way
    }))
}

fn ways_in_cluster(site: &Site) -> Result<Vec<Way>> {
    let at_node = |node: Node, port| format!("{}:{port}", node.uplink().v4);
    let mut ways = vec![
        Way::new("external", format!("{}:80", site.gateway), GATEWAY),
        Way::new("external", format!("{LOAD_BALANCER}:80"), INTERNET),
        Way::new("external", at_node(Node::A, NODE_PORT), INTERNET),
        Way::new("external", at_node(Node::B, HOST_PORT), INTERNET),
        Way::new("outside/legacy", at_node(Node::B, HOST_PORT), LEGACY),
        // A node port hides its caller.
        Way::new("shop/client", at_node(Node::B, NODE_PORT), INTERNET),
    ];
    for (from, caller) in [
        ("shop/client", CLIENT),
        ("site/peer", PEER),
        ("outside/legacy", LEGACY),
    ] {
        let mut other = Way::new(from, lab().v4(SERVER, OTHER_PORT)?, caller);
        other.call.pod_port = OTHER_PORT;
        ways.extend(through_services(from, caller).into_iter().chain([other]));
    }
    Ok(ways)
}

fn without_policies(mut mesh: Mesh) -> Mesh {
    for service in &mut mesh.services {
        service.policies.clear();
    }
    Mesh {
        services: mesh.services,
        ..open_mesh()
    }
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
