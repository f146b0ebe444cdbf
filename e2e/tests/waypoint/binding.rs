// SPDX-License-Identifier: Apache-2.0
//! Waypoint binding: for each kind of client and destination, which waypoint handles the request.
//!
//! ```text
//!  node a: client, waypoint svc, pod by-all        node b: waypoints wl and all, all other pods
//! ```
//! So there is a waypoint on the source's node, on the destination's, and on a node that is neither.
//! The request shows which waypoint handled it: only a waypoint can write its identity into `x-forwarded-client-cert`.

mod objects;

use std::collections::BTreeSet;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, TunnelSpec, eventually, every_attempt};
use e2e::workloads::traffic::Report;

use crate::waypoint::fixture::{
    CLIENT_ID, lab, wait_for_known, wait_for_sync_of, waypoint_entry_of,
};
use objects::{ALL, SVC, WL};

/// The kind of client.
#[derive(Debug, Clone, Copy)]
enum Caller {
    /// A pod in the mesh.
    Mesh,
    /// A pod outside the mesh.
    Outside,
    /// A pod that opens its own tunnel: to the destination's ztunnel, or to this waypoint.
    Native(Option<&'static str>),
    /// An ingress gateway, which uses the service's waypoint only if `ingressUseWaypoint` is set.
    Ingress,
}

/// How the request is addressed.
#[derive(Debug, Clone, Copy)]
enum Destination {
    Pod(&'static str),
    Service(&'static str, &'static str),
}

#[derive(Debug, Clone, Copy)]
enum ExpectedPath {
    /// The backend responds without any waypoint.
    Direct,
    /// Each of these waypoints handles some requests, and no other handles any.
    Through(&'static [&'static str]),
    /// The request fails, and a ztunnel or a waypoint logs this reason.
    Denied(&'static str),
}

use Caller::{Ingress, Mesh, Native, Outside};
use Destination::{Pod, Service};
use ExpectedPath::{Denied, Direct, Through};

const ROWS: &[(Caller, Destination, ExpectedPath)] = &[
    // Addressed by service: the service's label applies, or else its namespace's, if the Gateway's `waypoint-for`
    // allows it.
    (Mesh, Service("who", "by-svc"), Through(&["svc"])),
    (Mesh, Service("who", "by-all"), Through(&["all"])),
    (Mesh, Service("who", "canary"), Through(&["svc", "all"])),
    (Mesh, Service("who-svc", "inherits"), Through(&["svc"])),
    (Mesh, Service("who-all", "inherits"), Through(&["all"])),
    (Mesh, Service("who", "by-wl"), Direct),
    (Mesh, Service("who", "by-none"), Direct),
    (Mesh, Service("who", "by-absent"), Direct),
    (Mesh, Service("who-svc", "declines"), Direct),
    (
        Mesh,
        Service("who", "by-ghost"),
        Denied("waypoint who/ghost"),
    ),
    // Addressed by service, the pods' own waypoints are not used.
    (Mesh, Service("who", "over-by-wl"), Direct),
    // Addressed by pod: pods of one Deployment, bound differently.
    (Mesh, Pod("who/plain"), Direct),
    (Mesh, Pod("who/by-wl"), Through(&["wl"])),
    (Mesh, Pod("who/by-all"), Through(&["all"])),
    (Mesh, Pod("who/by-svc"), Direct),
    (Mesh, Pod("who/by-ghost"), Denied("waypoint who/ghost")),
    // Bound by namespace: a waypoint for services is silently ignored for pods.
    (Mesh, Pod("who-svc/server"), Direct),
    (Mesh, Pod("who-all/inherits"), Through(&["all"])),
    (Mesh, Pod("who-all/declines"), Direct),
    // Clients that no ztunnel routes.
    (Outside, Pod("who/plain"), Direct),
    (Outside, Pod("who/by-wl"), Direct),
    (Native(None), Pod("who/by-wl"), Direct),
    (Native(Some("wl")), Pod("who/by-wl"), Through(&["wl"])),
    (
        Native(Some("svc")),
        Service("who", "by-svc"),
        Through(&["svc"]),
    ),
    (
        Native(Some("wl")),
        Service("who", "by-svc"),
        Denied("is not bound to waypoint who/wl"),
    ),
    (
        Native(Some("svc")),
        Pod("who/by-wl"),
        Denied("is not bound to waypoint who/svc"),
    ),
    (Ingress, Service("who", "by-svc"), Direct),
    (Ingress, Service("who", "ingress"), Through(&["svc"])),
    (Ingress, Service("who", "by-none"), Direct),
    // Pods with `require-waypoint` cannot be reached without their waypoint.
    (Mesh, Pod("who/closed"), Through(&["wl"])),
    (Mesh, Service("who", "closed"), Through(&["svc"])),
    (Native(Some("wl")), Pod("who/closed"), Through(&["wl"])),
    (Outside, Pod("who/closed"), Denied(REQUIRE_WAYPOINT_DENIAL)),
    (
        Native(None),
        Pod("who/closed"),
        Denied(REQUIRE_WAYPOINT_DENIAL),
    ),
    (
        Ingress,
        Service("who", "closed"),
        Denied(REQUIRE_WAYPOINT_DENIAL),
    ),
    (
        Mesh,
        Service("who", "over-closed"),
        Denied(REQUIRE_WAYPOINT_DENIAL),
    ),
    (
        Mesh,
        Pod("who/closed-by-absent"),
        Denied("culvert_require_waypoint_who.absent"),
    ),
];

const REQUIRE_WAYPOINT_DENIAL: &str =
    "denied by policy istio-system/culvert_require_waypoint_who.svc_who.wl";

/// Applies the objects once and waits until every proxy knows them.
fn setup() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    let lab = lab();
    APPLIED.get_or_init(|| {
        lab.apply(&objects::manifest()).unwrap();
        for pod in objects::PODS {
            lab.wait_ready(&format!("{}/{}", pod.namespace, pod.name))
                .unwrap();
        }
        for waypoint in [SVC, WL, ALL] {
            lab.wait_ready(&waypoint.pod()).unwrap();
        }
        let pods = objects::PODS
            .iter()
            .map(|pod| format!("{}/{}", pod.namespace, pod.name));
        wait_for_known(
            &pods
                .chain([SVC, WL, ALL].map(|waypoint| waypoint.pod()))
                .collect::<Vec<_>>(),
        );
        // `WL` serves no service, so it cannot have a marker.
        wait_for_sync_of(&SVC);
        wait_for_sync_of(&ALL);
        eventually("the workload waypoint is serving", HANG_TIMEOUT, || {
            for (caller, to, expected) in ROWS {
                if let (Mesh, Through(["wl"])) = (caller, expected) {
                    check_row("/prepared", *caller, *to, *expected)?;
                }
            }
            Ok(())
        })
        .unwrap();
    });
}

#[test]
fn each_client_and_destination_uses_the_expected_waypoint() {
    setup();
    let mut failures = Vec::new();
    for (number, (caller, to, expected)) in ROWS.iter().enumerate() {
        let path = format!("/row-{number}");
        if let Err(error) = check_row(&path, *caller, *to, *expected) {
            failures.push(format!(
                "{number}. {caller:?} {to:?} {expected:?}: {error:#}"
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn a_require_waypoint_denial_appears_in_log_metrics_and_config_dump() {
    setup();
    let target = lab().v4("who/closed", 8080).unwrap();
    let node = e2e::topology::Node::B;
    let labels = [
        ("reporter", "destination"),
        ("destination_workload", "closed"),
    ];
    let closed_count = || {
        let metrics = lab().metrics(node).unwrap();
        metrics.sum("istio_tcp_connections_closed_total", &labels)
    };
    let before = closed_count();
    lab()
        .require_denied("outside/legacy", &["get", &target.to_string()])
        .unwrap();
    let source = lab().pod("outside/legacy").unwrap().addresses.unwrap().v4;
    let entry = lab()
        .wait_for_access_log(node, "the denial", |entry| {
            let source_ip = entry.source().map(|source| source.ip().to_canonical());
            source_ip == Some(source.into()) && entry.is("dst.workload", "closed")
        })
        .unwrap();
    assert!(
        entry.error().unwrap().contains(REQUIRE_WAYPOINT_DENIAL),
        "{entry}"
    );
    assert!(closed_count() > before);
    let dump = lab()
        .traffic(node.name(), &["get", "127.0.0.1:15000", "/config_dump"])
        .unwrap();
    assert!(
        dump.response
            .unwrap()
            .contains("culvert_require_waypoint_who.svc_who.wl")
    );
}

/// Sends the requests of one row and compares the result with `expected`.
fn check_row(path: &str, caller: Caller, to: Destination, expected: ExpectedPath) -> Result<()> {
    let send = sender_for(caller, to)?;
    match expected {
        Direct => {
            let (pod, waypoint) = parse_response(&send(path)?)?;
            ensure!(
                waypoint.is_none(),
                "{} handled the request",
                waypoint.unwrap_or_default()
            );
            let backend = objects::backend(to);
            ensure!(pod == backend, "{pod} responded instead of {backend}");
        }
        Through(waypoints) => {
            let expected_waypoints: BTreeSet<&str> = waypoints.iter().copied().collect();
            let mut seen = BTreeSet::new();
            // With two equally weighted waypoints, 40 requests miss one of them in 2 of 10^12 runs.
            for _request in 0..40 {
                let (pod, waypoint) = parse_response(&send(path)?)?;
                let waypoint = waypoint.context("no waypoint handled the request")?;
                let name = expected_waypoints
                    .get(waypoint.as_str())
                    .with_context(|| format!("{waypoint} handled the request"))?;
                seen.insert(*name);
                ensure!(pod == objects::backend(to), "{pod} responded");
                if seen == expected_waypoints {
                    break;
                }
            }
            ensure!(seen == expected_waypoints, "only {seen:?} handled requests");
            for name in waypoints {
                waypoint_entry_of(&format!("who/{name}"), "the request", |entry| {
                    entry.is("path", path)
                });
            }
        }
        Denied(reason) => {
            for report in every_attempt(|| send(path))? {
                ensure!(!report.is_done(), "{report:?}");
            }
            eventually("the reason is logged", HANG_TIMEOUT, || {
                let logs = ["ztunnel-a", "ztunnel-b", "who/svc", "who/wl", "who/all"];
                for log in logs {
                    if lab().log(log)?.contains(reason) {
                        return Ok(());
                    }
                }
                anyhow::bail!("no log contains {reason:?}")
            })?;
        }
    }
    Ok(())
}

/// The pod that responded, and the waypoint that handled the request, if any.
fn parse_response(report: &Report) -> Result<(String, Option<String>)> {
    ensure!(report.is_done(), "{report:?}");
    let text = report.response.as_deref().context("no response body")?;
    let body: serde_json::Value = serde_json::from_str(text)?;
    let pod = body["pod"].as_str().context("a pod")?.to_owned();
    let headers = body["headers"].as_array().context("headers")?;
    let mut headers = headers.iter().filter_map(|header| header.as_str());
    let certificate = headers.find_map(|header| header.strip_prefix("x-forwarded-client-cert: "));
    let waypoint = certificate.map(|text| {
        let waypoint = text.strip_prefix("By=spiffe://cluster.local/ns/who/sa/");
        let name = waypoint
            .and_then(|waypoint| waypoint.split(';').next())
            .map(str::to_owned);
        name.with_context(|| format!("unknown waypoint: {text}"))
    });
    Ok((pod, waypoint.transpose()?))
}

type RequestSender = Box<dyn Fn(&str) -> Result<Report>>;

/// Returns a function that sends a request as `caller` would.
fn sender_for(caller: Caller, to: Destination) -> Result<RequestSender> {
    let target = match to {
        Pod(pod) => lab().v4(pod, 8080)?,
        Service(namespace, name) => objects::address(namespace, name),
    };
    match (caller, to) {
        (Mesh, _) => Ok(plain_sender("shop/client", target.to_string())),
        (Outside, _) => Ok(plain_sender("outside/legacy", target.to_string())),
        (Native(waypoint), Pod(pod)) => tunnel_sender(target, waypoint, pod),
        (Native(waypoint), Service(..)) => tunnel_sender(target, waypoint, "none"),
        (Ingress, Pod(_)) => anyhow::bail!("an ingress routes only to services"),
        (Ingress, Service(namespace, name)) => match waypoint_for_ingress(namespace, name)? {
            Some(waypoint) => {
                ensure!(waypoint == SVC.name, "{waypoint}");
                tunnel_sender(target, Some(SVC.name), "none")
            }
            None => {
                let pod = format!("{namespace}/{}", objects::backend(to));
                tunnel_sender(lab().v4(&pod, 8080)?, None, &pod)
            }
        },
    }
}

fn plain_sender(pod: &'static str, target: String) -> RequestSender {
    Box::new(move |path| lab().traffic(pod, &["get", &target, path]))
}

/// Sends through the caller's own tunnel, to a waypoint or to the pod.
fn tunnel_sender(
    to: std::net::SocketAddr,
    waypoint: Option<&str>,
    pod: &str,
) -> Result<RequestSender> {
    let (through, expect) = match waypoint {
        Some(name) => {
            let waypoint = [SVC, WL, ALL]
                .into_iter()
                .find(|candidate| candidate.name == name);
            let waypoint = waypoint.context("unknown waypoint")?;
            (
                Some(lab().v4(&waypoint.pod(), 15008)?.ip()),
                waypoint.identity(),
            )
        }
        None => (
            None,
            format!(
                "spiffe://cluster.local/ns/{}/sa/server",
                pod.split('/').next().unwrap_or_default()
            ),
        ),
    };
    let tunnel = TunnelSpec {
        pod: "guarded/direct",
        to,
        through,
        expect: &expect,
    };
    let forward = lab().forward(tunnel)?;
    Ok(Box::new(move |path| {
        lab().traffic("guarded/direct", &["get", &forward.address(), path])
    }))
}

/// The waypoint that the control plane tells ingress gateways to use for a service, if any.
fn waypoint_for_ingress(namespace: &str, name: &str) -> Result<Option<String>> {
    let key = format!("{namespace}/{name}.{namespace}.svc.cluster.local");
    let path = format!("/debug/config_dump?name={key}");
    let report = lab().traffic("istiod-lite", &["get", "127.0.0.1:8080", &path])?;
    let dump: serde_json::Value = serde_json::from_str(&report.response.context("a dump")?)?;
    let service = &dump["address"][&key]["resource"]["service"];
    ensure!(service["hostname"].is_string(), "no service in {dump}");
    if service["ingressUseWaypoint"] != true {
        return Ok(None);
    }
    let waypoint = service["waypoint"].as_str().context("a waypoint")?;
    let host = waypoint
        .split('/')
        .nth(1)
        .and_then(|host| host.split('.').next());
    Ok(host.map(str::to_owned))
}

#[test]
fn the_client_identity_is_forwarded_in_xfcc() {
    setup();
    let report = lab()
        .traffic(
            "shop/client",
            &[
                "get",
                &objects::address("who", "by-svc").to_string(),
                "/identity",
            ],
        )
        .unwrap();
    let body = report.response.unwrap();
    assert!(
        body.contains(&format!("By={};URI={CLIENT_ID}", SVC.identity())),
        "{body}"
    );
}
