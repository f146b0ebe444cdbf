// SPDX-License-Identifier: Apache-2.0
//! Incremental indexing of CiliumCIDRGroups, the policies that refer to them, and the proxies that enforce those.

use kinds::{Document, Event, Object};
use model::index::{Index, Startup};
use model::installation::Installation;
use proptest::prelude::*;
use serde_json::json;

use super::{check_index_against_rebuild, mesh, one_of};

fn index() -> Index {
    Index::new(mesh()).with_startup(Startup {
        installation: Installation {
            cidr_groups: true,
            ..Installation::new("root".into(), &[])
        },
        config: Default::default(),
        multi_root: false,
    })
}

fn any_object() -> impl Strategy<Value = Object> {
    let groups = one_of(&["a", "b", "a,b", "c"]);
    (
        one_of(&["a", "b"]),
        groups,
        0..11,
        prop::array::uniform3(0..3_usize),
    )
        .prop_map(|(name, groups, kind, [p, q, r])| {
            let mut manifest = json!({"metadata": {"namespace": "x", "name": name}});
            let (api, kind, spec) = match kind {
                0..4 => {
                    manifest["metadata"] = json!({"name": name});
                    let cidrs = [
                        json!([]),
                        json!(["10.0.0.0/33"]),
                        json!([format!("10.{r}.0.0/16")]),
                    ];
                    (
                        "cilium.io/v2",
                        "CiliumCIDRGroup",
                        json!({"externalCIDRs": cidrs[(p + q).min(2)]}),
                    )
                }
                4..8 => {
                    let key = [
                        "culvert.io/source-cidr-groups",
                        "culvert.io/not-source-cidr-groups",
                        "note",
                    ][p];
                    manifest["metadata"]["annotations"] = json!({key: groups});
                    let mut spec = json!({"action": (["ALLOW", "DENY"][q % 2]), "rules": [{}]});
                    match r {
                        0 => spec["selector"] = json!({"matchLabels": {"app": name}}),
                        1 => spec["targetRefs"] = json!([{"kind": "Service", "name": "a"}]),
                        _ => {}
                    }
                    ("security.istio.io/v1", "AuthorizationPolicy", spec)
                }
                8 => {
                    manifest["metadata"]["labels"] = json!({"app": name});
                    manifest["status"] = json!({"podIP": format!("10.0.0.{p}")});
                    ("v1", "Pod", json!({"containers": []}))
                }
                9 => {
                    manifest["metadata"]["labels"] = json!({"istio.io/use-waypoint": "a"});
                    (
                        "v1",
                        "Service",
                        json!({"selector": {"app": name}, "ports": [{"port": 80}]}),
                    )
                }
                _ => {
                    manifest["status"] =
                        json!({"addresses": [{"type": "IPAddress", "value": "10.9.9.9"}]});
                    let listeners = json!([{"name": "mesh", "port": 15008, "protocol": "HBONE"}]);
                    (
                        "gateway.networking.k8s.io/v1",
                        "Gateway",
                        json!({"gatewayClassName": "istio-waypoint", "listeners": listeners}),
                    )
                }
            };
            (manifest["apiVersion"], manifest["kind"], manifest["spec"]) =
                (api.into(), kind.into(), spec);
            Document::from(manifest).object().0.expect("an object")
        })
}

fn event() -> impl Strategy<Value = Event> {
    (any_object(), 0..5).prop_map(|(object, choice)| match choice {
        0 => Event::Deleted(object.key()),
        _ => Event::Applied(object),
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 24, rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn policies_with_cidr_groups_fed_by_events_equal_those_built_from_scratch(
        batches in prop::collection::vec(prop::collection::vec(event(), 1..4), 20..40),
    ) {
        check_index_against_rebuild(index, batches)?;
    }
}
