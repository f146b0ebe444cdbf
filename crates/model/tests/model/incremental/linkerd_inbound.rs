// SPDX-License-Identifier: Apache-2.0
//! Incremental indexing of Linkerd's policy resources, with the pods, Services and waypoints that they depend on.

use kinds::{Document, Event, Object};
use linkerd_policy::Settings;
use model::index::{Index, Startup};
use model::installation::Installation;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{check_index_against_rebuild, mesh, one_of};

const POLICY: &str = "policy.linkerd.io";

pub(super) fn index() -> Index {
    Index::new(mesh()).with_startup(Startup {
        installation: Installation {
            linkerd: Some(Settings::default()),
            ..Installation::new("root".into(), &[])
        },
        config: Default::default(),
        multi_root: false,
    })
}

fn any_object() -> impl Strategy<Value = Object> {
    let name = || one_of(&["a", "b"]);
    let id = (one_of(&["x", "x", "x", "y"]), name());
    (id, name(), 0..20, prop::array::uniform3(0..3_usize)).prop_map(|((namespace, name), other, kind, [p, q, r])| {
        let reference = |kind: &str| json!({"group": POLICY, "kind": kind, "name": other});
        let labels = json!({"app": (p / 2).to_string()});
        let default = json!({"config.linkerd.io/default-inbound-policy": (["deny", "audit", "all-unauthenticated"][q])});
        let ports = json!([{"name": "web", "containerPort": 8080 + q / 2}]);
        let mut metadata = json!({"namespace": namespace, "name": name, "creationTimestamp": format!("202{r}-01-01T00:00:00Z")});
        let mut status = json!({});
        let (api, kind, spec) = match kind {
            0..4 => {
                metadata["labels"] = labels;
                metadata["annotations"] = if kind == 0 { default } else { json!({}) };
                metadata["annotations"]["ambient.istio.io/redirection"] = ["enabled", "enabled", ""][r].into();
                status = json!({"podIP": "10.0.0.1"});
                ("v1", "Pod", json!({"containers": [{"name": if kind == 1 { "linkerd-proxy" } else { "app" }, "ports": ports}]}))
            }
            4 => {
                metadata["name"] = "gate".into();
                metadata["labels"] = json!({"gateway.networking.k8s.io/gateway-name": other});
                ("v1", "Pod", json!({"serviceAccountName": (["one", "two"][p / 2]), "containers": []}))
            }
            5 => {
                metadata = json!({"name": namespace, "annotations": default, "labels": {"istio.io/use-waypoint": other}});
                ("v1", "Namespace", json!({}))
            }
            6..8 => {
                metadata["labels"] = json!({"istio.io/use-waypoint": (["a", "b", "none"][q])});
                ("v1", "Service", json!({"selector": labels, "ports": [{"port": 80, "targetPort": 8080 + r / 2}]}))
            }
            8 => {
                status = json!({"addresses": [{"type": "IPAddress", "value": "10.9.9.9"}]});
                let listeners = json!([{"name": "mesh", "port": 15008, "protocol": "HBONE"}]);
                ("gateway.networking.k8s.io/v1", "Gateway", json!({"gatewayClassName": "istio-waypoint", "listeners": listeners}))
            }
            9..12 => {
                let selector = if kind == 9 && r == 0 { "externalWorkloadSelector" } else { "podSelector" };
                let spec = json!({selector: {"matchLabels": labels}, "port": json!([8080, "web", 0])[q], "proxyProtocol": (["HTTP/1", "gRPC", "opaque"][r])});
                ("policy.linkerd.io/v1beta3", "Server", spec)
            }
            12..14 => {
                let mut required = reference(["MeshTLSAuthentication", "NetworkAuthentication"][q / 2]);
                required["namespace"] = ["x", "y"][r % 2].into();
                let spec = json!({"targetRef": reference(["Server", "HTTPRoute"][p / 2]), "requiredAuthenticationRefs": [required]});
                ("policy.linkerd.io/v1alpha1", "AuthorizationPolicy", spec)
            }
            14 => match p {
                0 => ("policy.linkerd.io/v1alpha1", "NetworkAuthentication", json!({"networks": [{"cidr": format!("10.0.0.{q}")}]})),
                _ => ("policy.linkerd.io/v1alpha1", "MeshTLSAuthentication", json!({"identities": [(["*", "a", "!"][q])]})),
            },
            15 => ("policy.linkerd.io/v1beta1", "ServerAuthorization", json!({"server": {"name": other}, "client": {"unauthenticated": p > 0}})),
            16 => ("policy.linkerd.io/v1alpha1", "HTTPLocalRateLimitPolicy", json!({"targetRef": reference("Server"), "total": {"requestsPerSecond": p}})),
            17 => {
                metadata["labels"] = labels;
                let tls = json!({"identity": "spiffe://cluster.local/machine", "serverName": "machine.example"});
                let spec = json!({"meshTLS": tls, "workloadIPs": [{"ip": "192.0.2.1"}], "ports": [{"port": 8080}]});
                ("workload.linkerd.io/v1beta1", "ExternalWorkload", spec)
            }
            _ => {
                let kinds = [("policy.linkerd.io/v1beta3", "HTTPRoute"), ("gateway.networking.k8s.io/v1", "HTTPRoute"), ("gateway.networking.k8s.io/v1", "GRPCRoute")];
                (kinds[p].0, kinds[p].1, json!({"parentRefs": [reference("Server")], "rules": [{"name": q.to_string()}]}))
            }
        };
        let mut manifest = json!({"apiVersion": api, "kind": kind, "metadata": metadata, "spec": spec});
        if status != json!({}) {
            manifest["status"] = status;
        }
        parse(manifest)
    })
}

fn parse(manifest: Value) -> Object {
    Document::from(manifest).object().0.expect("an object")
}

fn event() -> impl Strategy<Value = Event> {
    (any_object(), 0..7).prop_map(|(object, choice)| match choice {
        0 => Event::Deleted(object.key()),
        _ => Event::Applied(object),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn linkerd_policies_fed_by_events_equal_those_built_from_scratch(
        batches in prop::collection::vec(prop::collection::vec(event(), 1..4), 20..50),
    ) {
        check_index_against_rebuild(index, batches)?;
    }
}
