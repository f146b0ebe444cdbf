// SPDX-License-Identifier: Apache-2.0
//! The switch for Linkerd support, and what Linkerd's sidecars and annotations change in Workloads and service ports.

use kinds::{Document, Event, Kind, ObjectKey};
use linkerd_policy::Settings;
use model::index::remote::Reducer;
use model::index::{Changes, Index, Startup};
use model::installation::Installation;
use model::output::xds::ResourceType;
use prost::Message as _;
use proto::{waypoint, workload as wire};
use serde_json::{Value, json};

use super::{apply, index, mesh};

const WEB: &str = "web.shop.serviceaccount.identity.linkerd.cluster.local";

fn enabled(inject_enrols: bool) -> Index {
    index().with_startup(Startup {
        installation: Installation {
            linkerd: Some(Settings {
                inject_enrols,
                ..Settings::default()
            }),
            ..Installation::new("istio-system".into(), &[])
        },
        config: Default::default(),
        multi_root: false,
    })
}

fn namespace(labels: Value, annotations: Value) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop", "labels": labels, "annotations": annotations}})
}

/// A pod that is not ready yet.
fn pod(annotations: Value) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "shop", "name": "web", "annotations": annotations},
        "spec": {"serviceAccountName": "web", "containers": [{"name": "app", "ports": [{"name": "db", "containerPort": 5000}]}]},
        "status": {"podIP": "10.77.1.1"},
    })
}

fn workloads(changes: &Changes) -> Vec<wire::Workload> {
    let addresses = changes
        .resources
        .iter()
        .filter(|change| change.key.kind == ResourceType::Address);
    let decoded = addresses.filter_map(|change| {
        wire::Address::decode(change.content.body().cloned()?)
            .ok()?
            .r#type
    });
    let workload = |address| match address {
        wire::address::Type::Workload(workload) => Some(workload),
        wire::address::Type::Service(_) => None,
    };
    decoded.filter_map(workload).collect()
}

fn linkerd(index: &mut Index, manifests: &[Value]) -> Option<wire::Linkerd> {
    workloads(&apply(index, manifests))
        .remove(0)
        .linkerd
        .map(|field| *field)
}

fn ranges(ranges: &[wire::linkerd::PortRange]) -> Vec<(u32, u32)> {
    ranges
        .iter()
        .map(|range| (range.first, range.last))
        .collect()
}

fn problems(index: &Index) -> Vec<String> {
    index
        .problems()
        .map(|(object, problem)| format!("{object}: {problem}"))
        .collect()
}

#[test]
fn while_support_is_off_linkerd_objects_are_reported_and_change_nothing() {
    let manifest = |kind: &Kind| {
        let version = format!("{}/{}", kind.group(), kind.versions()[0]);
        json!({"apiVersion": version, "kind": kind.name(), "metadata": {"namespace": "shop", "name": "web"}})
    };
    let mut index = index();
    let changes = apply(
        &mut index,
        &Kind::LINKERD.iter().map(manifest).collect::<Vec<_>>(),
    );
    assert!(changes.resources.is_empty() && changes.conditions.is_empty());
    let reported = problems(&index);
    assert_eq!(reported.len(), Kind::LINKERD.len());
    assert!(
        reported
            .iter()
            .all(|problem| problem.contains("linkerd.enabled"))
    );
    assert!(
        reported
            .iter()
            .any(|problem| problem.starts_with("AuthorizationPolicy.policy.linkerd.io shop/web"))
    );
    index.apply(
        Kind::LINKERD
            .iter()
            .map(|kind| Event::Deleted(ObjectKey::namespaced(*kind, "shop", "web"))),
    );
    let captured = pod(
        json!({"ambient.istio.io/redirection": "enabled", "config.linkerd.io/skip-inbound-ports": "x"}),
    );
    assert_eq!(linkerd(&mut index, &[captured]), None);
    assert_eq!(problems(&index), [""; 0]);
}

#[test]
fn a_sidecar_pod_is_never_an_hbone_endpoint_and_its_ports_come_from_its_spec() {
    let mut pod = pod(json!({
        "ambient.istio.io/redirection": "enabled",
        "config.linkerd.io/skip-inbound-ports": "1",
        "config.linkerd.io/opaque-ports": "db",
    }));
    pod["spec"]["initContainers"] = json!([
        {"name": "linkerd-init", "args": ["--inbound-ports-to-ignore", "4190,4191,7000-7009"]},
        {"name": "linkerd-proxy", "env": [{"name": "LINKERD2_PROXY_INBOUND_LISTEN_ADDR", "value": "[::]:5143"}]},
    ]);
    let ambient = namespace(json!({"istio.io/dataplane-mode": "ambient"}), json!({}));
    let workload = workloads(&apply(&mut enabled(false), &[ambient, pod])).remove(0);
    assert_eq!(workload.tunnel_protocol(), wire::TunnelProtocol::None);
    let field = workload.linkerd.expect("Linkerd's TLS");
    assert_eq!(
        (field.sidecar, field.inbound_port, &*field.server_name),
        (true, 5143, WEB)
    );
    assert_eq!(ranges(&field.skipped_ports), [(4190, 4191), (7000, 7009)]);
    assert_eq!(ranges(&field.opaque_ports), [(5000, 5000)]);
}

#[test]
fn a_pod_accepts_linkerds_tls_once_it_is_captured_or_before_it_starts() {
    let (inject, none) = (json!({"linkerd.io/inject": "enabled"}), json!({}));
    let mode = |mode| json!({"istio.io/dataplane-mode": mode});
    let opted_out = json!({"linkerd.io/inject": "disabled"});
    for (inject_enrols, labels, inherited, own, expected) in [
        (false, &mode("ambient"), &none, &opted_out, true),
        (false, &none, &inject, &inject, false),
        (true, &none, &inject, &none, true),
        (true, &none, &inject, &opted_out, false),
        (true, &mode("none"), &inject, &inject, false),
        (true, &none, &none, &none, false),
    ] {
        let mut manifests = [
            namespace(labels.clone(), inherited.clone()),
            pod(own.clone()),
        ];
        let accepts =
            |manifests: &[Value]| linkerd(&mut enabled(inject_enrols), manifests).is_some();
        assert_eq!(accepts(&manifests), expected, "{manifests:?}");
        manifests[1]["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
        assert!(!accepts(&manifests), "ready, but not captured");
        manifests[1]["metadata"]["annotations"]["ambient.istio.io/redirection"] = json!("enabled");
        assert!(accepts(&manifests));
    }
}

#[test]
fn a_captured_pod_follows_its_namespaces_skipped_ports_and_invalid_values_are_reported() {
    let mut index = enabled(false);
    let captured = pod(
        json!({"ambient.istio.io/redirection": "enabled", "config.linkerd.io/opaque-ports": "db,web"}),
    );
    let field = linkerd(&mut index, &[captured]).expect("Linkerd's TLS");
    assert_eq!(
        (
            field.sidecar,
            &*field.server_name,
            field.skipped_ports.len()
        ),
        (false, WEB, 0)
    );
    let annotations = json!({
        "linkerd.io/inject": "yes",
        "config.linkerd.io/skip-inbound-ports": "db,80-82,9-1",
        "config.linkerd.io/skip-subnets": "10.0.0.0/8,10.1",
    });
    let field = linkerd(&mut index, &[namespace(json!({}), annotations)]).expect("Linkerd's TLS");
    assert_eq!(ranges(&field.skipped_ports), [(80, 82), (5000, 5000)]);
    let reported = problems(&index);
    let expected = [
        r#"inject"]: "yes""#,
        r#"ports"]: "9-1""#,
        r#"subnets"]: "10.1""#,
        r#"opaque-ports"]: "web""#,
    ];
    assert_eq!(reported.len(), expected.len(), "{reported:?}");
    for (problem, part) in reported.iter().zip(expected) {
        assert!(problem.contains(part), "{problem}");
    }
}

#[test]
fn a_waypoint_relays_opaque_ports_as_tcp() {
    use waypoint::Protocol::{Detect, Http1, Tcp};
    let gateway = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
        "metadata": {"namespace": "shop", "name": "waypoint"},
        "spec": {"gatewayClassName": "istio-waypoint", "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]},
        "status": {"addresses": [{"type": "Hostname", "value": "waypoint"}]},
    });
    let protocols = |mut index: Index, inherited: Value, own: Value| {
        let service = json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"namespace": "shop", "name": "web", "annotations": own},
            "spec": {"clusterIP": "10.96.0.1", "ports": [
                {"port": 80, "name": "http"},
                {"port": 81, "appProtocol": "http"},
                {"port": 82, "appProtocol": "linkerd.io/opaque"},
                {"port": 4444, "name": "http-grid"},
                {"port": 6379},
            ]},
        });
        let namespace = namespace(json!({"istio.io/use-waypoint": "waypoint"}), inherited);
        let changes = apply(&mut index, &[gateway.clone(), service, namespace]);
        let change = changes
            .resources
            .iter()
            .find(|change| change.key.kind == ResourceType::WaypointService);
        let body = change
            .and_then(|change| change.content.body().cloned())
            .expect("a service");
        let service = waypoint::Service::decode(body).expect("a service");
        service
            .ports
            .iter()
            .map(waypoint::Port::protocol)
            .collect::<Vec<_>>()
    };
    let opaque = |ports| json!({"config.linkerd.io/opaque-ports": ports});
    assert_eq!(
        protocols(index(), opaque("80"), opaque("80")),
        [Http1, Http1, Detect, Http1, Detect]
    );
    assert_eq!(
        protocols(enabled(false), json!({}), json!({})),
        [Detect, Http1, Tcp, Tcp, Tcp]
    );
    assert_eq!(
        protocols(enabled(false), opaque("80-81"), json!({})),
        [Tcp, Http1, Tcp, Detect, Detect]
    );
    assert_eq!(
        protocols(enabled(false), opaque("80"), opaque("http-grid")),
        [Detect, Http1, Tcp, Tcp, Detect]
    );
}

#[test]
fn a_port_that_is_opaque_only_at_the_pod_is_reported() {
    let mut pod = pod(json!({"config.linkerd.io/opaque-ports": "5000"}));
    pod["metadata"]["labels"] = json!({"app": "web"});
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": "db"}]},
    });
    let (mut index, key) = (
        enabled(false),
        ObjectKey::namespaced(Kind::Service, "shop", "web"),
    );
    apply(&mut index, &[pod, service.clone()]);
    assert!(
        index.findings()[&key][0]
            .reason
            .starts_with("lacks port 80,")
    );
    service["metadata"]["annotations"] = json!({"config.linkerd.io/opaque-ports": "80"});
    apply(&mut index, &[service]);
    assert_eq!(index.findings().get(&key), None);
}

#[test]
fn an_external_workload_is_a_sidecar_endpoint_beside_a_workload_entry_of_its_name() {
    let metadata = json!({"namespace": "shop", "name": "vm", "labels": {"app": "db"}});
    let mut external = json!({
        "apiVersion": "workload.linkerd.io/v1alpha1", "kind": "ExternalWorkload", "metadata": metadata,
        "spec": {
            "meshTls": {"identity": "spiffe://root.example/vm", "serverName": "vm.example"},
            "workloadIPs": [{"ip": "192.0.2.1"}], "ports": [{"name": "sql", "port": 5432}],
        },
    });
    let entry = json!({"apiVersion": "networking.istio.io/v1", "kind": "WorkloadEntry", "metadata": metadata, "spec": {"address": "192.0.2.2"}});
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": metadata,
        "spec": {"selector": {"app": "db"}, "ports": [{"port": 80, "targetPort": "sql"}]},
    });
    let slice = json!({
        "apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice", "addressType": "IPv4",
        "metadata": {"namespace": "shop", "name": "vm-1", "labels": {
            "kubernetes.io/service-name": "vm",
            "endpointslice.kubernetes.io/managed-by": "linkerd-external-workloads-controller",
        }},
        "endpoints": [{"addresses": ["192.0.2.1"], "targetRef": {"kind": "ExternalWorkload", "name": "vm"}}],
    });
    let mut index = enabled(false);
    assert_eq!(
        workloads(&apply(&mut index, &[entry, service, slice])).len(),
        1
    );
    let workload = workloads(&apply(&mut index, &[external.clone()])).remove(0);
    assert_eq!(
        workload.uid,
        "Kubernetes/workload.linkerd.io/ExternalWorkload/shop/vm"
    );
    assert_eq!(
        (&*workload.name, workload.status()),
        ("vm", wire::WorkloadStatus::Unhealthy)
    );
    assert_eq!(
        workload.services["shop/vm.shop.svc.cluster.local"].ports[0].target_port,
        5432
    );
    let field = workload.linkerd.expect("Linkerd's TLS");
    assert_eq!(
        (field.sidecar, &*field.server_name, &*field.uri_identity),
        (true, "vm.example", "spiffe://root.example/vm")
    );

    external["status"] = json!({"conditions": [{"type": "Ready", "status": "True"}]});
    assert_eq!(
        workloads(&apply(&mut index, &[external.clone()]))[0].status(),
        wire::WorkloadStatus::Healthy
    );

    external["spec"]["workloadIPs"][0]["ip"] = json!("vm");
    let changes = apply(&mut index, &[external]);
    let removed = changes.resources.iter().filter(|change| {
        change.content.body().is_none() && change.key.kind == ResourceType::Address
    });
    assert_eq!(
        removed.map(|change| &*change.key.name).collect::<Vec<_>>(),
        [workload.uid]
    );
    assert_eq!(
        problems(&index),
        [
            r#"ExternalWorkload shop/vm: spec.workloadIPs[0].ip: "vm" is not a unicast IP address; the workload is left out"#
        ]
    );
}

#[test]
fn a_pod_with_a_sidecar_behind_a_waypoint_is_reported() {
    let gateway = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
        "metadata": {"namespace": "shop", "name": "waypoint"},
        "spec": {"gatewayClassName": "istio-waypoint", "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]},
        "status": {"addresses": [{"type": "Hostname", "value": "waypoint"}]},
    });
    for (container, has_waypoint, expected) in [
        ("linkerd-proxy", true, true),
        ("linkerd-proxy", false, false),
        ("app", true, false),
    ] {
        let mut service = json!({
            "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "web"},
            "spec": {"clusterIP": "10.96.0.1", "selector": {"app": "web"}, "ports": [{"port": 80}]},
        });
        if has_waypoint {
            service["metadata"]["labels"] = json!({"istio.io/use-waypoint": "waypoint"});
        }
        let mut pod = pod(json!({}));
        pod["metadata"]["labels"] = json!({"app": "web"});
        pod["spec"]["containers"][0]["name"] = container.into();
        let mut index = enabled(false);
        apply(&mut index, &[gateway.clone(), service, pod]);
        let findings = format!(
            "{:?}",
            index
                .findings()
                .get(&ObjectKey::namespaced(Kind::Pod, "shop", "web"))
        );
        assert_eq!(
            findings.contains("bypasses the waypoint shop/waypoint"),
            expected,
            "{findings}"
        );
    }
}

#[test]
fn a_remote_pod_is_left_out_and_reported_while_it_has_a_sidecar() {
    let service = |address: &str| {
        json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"namespace": "shop", "name": "web", "labels": {"istio.io/global": "true"}},
            "spec": {"clusterIP": address, "selector": {"app": "web"}, "ports": [{"port": 80}]},
        })
    };
    let event =
        |manifest: Value| Event::Applied(Document::from(manifest).object().0.expect("an object"));
    let mut index = enabled(false).with_multi_cluster(true);
    apply(&mut index, &[service("10.96.0.1")]);
    let mut reducer = Reducer::new("east", &mesh(), "istio-system", index.interest());
    reducer.apply([event(service("10.97.0.1"))]);
    let mut is_published = false;
    for container in ["linkerd-proxy", "log", "linkerd-proxy"] {
        let mut remote = pod(json!({}));
        remote["metadata"]["labels"] = json!({"app": "web"});
        remote["status"]["conditions"] = json!([{"type": "Ready", "status": "True"}]);
        remote["spec"]["containers"] = json!([{"name": "app"}, {"name": container}]);
        reducer.apply([event(remote)]);
        for change in index.apply_remote("east", reducer.take_update()).resources {
            if &*change.key.name == "east//Pod/shop/web" {
                is_published = change.content.body().is_some();
            }
        }
        let has_sidecar = container == "linkerd-proxy";
        assert_eq!(is_published, !has_sidecar);
        let summary = index
            .remote_summary("east")
            .expect("a summary")
            .problems
            .concat();
        for report in [summary, format!("{:?}", index.findings())] {
            let reason = "Pod shop/web of cluster east is left out: it has a Linkerd sidecar";
            assert_eq!(report.contains(reason), has_sidecar, "{report}");
        }
    }
}
