// SPDX-License-Identifier: Apache-2.0
//! Remote clusters: after any events in any cluster, the index and the reducers equal those built from scratch.

use model::index::Startup;
use model::index::remote::{KINDS, Reducer, Update};
use model::input::istio::mesh_config::parse_text;
use model::installation::Installation;

use super::*;

const CLUSTERS: [&str; 2] = ["e", "W"];

type Objects = BTreeMap<ObjectKey, Object>;

#[derive(Debug, Clone)]
enum Step {
    Local(Event),
    Remote(&'static str, Event),
    /// Replaces the reducer, as when a Secret is rotated.
    Reconnect(&'static str),
    Remove(&'static str),
}

/// Includes the names that a shared Service `a` gets.
fn service_name() -> impl Strategy<Value = &'static str> {
    one_of(&["a", "a", "a", "a", "b", "a-federated", "a-e", "a-c"])
}

fn shared_service() -> impl Strategy<Value = Object> {
    let sharing = (
        one_of(&["true", "true", ""]),
        one_of(&["true", ""]),
        one_of(&["member", ""]),
    );
    let spec = (
        prop_oneof![Just(json!({})), Just(json!({"p": "1"})), labels()],
        one_of(&["10.9.0.1", "10.9.0.2", "10.0.0.1"]),
        80..82,
    );
    (service_name(), sharing, spec, one_of(&["a", "none"])).prop_map(
        |(name, (global, exported, federated), (selector, vip, port), waypoint)| {
            object::<kinds::Service>(json!({
                "metadata": {"name": name, "namespace": "x", "labels": {
                    "istio.io/global": global, "mirror.linkerd.io/exported": exported,
                    "mirror.linkerd.io/federated": federated, "istio.io/use-waypoint": waypoint}},
                "spec": {"clusterIP": vip, "selector": selector,
                         "ports": [{"name": "p", "port": port}]},
            }))
        },
    )
}

fn shared_entry() -> impl Strategy<Value = Object> {
    let hosts = prop_oneof![
        Just(json!(["a.global"])),
        Just(json!(["a.global", "b.global"]))
    ];
    let labels = (one_of(&["true", "true", ""]), one_of(&["a", "none"]));
    (one_of(&["a", "b"]), hosts, labels, one_of(&["1", "1", "2"])).prop_map(|(name, hosts, (global, waypoint), selected)| {
        object::<kinds::ServiceEntry>(json!({
            "metadata": {"name": name, "namespace": "x", "labels": {"istio.io/global": global, "istio.io/use-waypoint": waypoint}},
            "spec": {"hosts": hosts, "resolution": "STATIC", "workloadSelector": {"labels": {"p": selected}},
                     "ports": [{"number": 80, "name": "web", "protocol": "HTTP"}]},
        }))
    })
}

fn ready_pod() -> impl Strategy<Value = Object> {
    let spec = (one_of(&["default", "other"]), prop::bool::weighted(0.2));
    let status = (
        one_of(&["10.0.0.1", "10.0.0.2", "10.0.0.3"]),
        one_of(&["True", "True", "False"]),
    );
    (name(), one_of(&["1", "1", "2"]), one_of(&["1", "2"]), spec, status).prop_map(
        |(name, p, q, (account, host_network), (ip, ready))| {
            object::<kinds::Pod>(json!({
                "metadata": {"name": name, "namespace": "x", "uid": "u1", "labels": {"p": p, "q": q},
                             "annotations": {"ambient.istio.io/redirection": "enabled"}},
                "spec": {"nodeName": "n1", "serviceAccountName": account, "hostNetwork": host_network, "containers": []},
                "status": {"podIP": ip, "conditions": [{"type": "Ready", "status": ready}]},
            }))
        },
    )
}

fn ready_gateway(name: &str, namespace: &str, class: &str, network: &str, ip: &str) -> Object {
    object::<kinds::Gateway>(json!({
        "metadata": {"name": name, "namespace": namespace, "labels": {"topology.istio.io/network": network}},
        "spec": {"gatewayClassName": class, "listeners": [{"name": "m", "port": 15008, "protocol": "HBONE"}]},
        "status": {"addresses": [{"type": "IPAddress", "value": ip}]},
    }))
}

fn on_network(namespace: &str, network: &str) -> Object {
    object::<kinds::Namespace>(json!({
        "metadata": {"name": namespace, "labels": {"topology.istio.io/network": network}},
    }))
}

/// An event that often affects a shared service.
fn shared_event() -> impl Strategy<Value = Event> {
    let network = (one_of(&["root", "x"]), one_of(&["net1", "net2"]));
    let network = network.prop_map(|(namespace, network)| on_network(namespace, network));
    let applied = prop_oneof![
        6 => shared_service(), 4 => shared_entry(), 6 => ready_pod(), 2 => network, 3 => slice(), 2 => workload_entry(),
        2 => gateway(), 1 => cluster_wide(), 1 => service(), 1 => pod(),
    ];
    let kind = prop::sample::select(&KINDS[2..]);
    let key =
        (kind, service_name()).prop_map(|(kind, name)| ObjectKey::namespaced(kind, "x", name));
    prop_oneof![12 => applied.prop_map(Event::Applied), 3 => key.prop_map(Event::Deleted), 1 => deletion()]
}

/// A local object that refers to a shared service, or decides which are shared.
fn referring() -> impl Strategy<Value = Object> {
    (0..6, service_name(), service_name(), one_of(&["1", "2"])).prop_map(|(variant, a, b, n)| {
        let with_spec = |spec| json!({"metadata": {"name": "a", "namespace": "x"}, "spec": spec});
        let host = format!("{a}.x.svc.cluster.local");
        let service = json!([{"group": "", "kind": "Service", "name": a}]);
        match variant {
            0 => object::<kinds::HTTPRoute>(with_spec(json!({
                "parentRefs": service, "rules": [{"backendRefs": [{"name": b, "port": 80}]}],
            }))),
            1 => object::<kinds::AuthorizationPolicy>(with_spec(json!({"targetRefs": service}))),
            2 => object::<kinds::DestinationRule>(with_spec(json!({
                "host": host, "subsets": [{"name": "one", "labels": {"q": n}}],
            }))),
            3 => object::<kinds::VirtualService>(with_spec(json!({
                "hosts": [b], "http": [{"route": [{"destination": {"host": a, "subset": "one"}}]}],
            }))),
            4 => object::<kinds::ServiceEntry>(with_spec(json!({
                "hosts": [host], "ports": [{"number": 80, "name": "web", "protocol": "TCP"}],
            }))),
            _ => {
                let selector = json!({"matchLabels": {"topology.istio.io/network": format!("net{n}")}});
                let mesh = json!({"serviceScopeConfigs": [{"scope": "GLOBAL", "namespaceSelector": selector}]});
                object::<kinds::ConfigMap>(json!({
                    "metadata": {"name": "istio", "namespace": "root"}, "data": {"mesh": mesh.to_string()},
                }))
            }
        }
    })
}

fn step() -> impl Strategy<Value = Step> {
    let cluster = || one_of(&CLUSTERS);
    prop_oneof![
        6 => shared_event().prop_map(Step::Local),
        5 => referring().prop_map(|object| Step::Local(Event::Applied(object))),
        3 => event().prop_map(Step::Local),
        16 => (cluster(), shared_event()).prop_map(|(cluster, event)| Step::Remote(cluster, event)),
        1 => prop_oneof![cluster().prop_map(Step::Reconnect), cluster().prop_map(Step::Remove)],
    ]
}

/// Puts `e` on the local network and `W` on another, and gives each cluster a waypoint.
fn first_steps() -> Vec<Step> {
    let objects = |network| {
        [
            on_network("root", network),
            ready_gateway("c", "root", "istio-east-west", network, "10.9.9.7"),
            ready_gateway("a", "x", "istio-waypoint", "", "10.9.9.9"),
        ]
        .map(Event::Applied)
    };
    let local = objects("net1").map(Step::Local);
    let flat = objects("net1").map(|event| Step::Remote("e", event));
    let other = objects("net2").map(|event| Step::Remote("W", event));
    [local, flat, other].concat()
}

fn record(objects: &mut Objects, event: &Event) {
    match event {
        Event::Applied(object) => objects.insert(object.key(), object.clone()),
        Event::Deleted(key) => objects.remove(key),
    };
}

fn list(objects: &Objects, kind: Kind, namespace: &str) -> Vec<Event> {
    let all = objects.values().filter(|object| object.kind() == kind);
    let listed = all.filter(|object| namespace.is_empty() || object.namespace() == namespace);
    listed.cloned().map(Event::Applied).collect()
}

fn connect(index: &Index, cluster: &str, objects: &Objects) -> Reducer {
    let mut reducer = Reducer::new(cluster, &mesh(), "root", index.interest());
    reducer.apply(KINDS.into_iter().flat_map(|kind| list(objects, kind, "")));
    assert_eq!(reducer.take_relists(), []);
    reducer
}

fn check(batches: Vec<Vec<Step>>) -> Result<(), TestCaseError> {
    let new_index = || Index::new(mesh()).with_multi_cluster(true);
    let (mut index, mut client, mut local) = (new_index(), ClientState::default(), Objects::new());
    let mut remote: BTreeMap<&str, Objects> = BTreeMap::new();
    let mut reducers: BTreeMap<&str, Reducer> = BTreeMap::new();
    for batch in std::iter::once(first_steps()).chain(batches) {
        let mut events = Vec::new();
        for step in batch {
            match step {
                Step::Local(event) => {
                    record(&mut local, &event);
                    events.push(event);
                }
                Step::Remote(cluster, event) => {
                    let objects = remote.entry(cluster).or_default();
                    let reducer = reducers.entry(cluster);
                    let reducer = reducer.or_insert_with(|| connect(&index, cluster, objects));
                    record(objects, &event);
                    reducer.apply([event]);
                }
                Step::Reconnect(cluster) => {
                    reducers.insert(cluster, connect(&index, cluster, &remote[cluster]));
                }
                Step::Remove(cluster) => {
                    reducers.remove(cluster);
                    client.apply(index.remove_remote(cluster));
                }
            }
        }
        client.apply(index.apply(events));
        let (mut scratch, mut expected) = (new_index(), ClientState::default());
        expected.apply(scratch.apply(local.values().cloned().map(Event::Applied)));
        for (cluster, reducer) in &mut reducers {
            reducer.set_interest(index.interest());
            while let relists @ [_, ..] = &reducer.take_relists()[..] {
                for relist in relists {
                    reducer.apply(list(&remote[cluster], relist.kind, &relist.namespace));
                }
            }
            client.apply(index.apply_remote(cluster, reducer.take_update()));
            prop_assert!(reducer.take_update().is_empty());
            let mut fresh = connect(&scratch, cluster, &remote[cluster]);
            expected.apply(scratch.apply_remote(cluster, fresh.take_update()));
            for kind in &KINDS[2..] {
                prop_assert_eq!(reducer.keys(*kind), fresh.keys(*kind));
            }
        }
        let keys = client.0.keys().chain(expected.0.keys());
        let differing = keys.filter(|key| client.0.get(key) != expected.0.get(key));
        prop_assert_eq!(differing.collect::<Vec<_>>(), Vec::<&ResourceKey>::new());
        prop_assert_eq!(index.findings(), scratch.findings());

        // So does an index that can read no remote cluster, and has only what the first has stored.
        let (mut restarted, mut restored) = (new_index(), ClientState::default());
        restored.apply(restarted.apply(local.values().cloned().map(Event::Applied)));
        for (cluster, stored) in index.stored_exports() {
            let update = Update::from_stored(cluster, &stored).expect("valid exports");
            restored.apply(restarted.apply_remote(cluster, update));
        }
        prop_assert_eq!(&restored, &client);
        for cluster in CLUSTERS {
            prop_assert_eq!(
                index.remote_summary(cluster),
                scratch.remote_summary(cluster)
            );
        }
    }
    for cluster in CLUSTERS {
        client.apply(index.remove_remote(cluster));
    }
    client.apply(index.apply(local.into_keys().map(Event::Deleted)));
    prop_assert_eq!(client, ClientState::default());
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 128,
        rng_seed: prop::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn an_index_fed_by_several_clusters_equals_one_built_from_scratch(
        batches in prop::collection::vec(prop::collection::vec(step(), 1..6), 1..24),
    ) {
        check(batches)?;
    }
}

/// A Service with one pod, both named `name`.
fn application(name: &str, ip: &str, global: &str) -> [Object; 2] {
    let service = object::<kinds::Service>(json!({
        "metadata": {"name": name, "namespace": "x", "labels": {"istio.io/global": global}},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80}]},
    }));
    let pod = object::<kinds::Pod>(json!({
        "metadata": {"name": name, "namespace": "x", "labels": {"app": name}},
        "status": {"podIP": ip},
    }));
    [service, pod]
}

#[test]
fn a_reducer_keeps_only_what_is_shared_and_asks_for_the_rest_when_it_is_needed() {
    let mut reducer = Reducer::new("e", &mesh(), "root", Default::default());
    let objects = [
        application("a", "10.0.0.1", "true"),
        application("b", "10.0.0.2", ""),
    ];
    reducer.apply(objects.concat().into_iter().map(Event::Applied));
    for kind in [Kind::Service, Kind::Pod] {
        assert_eq!(reducer.keys(kind), [ObjectKey::namespaced(kind, "x", "a")]);
    }
    assert_eq!(reducer.take_relists(), []);
    let [service, _] = application("b", "10.0.0.2", "true");
    reducer.apply([Event::Applied(service)]);
    let relists = reducer.take_relists();
    let relists: Vec<_> = relists.iter().map(|r| (r.kind, &*r.namespace)).collect();
    assert_eq!(relists, [(Kind::Pod, "x")]);
}

#[test]
fn a_new_reducer_pushes_nothing_and_a_remote_pod_pushes_only_itself() {
    let mut index = Index::new(mesh()).with_multi_cluster(true);
    let objects = application("a", "10.0.0.1", "true").map(|object| (object.key(), object));
    let objects = Objects::from(objects);
    let mut pushed = |reducer: &mut Reducer| {
        let changes = index.apply_remote("e", reducer.take_update()).resources;
        let mut names = Vec::from_iter(changes.iter().map(|change| change.key.name.to_string()));
        names.sort();
        names
    };
    let connect = || connect(&Index::new(mesh()), "e", &objects);
    assert_eq!(
        pushed(&mut connect()),
        ["e//Pod/x/a", "x/a.x.svc.cluster.local"]
    );
    let mut reducer = connect();
    assert_eq!(pushed(&mut reducer), [""; 0]);
    reducer.apply(application("a", "10.0.0.9", "true").map(Event::Applied));
    assert_eq!(pushed(&mut reducer), ["e//Pod/x/a"]);
}

#[test]
fn remote_services_are_ignored_while_off_under_the_own_name_and_in_undiscovered_namespaces() {
    let objects = application("a", "10.0.0.1", "true").map(|object| (object.key(), object));
    let objects = Objects::from(objects);
    let pushed = |index: &mut Index, cluster: &str| {
        let update = connect(index, cluster, &objects).take_update();
        index.apply_remote(cluster, update).resources.len()
    };
    assert_eq!(pushed(&mut Index::new(mesh()), "e"), 0);
    assert_eq!(
        pushed(&mut Index::new(mesh()).with_multi_cluster(true), "c"),
        0
    );

    let mesh_config =
        json!({"discoverySelectors": [{"matchLabels": {"topology.istio.io/network": "yes"}}]});
    let mut index = Index::new(mesh())
        .with_multi_cluster(true)
        .with_startup(Startup {
            installation: Installation::new("root".to_owned(), &[]),
            config: parse_text("istio", &mesh_config.to_string()).unwrap(),
            multi_root: false,
        });
    assert_eq!(pushed(&mut index, "e"), 0);
    for (label, is_added) in [("yes", true), ("no", false)] {
        let changes = index
            .apply([Event::Applied(on_network("x", label))])
            .resources;
        let added: Vec<_> = changes
            .iter()
            .map(|change| change.content.body().is_some())
            .collect();
        assert_eq!(added, [is_added; 2]);
    }
}

#[test]
fn a_guards_digest_follows_what_its_plugin_runs() {
    let digest = |generation: i64, key: &str| {
        let objects = Objects::from(application("a", "10.0.0.1", "true").map(|it| (it.key(), it)));
        let mut index = Index::new(mesh()).with_multi_cluster(true);
        let update = connect(&index, "e", &objects).take_update();
        index.apply_remote("e", update);

        let plugin = object::<kinds::WasmPlugin>(json!({
            "metadata": {"name": "keys", "namespace": "x", "generation": generation},
            "spec": {"url": "example.com/keys:1", "pluginConfig": {"key": key},
                     "targetRefs": [{"group": "", "kind": "Service", "name": "a"}]},
        }));
        let changes = index.apply(objects.into_values().chain([plugin]).map(Event::Applied));
        let mut resources = changes.resources.iter();
        let guard = resources.find(|change| &*change.key.name == "x/culvert_guard_a");
        let body = guard.and_then(|change| change.content.body()).unwrap();
        let message: proto::security::Authorization = prost::Message::decode(&**body).unwrap();
        message.guard.unwrap().digest
    };

    assert_eq!(digest(1, "one"), digest(2, "one"));
    assert_ne!(digest(1, "one"), digest(1, "other"));
}

#[test]
fn an_account_without_local_pods_may_run_in_a_linked_cluster() {
    let policy = object::<kinds::AuthorizationPolicy>(json!({
        "metadata": {"name": "callers", "namespace": "x"},
        "spec": {"rules": [{"from": [{"source": {"principals": ["cluster.local/ns/x/sa/elsewhere"]}}]}]},
    }));
    let mut index = Index::new(mesh()).with_multi_cluster(true);
    index.apply(
        application("a", "10.0.0.1", "true")
            .into_iter()
            .chain([policy])
            .map(Event::Applied),
    );
    let is_reported = |index: &Index| {
        let mut findings = index.rule_findings().into_values().flatten();
        findings.any(|finding| finding.code == model::finding::Code::UnknownSource)
    };
    assert!(is_reported(&index));

    let update = connect(&index, "e", &Objects::new()).take_update();
    index.apply_remote("e", update);
    assert!(!is_reported(&index));
}
