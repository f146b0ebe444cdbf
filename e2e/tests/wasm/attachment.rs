// SPDX-License-Identifier: Apache-2.0
//! Where plugins run: phases, priority, `match`, TrafficExtension, and at an ingress gateway.

use anyhow::Result;
use e2e::harness::ingress::Ingress;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde_json::json;

use crate::wasm::client::Message;
use crate::wasm::fixture::{HTTP2, Target, fixture, marked_by, wait_for_loaded};

const ISSUER: &str = "https://issuer.example";

/// Allows only requests with a valid token or with `x-allowed: yes`. Returns such a token.
fn protect(target: &Target, name: &str) -> Result<String> {
    let key = EncodingKey::from_ec_pem(
        rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?
            .serialize_pem()
            .as_bytes(),
    )?;
    let keys = vec![Jwk::from_encoding_key(&key, Algorithm::ES256)?];
    let rule = json!({"issuer": ISSUER, "jwks": serde_json::to_string(&JwkSet { keys })?});
    target.attach(
        "security/v1",
        "RequestAuthentication",
        name,
        json!({"jwtRules": [rule]}),
    );
    let rules = json!([
        {"from": [{"source": {"requestPrincipals": ["*"]}}]},
        {"when": [{"key": "request.headers[x-allowed]", "values": ["yes"]}]},
    ]);
    target.attach(
        "security/v1",
        "AuthorizationPolicy",
        name,
        json!({"rules": rules}),
    );
    let claims = json!({"iss": ISSUER, "sub": "someone", "exp": u32::MAX});
    Ok(jsonwebtoken::encode(
        &Header::new(Algorithm::ES256),
        &claims,
        &key,
    )?)
}

#[test]
fn phases_run_around_authentication_and_authorization() -> Result<()> {
    let target = Target::service("phases");
    let token = protect(&target, "phases")?;
    // Priority counts only within a phase.
    target.plugin("last", json!({"priority": 4}));
    target.plugin("stats", json!({"phase": "STATS", "priority": 3}));
    target.plugin("authz", json!({"phase": "AUTHZ", "priority": 2}));
    target.plugin("authn", json!({"phase": "AUTHN", "priority": 1}));
    let allowed = Message::default().header("x-allowed", "yes");
    let order = "[x-plugins: last,stats,authz,authn; x-seen-x-allowed: yes; x-seen-x-plugins: authn,authz,stats,last;";
    target.wait_for(&allowed, order)?;
    let invalid = |message: Message| message.header("authorization", "Bearer invalid");
    target.wait_for(&invalid(Message::default()), "401 ")?;
    target.wait_for(&Message::default(), "403 ")?;

    let add_token = Message::action(&format!("set authorization Bearer {token}"));
    let allow = Message::action("set x-allowed yes");
    let reply = Message::action("reply");
    for (message, statuses) in [
        (add_token, [200, 403, 403, 403]),
        (allow, [200, 200, 403, 403]),
        (invalid(reply.clone()), [418, 401, 401, 401]),
        (reply.clone(), [418, 418, 403, 403]),
        (reply.header("x-allowed", "yes"), [418; 4]),
    ] {
        for (plugin, status) in ["authn", "authz", "stats", "last"]
            .into_iter()
            .zip(statuses)
        {
            target.check(
                &message.clone().header("x-for", plugin),
                &format!("{status} ["),
            )?;
        }
    }
    Ok(())
}

#[test]
fn priority_orders_both_kinds_and_match_selects_ports() -> Result<()> {
    let target = Target::service("order");
    target.plugin("client", json!({"match": [{"mode": "CLIENT"}]}));
    target.plugin("a-low", json!({"priority": -1}));
    // As in Istio, a plugin without a priority comes last.
    target.plugin("b-port", json!({"match": [{"ports": [{"number": HTTP2}]}]}));
    target.plugin(
        "c-high",
        json!({"priority": 20, "match": [{"mode": "SERVER"}]}),
    );
    let wasm = json!({"url": fixture().module, "pluginConfig": {"name": "d-extension"}});
    let spec = json!({"priority": 10, "wasm": wasm});
    target.attach(
        "extensions/v1alpha1",
        "TrafficExtension",
        "d-extension",
        spec,
    );
    let http2 = Message {
        http2: true,
        ..Message::default()
    };
    target.wait_for(&http2, "x-seen-x-plugins: c-high,d-extension,a-low,b-port;")?;
    target.expect(
        &Message::default(),
        "x-seen-x-plugins: c-high,d-extension,a-low;",
    )?;
    wait_for_loaded("d-extension", "True", "")?;

    fixture().lab.delete("WasmPlugin", "plugins/c-high")?;
    target.wait_for(&Message::default(), "x-seen-x-plugins: d-extension,a-low;")
}

#[test]
fn a_plugin_gets_only_the_host_variables_that_the_operator_allows() -> Result<()> {
    let target = Target::service("environment");
    let host = |name| json!({"name": name, "valueFrom": "HOST"});
    let env = json!([{"name": "COLOR", "value": "blue"}, host("REGION"), host("POD_NAMESPACE")]);
    target.plugin("allowed", json!({"vmConfig": {"env": env}}));
    target.wait_for(&Message::action("env REGION"), "] north true")?;
    target.check(&Message::action("env POD_NAMESPACE"), "] plugins true")?;
    target.check(&Message::action("env COLOR"), "] blue true")?;
    target.check(&Message::action("env PRIVATE"), "]  false")?;

    let target = Target::service("private-environment");
    target.plugin("private", json!({"vmConfig": {"env": [host("PRIVATE")]}}));
    wait_for_loaded("private", "False", "PRIVATE")?;
    target.wait_for(&Message::action("env PRIVATE"), "500 ")
}

#[test]
fn a_plugin_runs_at_an_ingress_gateway() -> Result<()> {
    const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: gateway, namespace: plugins}
spec: {gatewayClassName: istio, listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: direct, namespace: plugins}
spec: {parentRefs: [{name: gateway}], rules: [{backendRefs: [{name: direct, port: 80}]}]}
";
    let fixture = fixture();
    fixture.lab.apply(GATEWAY)?;
    let target = Target {
        reference: json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "gateway"}),
        address: Ingress::wait(fixture.lab, "plugins", "gateway")?.address,
    };
    let url = format!("http://{}/files/edge", fixture.registry_address);
    target.plugin("edge", json!({"url": url}));
    target.wait_for(&Message::default(), &marked_by("edge"))?;
    wait_for_loaded("edge", "True", "").map(drop)
}
