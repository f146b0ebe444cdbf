// SPDX-License-Identifier: Apache-2.0
//! Calls that their server's ztunnel sends through the waypoint.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::topology::Node;
use e2e::workloads::traffic::{Outcome, Report};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::json;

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
fn a_detour_is_counted_as_the_one_connection_that_takes_it() -> Result<()> {
    guard(&mut site())?;
    let metrics = lab().traffic("node-b", &["get", "127.0.0.1:15020", "/metrics"])?;
    let metrics = metrics.response.unwrap_or_default();
    let series = |source: &str, destination: &str| {
        let labels = [
            "istio_tcp_sent_bytes_total{".to_owned(),
            format!(r#"source_workload="{source}""#),
            format!(r#"destination_workload="{destination}""#),
        ];
        let has_labels = |line: &&str| labels.iter().all(|label| line.contains(label));
        metrics.lines().filter(has_labels).count()
    };
    ensure!(
        series("legacy", "api") > 0 && series("api", "wp") == 0,
        "{metrics}"
    );
    Ok(())
}

#[test]
fn a_pods_policy_sees_the_tokens_that_its_waypoint_verifies() -> Result<()> {
    let pem = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?.serialize_pem();
    let key = EncodingKey::from_ec_pem(pem.as_bytes())?;
    let keys = json!({"keys": [Jwk::from_encoding_key(&key, Algorithm::ES256)?]});
    let claims = json!({"iss": "login", "sub": "ann", "exp": u32::MAX});
    let token = jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key)?;

    let mut site = site();
    site.apply(&open_mesh())?;
    lab().apply(&format!(
        "{{apiVersion: security.istio.io/v1, kind: RequestAuthentication, metadata: {{name: token, namespace: site}},
 spec: {{targetRefs: [{{group: gateway.networking.k8s.io, kind: Gateway, name: wp}}], jwtRules: [{{issuer: login, jwks: '{keys}'}}]}}}}
---
{{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {{name: token, namespace: site}},
 spec: {{selector: {{matchLabels: {{app: api}}}}, rules: [{{from: [{{source: {{requestPrincipals: [login/ann]}}}}]}}]}}}}"
    ))?;
    let target = lab().v4(SERVER, TARGET_PORT)?.to_string();
    let header = format!("authorization: Bearer {token}");
    eventually("only the token is admitted", HANG_TIMEOUT, || {
        for from in CALLERS {
            let with_token = lab().traffic(from, &["get", &target, "--header", &header])?;
            let outcomes = [with_token.outcome, at_pod(from, "/")?.outcome];
            let expected = [Outcome::Done, Outcome::Failed("status 403".to_owned())];
            ensure!(outcomes == expected, "{from}: {outcomes:?}");
        }
        Ok(())
    })?;
    lab().delete("authorizationpolicy", "site/token")?;
    lab().delete("requestauthentication", "site/token")
}

#[test]
fn a_gateway_loses_no_request_when_one_of_two_guards_is_deleted() -> Result<()> {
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
    let at_waypoint =
        || lab().traffic(&WAYPOINT.pod(), &["get", "127.0.0.1:15000", "/config_dump"]);
    lab().delete("service", "site/later")?;
    eventually("the waypoint has lost the Service", HANG_TIMEOUT, || {
        let dump = at_waypoint()?;
        ensure!(dump.response.is_some_and(|it| !it.contains("later.site")));
        Ok(())
    })?;
    every_attempt(|| {
        let report = lab().traffic("external", &["get", &gateway, "/"])?;
        ensure!(report.is_done(), "{report:?}");
        Ok(())
    })?;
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
