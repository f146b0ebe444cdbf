// SPDX-License-Identifier: Apache-2.0
//! Calls that their server's ztunnel sends through the waypoint.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};

use super::lab;
use super::model::{Action, Policy, Rule, Source, TARGET_PORT};
use super::site::{SERVER, Site, WAYPOINT, open_mesh, site};

const CALLERS: [&str; 3] = ["shop/client", "site/peer", "outside/legacy"];

fn at_pod(from: &str, path: &str) -> Result<Report> {
    let target = lab().v4(SERVER, TARGET_PORT)?.to_string();
    lab().traffic(from, &["get", &target, path])
}

fn wait_for_detours() -> Result<()> {
    eventually("the waypoint judges the calls", HANG_TIMEOUT, || {
        for from in CALLERS {
            let outcomes = [at_pod(from, "/")?.outcome, at_pod(from, "/admin")?.outcome];
            let expected = [Outcome::Done, Outcome::Failed("status 403".to_owned())];
            ensure!(outcomes == expected, "{from}: {outcomes:?}");
        }
        Ok(())
    })
}

/// The Service `front` denies `/admin`.
fn guard(site: &mut Site) -> Result<()> {
    let mut mesh = open_mesh();
    mesh.services[0].policies.push(Policy {
        action: Action::Deny,
        rules: vec![Rule {
            source: Source::Any,
            path: Some("/admin"),
            port: None,
        }],
        is_dry_run: false,
    });
    site.apply(&mesh)?;
    wait_for_detours()
}

#[test]
fn a_detour_applies_no_route_of_the_service() -> Result<()> {
    const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: versioned, namespace: site}
spec:
  parentRefs: [{group: '', kind: Service, name: front}]
  rules:
  - filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: /v2}}}]
    backendRefs: [{name: front, port: 80}]";
    let mut site = site();
    guard(&mut site)?;
    lab().apply(ROUTE)?;
    let has_path = |report: Report, path: &str| {
        let body = report.response.unwrap_or_default();
        ensure!(body.contains(&format!(r#""path":"{path}""#)), "{body}");
        Ok(())
    };
    let through_service = || lab().traffic("shop/client", &["get", "front.site:80", "/cart"]);
    eventually("the route applies once", HANG_TIMEOUT, || {
        has_path(through_service()?, "/v2/cart")
    })?;

    for from in CALLERS {
        has_path(at_pod(from, "/cart")?, "/cart")?;
    }
    lab().delete("httproute", "site/versioned")?;
    eventually("the route is gone", HANG_TIMEOUT, || {
        has_path(through_service()?, "/cart")
    })
}

#[test]
fn a_gateway_recovers_when_one_of_two_guards_is_deleted() -> Result<()> {
    const CANARY: &str = "
{apiVersion: v1, kind: Service, metadata: {name: later, namespace: site, labels: {istio.io/use-waypoint: wp}},
 spec: {selector: {app: api}, ports: [{name: http, port: 80, targetPort: 8080}]}}
---
{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: later, namespace: site},
 spec: {targetRefs: [{group: '', kind: Service, name: later}], action: DENY, rules: [{to: [{operation: {paths: [/later]}}]}]}}";
    let mut site = site();
    guard(&mut site)?;
    let gateway = format!("{}:80", site.gateway);
    let wait_for = |is_served| {
        eventually(
            "the gateway's requests get their verdict",
            HANG_TIMEOUT,
            || {
                every_attempt(|| {
                    let outcome = lab()
                        .traffic("external", &["get", &gateway, "/later"])?
                        .outcome;
                    let expected = match is_served {
                        true => Outcome::Done,
                        false => Outcome::Failed("status 403".to_owned()),
                    };
                    ensure!(outcome == expected, "{outcome}");
                    Ok(())
                })
            },
        )
    };

    // The gateway keeps the connection on which the waypoint has denied its requests.
    lab().apply(CANARY)?;
    wait_for(false)?;
    lab().delete("service", "site/later")?;
    wait_for(true)?;
    lab().delete("authorizationpolicy", "site/later")
}

#[test]
fn a_guarded_port_is_closed_while_its_waypoint_is_replaced() -> Result<()> {
    let mut site = site();
    guard(&mut site)?;
    let nothing_forbidden_passes = || {
        for from in CALLERS {
            every_attempt(|| {
                ensure!(!at_pod(from, "/admin")?.is_done(), "{from} was served");
                Ok(())
            })?;
        }
        anyhow::Ok(())
    };

    lab().delete("pod", &WAYPOINT.pod())?;
    nothing_forbidden_passes()?;
    lab().wait_gone(&WAYPOINT.pod())?;
    eventually("explain names the cause", HANG_TIMEOUT, || {
        let url = format!("http://{}/", lab().v4(SERVER, TARGET_PORT)?);
        let explained = lab().ambient(&["explain", "shop/client", &url])?.stdout;
        ensure!(explained.contains("need a waypoint"), "{explained}");
        Ok(())
    })?;
    ensure!(!at_pod("shop/client", "/")?.is_done());
    let unguarded = lab().v4(SERVER, 9000)?.to_string();
    ensure!(
        lab()
            .traffic("shop/client", &["echo", &unguarded])?
            .is_done()
    );

    lab().apply(&WAYPOINT.pod_manifest(WAYPOINT.name, Node::B))?;
    nothing_forbidden_passes()?;
    wait_for_detours()
}
