// SPDX-License-Identifier: Apache-2.0
//! Incremental indexing of Istio's Gateways, their VirtualServices, and the policies that select gateway pods.

use kinds::{Event, Object};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::ingress::secret;
use super::{check_against_rebuild, object, one_of};

fn server() -> impl Strategy<Value = Value> {
    let protocol = one_of(&["HTTP", "HTTP", "HTTPS", "TLS", "TCP"]);
    let host = one_of(&["*", "./*", "a.com", "x/*.com"]);
    (protocol, 80..82, host, one_of(&["SIMPLE", "MUTUAL"])).prop_map(
        |(protocol, port, host, mode)| {
            let tls = match protocol {
                "HTTPS" => json!({"mode": mode, "credentialName": "a"}),
                "TLS" => json!({"mode": "PASSTHROUGH"}),
                _ => Value::Null,
            };
            json!({"port": {"number": port, "protocol": protocol}, "hosts": [host], "tls": tls})
        },
    )
}

fn any_object() -> impl Strategy<Value = Object> {
    let name = (
        one_of(&["x", "x", "istio-system"]),
        one_of(&["a", "a", "b"]),
    );
    let servers = prop::collection::vec(server(), 1..3);
    (name, 0..19, 0..3_usize, servers).prop_map(|((namespace, name), kind, variant, servers)| {
        let metadata = json!({"namespace": namespace, "name": name});
        let labels = json!({"app": (variant / 2).to_string()});
        let selector = (variant > 0).then(|| json!({"matchLabels": labels}));
        let with_spec = |spec: Value| json!({"metadata": metadata, "spec": spec});
        match kind {
            0..3 => {
                let container = json!({"name": "p", "env": [{"name": "PROXY_MODE", "value": "gateway"}]});
                let mut pod = with_spec(json!({"containers": [container]}));
                pod["metadata"]["labels"] = labels;
                if kind == 0 {
                    pod["metadata"]["labels"]["gateway.networking.k8s.io/gateway-name"] = json!("a");
                }
                object::<kinds::Pod>(pod)
            }
            3..6 => object::<kinds::IstioGateway>(with_spec(json!({"selector": labels, "servers": servers}))),
            6..8 => {
                let route = json!([{"destination": {"host": "a", "port": {"number": 80}}}]);
                object::<kinds::VirtualService>(with_spec(json!({
                    "hosts": ["a.com"], "gateways": &["a", "x/a", "b"][variant..=variant],
                    "http": [{"route": route}], "tcp": [{"route": route}],
                    "tls": [{"match": [{"sniHosts": ["a.com"], "sourceLabels": labels}], "route": route}]})))
            }
            8 => object::<kinds::Service>(with_spec(json!({"selector": labels, "ports": [{"port": 80, "targetPort": 80 + variant}]}))),
            9 => secret(&metadata, variant),
            10 => object::<kinds::Gateway>(with_spec(json!({
                "gatewayClassName": if variant == 0 { "other" } else { "istio" },
                "listeners": [{"name": "a", "port": 80, "protocol": if variant == 1 { "HTTP" } else { "TCP" }}]}))),
            11 => object::<kinds::AuthorizationPolicy>(with_spec(json!({"selector": selector}))),
            12 => object::<kinds::RequestAuthentication>(with_spec(json!({"selector": selector, "jwtRules": [{"issuer": "a", "jwks": "{}"}]}))),
            13 => object::<kinds::Telemetry>(with_spec(json!({"selector": selector, "accessLogging": [{}]}))),
            14 => object::<kinds::WasmPlugin>(with_spec(match servers.len() {
                1 => json!({"selector": selector, "url": "a.com/a"}),
                _ => json!({"targetRefs": [{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "a"}],
                            "url": "a.com/a", "match": [{"mode": if variant == 0 { "SERVER" } else { "CLIENT" }}]}),
            })),
            15 => object::<kinds::DestinationRule>(with_spec(json!({
                "host": "a.x.svc.cluster.local", "trafficPolicy": {"loadBalancer": {"simple": "RANDOM"}}}))),
            16..18 => object::<kinds::Pod>(json!({"metadata": {"namespace": namespace, "name": "app", "labels": labels}})),
            _ => object::<kinds::ConfigMap>(json!({
                "metadata": {"namespace": "istio-system", "name": "istio"},
                "data": {"mesh": format!("defaultConfig: {{gatewayTopology: {{numTrustedProxies: {variant}}}}}\ndefaultHttpRetryPolicy: {{attempts: {variant}}}")}})),
        }
    })
}

fn event() -> impl Strategy<Value = Event> {
    (any_object(), 0..6).prop_map(|(object, choice)| match choice {
        0 => Event::Deleted(object.key()),
        _ => Event::Applied(object),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 128, ..ProptestConfig::default() })]

    #[test]
    fn istio_gateways_fed_by_events_equal_those_built_from_scratch(
        batches in prop::collection::vec(prop::collection::vec(event(), 1..4), 1..40),
    ) {
        check_against_rebuild(batches)?;
    }
}
