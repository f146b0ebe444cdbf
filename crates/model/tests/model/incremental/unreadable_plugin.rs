// SPDX-License-Identifier: Apache-2.0
//! A plugin that cannot be decoded blocks the traffic of the smallest scope that can be read.

use kinds::parse::SecurityImpact;

use super::*;

/// What a source publishes for a plugin that cannot be decoded and has no valid form.
pub(super) fn placeholder(kind: Kind, metadata: &Value, spec: &Value) -> Object {
    let json = json!({"metadata": metadata, "spec": spec}).to_string();
    match kinds::parse::object(kind, &json)
        .expect_err("an error")
        .impact
    {
        SecurityImpact::Policy(placeholder) => placeholder.unpack(),
        other => panic!("{json}: {other:?}"),
    }
}

/// The namespaces `x` and `y`, each with the waypoint `w` and its Services `a` and `b`.
fn services() -> Vec<Event> {
    let mut objects = Vec::new();
    for namespace in ["x", "y"] {
        objects.push(object::<kinds::Gateway>(json!({
            "metadata": {"name": "w", "namespace": namespace},
            "spec": {"gatewayClassName": "istio-waypoint", "listeners": [{"name": "m", "port": 15008, "protocol": "HBONE"}]},
            "status": {"addresses": [{"type": "Hostname", "value": format!("w.{namespace}")}]},
        })));
        objects.extend(["a", "b"].map(|name| {
            object::<kinds::Service>(json!({
                "metadata": {"name": name, "namespace": namespace, "labels": {"istio.io/use-waypoint": "w"}},
                "spec": {"ports": [{"port": 80, "name": "http"}]},
            }))
        }));
    }
    objects.into_iter().map(Event::Applied).collect()
}

#[test]
fn it_fails_closed_unless_a_readable_strategy_is_fail_open() {
    let (plugin, extension) = (Kind::WasmPlugin, Kind::TrafficExtension);
    let a = json!([{"group": "", "kind": "Service", "name": "a"}]);
    let open = json!({"url": [], "failStrategy": "FAIL_OPEN"});
    for (kind, namespace, spec, expected) in [
        (
            plugin,
            "x",
            json!({"targetRefs": a, "url": "a.com/a", "priority": "high"}),
            "x/a",
        ),
        (
            plugin,
            "x",
            json!({"targetRefs": a, "failStrategy": ["FAIL_OPEN"]}),
            "x/a",
        ),
        (
            plugin,
            "x",
            json!({"targetRefs": 3, "failStrategy": "FAIL_OPEN"}),
            "",
        ),
        (
            plugin,
            "x",
            json!({"priority": "high", "targetRefs": 3}),
            "x/a x/b x/w",
        ),
        (
            plugin,
            "x",
            json!({"priority": "high", "targetRfs": a}),
            "x/a x/b x/w",
        ),
        (
            plugin,
            "x",
            json!({"priority": "high", "selector": {"matchLabels": {"a": "b"}}}),
            "",
        ),
        (plugin, "root", json!(3), "x/a x/b x/w y/a y/b y/w"),
        (extension, "y", json!({"targetRefs": a, "wasm": 3}), "y/a"),
        (extension, "y", json!({"targetRefs": a, "wasm": open}), ""),
    ] {
        let object = placeholder(kind, &json!({"name": "p", "namespace": namespace}), &spec);
        let mut index = Index::new(mesh());
        index.apply(services());
        let changes = index.apply([Event::Applied(object.clone())]).resources;
        let (guards, at_waypoints): (Vec<_>, Vec<_>) = changes
            .iter()
            .partition(|change| change.key.name.contains(proto::GUARD_PREFIX));
        let services_blocked = expected.split_whitespace().filter(|it| !it.ends_with("/w"));
        assert_eq!(guards.len(), services_blocked.count(), "{spec}");
        let blocked = at_waypoints.iter().map(|change| {
            let body = String::from_utf8_lossy(change.content.body().expect("a body"));
            assert!(body.contains("/p is not run"), "{spec}: {body}");
            let waypoint = change.key.waypoint.as_ref().expect("a waypoint");
            match change.key.name.split_once('.') {
                Some((service, _)) => service.to_owned(),
                None => waypoint.to_string(),
            }
        });
        let mut blocked: Vec<_> = blocked.collect();
        blocked.sort();
        assert_eq!(blocked.join(" "), expected, "{spec}");
        assert_eq!(index.conditions(&object.key())[0].reason, "Invalid");
        let (deleted, applied) = (Event::Deleted(object.key()), Event::Applied(object));
        check_against_rebuild(vec![services(), vec![applied], vec![deleted]]).unwrap();
    }
}
