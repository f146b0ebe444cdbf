// SPDX-License-Identifier: Apache-2.0
//! Every attribute has the value in `attributes/values.yaml`, at a gateway and in Envoy. Plugins pass values to metrics.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::ingress::Ingress;
use jsonwebtoken::jwk::{Jwk, JwkSet};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use serde::Deserialize;
use serde_json::json;

use crate::wasm::client::Message;
use crate::wasm::envoy::Envoy;
use crate::wasm::fixture::{Target, WAYPOINT, fixture, wait_for_loaded};
use crate::wasm::{modules, tls};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Expected {
    /// Envoy's, by path.
    values: BTreeMap<String, String>,
    /// Where Culvert differs. Comments give the reasons.
    differences: BTreeMap<String, String>,
}

impl Expected {
    fn read() -> Result<Self> {
        Ok(serde_saphyr::from_str(&std::fs::read_to_string(
            "tests/wasm/attributes/values.yaml",
        )?)?)
    }
}

struct Issuer {
    jwks: String,
    token: String,
}

impl Issuer {
    fn new() -> Result<Self> {
        let key = EncodingKey::from_ec_pem(
            rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?
                .serialize_pem()
                .as_bytes(),
        )?;
        let keys = vec![Jwk::from_encoding_key(&key, Algorithm::ES256)?];
        let claims =
            json!({"iss": "issuer", "sub": "shop", "groups": ["a", "b"], "exp": 1_u64 << 32});
        Ok(Self {
            jwks: serde_json::to_string(&JwkSet { keys })?,
            token: jsonwebtoken::encode(&Header::new(Algorithm::ES256), &claims, &key)?,
        })
    }

    fn request(&self, action: &str) -> Message {
        let message = Message {
            tls: true,
            http2: true,
            path: Some("/p?q=1".into()),
            ..Message::action(action)
        };
        message.header("authorization", &format!("Bearer {}", self.token))
    }
}

/// Replaces what differs in each run with a name.
fn stable(mut text: String) -> String {
    for (name, leaf) in [("CLIENT", &tls::CLIENT), ("SERVER", &tls::SERVER)] {
        let pem = leaf.certificate.pem().replace('\n', "\\n");
        text = text.replace(&pem, &format!("{name}_PEM"));
        text = text.replace(
            &modules::sha256(leaf.certificate.der()),
            &format!("{name}_DIGEST"),
        );
    }
    let text = text.replace(&fixture().tls_server.to_string(), "SERVER_ADDRESS");
    text.replace("error status returned by host: not found", "-")
}

fn compare(
    issuer: &Issuer,
    expected: &BTreeMap<String, String>,
    send: impl Fn(&Message) -> Result<String>,
) -> Result<()> {
    let mut failures = String::new();
    for (path, expected) in expected {
        let call = Message {
            body: vec!["hello".into()],
            ..issuer.request(&format!("record {path}"))
        };
        let call = call
            .header("content-type", "application/grpc")
            .header("x-color", "blue")
            .header("user-agent", "test")
            .header("referer", "/from");
        let response = send(&call)?;
        ensure!(response.contains("] hello ["), "{path}: {response}");

        let actual = eventually("the plugin has logged the request", HANG_TIMEOUT, || {
            let response = send(&issuer.request(&format!("recorded {path}")))?;
            let values = response
                .split_once("x-result: ")
                .and_then(|(_, rest)| rest.strip_suffix(']'));
            Ok(stable(
                values
                    .filter(|values| !values.is_empty())
                    .context("no values")?
                    .to_owned(),
            ))
        })?;
        let is_match = |(actual, expected): (&str, &str)| {
            actual == expected || (expected == "*" && actual.starts_with('"') && actual.len() > 2)
        };
        if !actual
            .split(" | ")
            .zip(expected.split(" | ").cycle())
            .all(is_match)
        {
            failures += &format!("\n  {path}: {actual}");
        }
    }
    ensure!(failures.is_empty(), "unexpected values:{failures}");
    Ok(())
}

#[test]
fn every_attribute_is_compared() -> Result<()> {
    let Expected {
        values,
        differences,
    } = Expected::read()?;
    for definition in attributes::ALL {
        ensure!(
            values.contains_key(definition.name),
            "{} is missing",
            definition.name
        );
    }
    for (path, value) in &differences {
        ensure!(values[path] != *value, "{path} does not differ");
    }
    Ok(())
}

#[test]
fn a_gateway_has_the_listed_values() -> Result<()> {
    let manifest = include_str!("attributes/gateway.yaml")
        .replace(
            "$CERTIFICATE",
            &format!("{:?}", tls::GATEWAY.certificate.pem()),
        )
        .replace("$KEY", &format!("{:?}", tls::GATEWAY.key.serialize_pem()))
        .replace("$AUTHORITY", &format!("{:?}", tls::CA.pem()));
    fixture().lab.apply(&manifest)?;
    let target = Target {
        reference: json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "attributes"}),
        address: Ingress::wait(fixture().lab, "plugins", "attributes")?.address,
    };

    let issuer = Issuer::new()?;
    target.attach(
        "security/v1",
        "RequestAuthentication",
        "attributes",
        json!({"jwtRules": [{"issuer": "issuer", "jwks": issuer.jwks}]}),
    );
    target.plugin("attributes", json!({}));
    target.wait_for(
        &issuer
            .request("property metadata/filter_metadata/envoy.filters.http.jwt_authn/payload/sub"),
        "\"shop\"",
    )?;

    let Expected {
        mut values,
        differences,
    } = Expected::read()?;
    values.extend(differences);
    compare(&issuer, &values, |request| target.send(request))?;
    target.check(
        &issuer.request("reroute /admin"),
        r#""plugins.attributes.0" "admin""#,
    )
}

#[test]
#[ignore = "needs Envoy: ENVOY names its binary"]
fn envoy_has_the_listed_values() -> Result<()> {
    let issuer = Issuer::new()?;
    let envoy = Envoy::start_gateway(&issuer.jwks)?;
    compare(&issuer, &Expected::read()?.values, |request| {
        envoy.send(request)
    })?;

    // A difference: right after an edit of the path, Envoy still shows the previous route.
    let rerouted = envoy.send(&issuer.request("reroute /admin"))?;
    ensure!(
        rerouted.ends_with(r#""plugins.attributes.0" "plugins.attributes.0""#),
        "{rerouted}"
    );
    Ok(())
}

#[test]
fn a_waypoint_has_istios_names() -> Result<()> {
    let target = Target::service("names");
    target.plugin("names", json!({}));
    target.wait_for(&Message::default(), "x-plugins: names")?;
    for (path, value) in [
        (
            "filter_state/io.istio.peer_principal",
            "\"spiffe://cluster.local/ns/shop/sa/client\"",
        ),
        ("filter_state.downstream_peer.namespace", "\"shop\""),
        ("xds.route_name", "\"default\""),
        ("xds.virtual_host_name", "\"inbound|http|80\""),
        (
            "cluster_name",
            "\"inbound-vip|80|http|names.plugins.svc.cluster.local\"",
        ),
        ("node.id", ".plugins~plugins.svc.cluster.local\""),
    ] {
        target.check(&Message::action(&format!("property {path}")), value)?;
    }
    Ok(())
}

#[test]
fn a_request_goes_to_the_weighted_backend_that_the_plugin_was_shown() -> Result<()> {
    let target = Target::service("split");
    let backend = |name| {
        let filter = json!({"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "x-to", "value": name}]}});
        json!({"name": name, "port": 80, "filters": [filter]})
    };
    let route = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute", "metadata": {"namespace": "plugins", "name": "split"},
        "spec": {"parentRefs": [target.reference], "rules": [{"backendRefs": [backend("split"), backend("direct")]}]},
    });
    fixture().lab.apply(&route.to_string())?;
    target.plugin("split", json!({}));

    let request = Message::action("show-cluster");
    target.wait_for(&request, "||direct.")?;
    for _ in 0..30 {
        let response = target.send(&request)?;
        ensure!(
            response.contains("||direct.") == response.contains("x-to: direct"),
            "{response}"
        );
    }
    Ok(())
}

fn wait_for_metric(parts: &[&str], request: impl Fn() -> Result<String>) -> Result<()> {
    eventually("the waypoint has the series", HANG_TIMEOUT, || {
        request()?;
        let metrics = fixture().lab.run_ok(&[
            "exec",
            &WAYPOINT.pod(),
            "--",
            "curl",
            "-s",
            "--noproxy",
            "*",
            "127.0.0.1:15020/metrics",
        ])?;
        ensure!(
            metrics
                .lines()
                .any(|line| parts.iter().all(|part| line.contains(part))),
            "no series has {parts:?}"
        );
        Ok(())
    })
}

#[test]
fn a_value_that_a_plugin_sets_last_becomes_a_label() -> Result<()> {
    let target = Target::service("classified");
    let tags = json!({"class": {"value": "filter_state['wasm.class']"}, "edit": {"value": "request.headers['x-plugins']"}});
    let metrics =
        json!([{"providers": [{"name": "prometheus"}], "overrides": [{"tagOverrides": tags}]}]);
    target.attach(
        "telemetry/v1",
        "Telemetry",
        "classified",
        json!({"metrics": metrics}),
    );
    target.plugin("classified", json!({}));
    target.wait_for(&Message::default(), "x-plugins: classified")?;

    let request = Message {
        body: vec!["hello".into()],
        ..Message::action("classify response.code >= 200 && response.code <= 299")
    };
    wait_for_metric(
        &[
            "istio_requests_total",
            "class=\"matched\"",
            "edit=\"classified\"",
        ],
        || target.send(&request),
    )
}

#[test]
fn unknown_requests_are_counted_and_named_in_the_status() -> Result<()> {
    let target = Target::service("curious");
    target.plugin("curious", json!({}));
    target.wait_for(
        &Message::action("property request.headers.absent"),
        "not found",
    )?;
    target.check(&Message::action("foreign other \"-\""), "not found")?;

    let series = [
        "culvert_wasm_unknown_requests_total",
        "plugins/curious",
        "kind=\"property\"",
    ];
    wait_for_metric(&series, || {
        target.send(&Message::action("property request.other"))
    })?;
    wait_for_loaded(
        "curious",
        "True",
        ": function other, property request.other",
    )
    .map(drop)
}
