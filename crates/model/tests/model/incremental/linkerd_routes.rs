// SPDX-License-Identifier: Apache-2.0
//! Incremental indexing of Linkerd's routes, ServiceProfiles, annotations, rate limits and EgressNetworks.

use kinds::{Document, Event, Object};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::linkerd_inbound::index;
use super::{check_index_against_rebuild, one_of};

const POLICY: &str = "policy.linkerd.io";
const GATEWAY_API: &str = "gateway.networking.k8s.io/v1";

fn annotations(choice: usize) -> Value {
    let choices = [
        json!({}),
        json!({"retry.linkerd.io/http": "5xx", "timeout.linkerd.io/idle": "1s"}),
        json!({"timeout.linkerd.io/request": "2s", "balancer.linkerd.io/failure-accrual": "consecutive"}),
    ];
    choices[choice].clone()
}

fn any_object() -> impl Strategy<Value = Object> {
    let place = || (one_of(&["x", "x", "linkerd-egress"]), one_of(&["a", "b"]));
    let choices = prop::array::uniform4(0..3_usize);
    (place(), place(), 0..18, choices).prop_map(|((namespace, name), (other_ns, other), kind, [p, q, r, s])| {
        let created = format!("202{r}-01-01T00:00:00Z");
        let mut metadata = json!({"namespace": namespace, "name": name, "creationTimestamp": created});
        let reference = |kind: &str, name: &str| {
            let group = if kind == "Service" { "core" } else { POLICY };
            json!({"group": group, "kind": kind, "namespace": other_ns, "name": name, "port": 80 + r / 2})
        };
        let waypoint = json!({"istio.io/use-waypoint": (["a", "a", "none"][q]), "istio.io/use-waypoint-namespace": "x"});
        let mut status = Value::Null;
        let (api, kind, spec) = match kind {
            0..3 => {
                metadata["annotations"] = annotations(p);
                metadata["labels"] = if s == 0 { json!({}) } else { waypoint };
                let ports = json!([{"name": "http", "port": 80}, {"name": "tcp", "port": 81 + r}]);
                ("v1", "Service", json!({"clusterIP": "10.9.0.1", "ports": ports}))
            }
            3 => {
                metadata = json!({"name": namespace, "labels": waypoint});
                ("v1", "Namespace", json!({}))
            }
            4..6 => {
                metadata = json!({"namespace": "x", "name": "a"});
                status = json!({"addresses": [{"type": "IPAddress", "value": format!("10.9.9.{}", 1 + p)}]});
                let allowed = json!({"namespaces": {"from": (["All", "All", "Same"][q])}});
                let listener = json!({"name": "m", "port": 15008, "protocol": "HBONE", "allowedRoutes": allowed});
                (GATEWAY_API, "Gateway", json!({"gatewayClassName": "istio-waypoint", "listeners": [listener]}))
            }
            6..11 => {
                metadata["annotations"] = annotations(p);
                let parent = ["Service", "Service", "EgressNetwork"][q];
                let backends = [json!([]), json!([reference("Service", name)]), json!([reference(parent, other)])];
                let hostnames = [json!([]), json!(["a.example.com"]), json!(["b.example.com"])];
                let rules = json!([{"backendRefs": backends[s]}]);
                let spec = json!({"parentRefs": [reference(parent, other)], "hostnames": hostnames[(p + s) % 3], "rules": rules});
                match kind {
                    6..8 => ("policy.linkerd.io/v1beta3", "HTTPRoute", spec),
                    8 => (GATEWAY_API, "HTTPRoute", spec),
                    9 => (GATEWAY_API, "GRPCRoute", spec),
                    _ => (GATEWAY_API, "TLSRoute", spec),
                }
            }
            11..13 => {
                metadata["name"] = format!("{other}.{other_ns}.svc.cluster.local").into();
                let route = json!({"name": "r", "condition": {"method": "GET"}, "isRetryable": r == 0});
                let to = json!({"authority": format!("{name}.x.svc.cluster.local"), "weight": 1});
                let spec = json!({
                    "routes": vec![route; p], "dstOverrides": vec![to; q / 2], "opaquePorts": vec!["80"; s / 2],
                });
                ("linkerd.io/v1alpha2", "ServiceProfile", spec)
            }
            13..15 => {
                metadata["annotations"] = annotations(r);
                metadata["labels"] = if s == 0 { json!({}) } else { waypoint };
                let networks = [Value::Null, json!([{"cidr": "192.0.2.0/24"}]), json!([{"cidr": "192.0.2.1"}])];
                let spec = json!({"trafficPolicy": (["Allow", "Deny", "Deny"][s]), "networks": networks[p]});
                ("policy.linkerd.io/v1alpha1", "EgressNetwork", spec)
            }
            15 => ("policy.linkerd.io/v1beta3", "Server", json!({"podSelector": {}, "port": 80})),
            16 => {
                let target = json!({"group": POLICY, "kind": "Server", "name": other});
                let spec = json!({"targetRef": target, "total": {"requestsPerSecond": p}});
                ("policy.linkerd.io/v1alpha1", "HTTPLocalRateLimitPolicy", spec)
            }
            _ => ("telemetry.istio.io/v1", "Telemetry", json!({"accessLogging": [{"providers": [{"name": "envoy"}], "disabled": p == 0}]})),
        };
        let mut manifest = json!({"apiVersion": api, "kind": kind, "metadata": metadata, "spec": spec});
        if !status.is_null() {
            manifest["status"] = status;
        }
        Document::from(manifest).object().0.expect("an object")
    })
}

fn event() -> impl Strategy<Value = Event> {
    (any_object(), 0..7).prop_map(|(object, choice)| match choice {
        0 => Event::Deleted(object.key()),
        _ => Event::Applied(object),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn linkerd_routes_fed_by_events_equal_those_built_from_scratch(
        batches in prop::collection::vec(prop::collection::vec(event(), 1..4), 15..35),
    ) {
        check_index_against_rebuild(index, batches)?;
    }
}
