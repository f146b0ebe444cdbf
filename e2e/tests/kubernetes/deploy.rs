// SPDX-License-Identifier: Apache-2.0
//! `deploy/base` against a real API server: every object passes strict validation, pods pass Pod Security admission,
//! and the RBAC rules are sufficient.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster::{Connection, Kind};
use e2e::control_plane::client::ClientFactory;
use e2e::control_plane::{ControlPlane, Source};
use e2e::handle::HANG_TIMEOUT;
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::kubernetes::Cluster;
use e2e::kubernetes::tokens::AUDIENCE;
use e2e::manifests::deploy;
use futures_util::future::try_join_all;
use http::Request;
use serde_json::{Value, json};

use super::fixture::{
    Fixture, account, deny, namespace, pod, policy, running_pod, workload, ztunnel,
};
use super::waypoints;

/// Returns a cluster with the prerequisites of the base: the Gateway API CRDs and the base's namespace.
async fn prepared_cluster(objects: &[Value]) -> Result<Cluster> {
    let cluster = Cluster::pooled().await?;
    let kinds = Kind::ALL
        .iter()
        .filter(|kind| kind.group() == "gateway.networking.k8s.io");
    try_join_all(kinds.map(|kind| cluster.install_crd_for(*kind))).await?;
    cluster.put(&objects[0]).await?;
    Ok(cluster)
}

#[tokio::test]
async fn every_object_passes_strict_validation_and_every_pod_is_admitted() -> Result<()> {
    let objects = deploy::objects()?;
    assert_eq!(objects[0]["kind"], "Namespace");
    let cluster = prepared_cluster(&objects).await?;
    for object in &objects {
        cluster.dry_run(object).await?;
    }
    let mut misspelt = objects[0].clone();
    misspelt["spec"] = json!({"finalizer": []});
    assert!(
        cluster.dry_run(&misspelt).await.is_err(),
        "unknown fields are rejected"
    );

    let mut strict = namespace("strict");
    strict["metadata"]["labels"] = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    cluster.put(&strict).await?;
    let pods: Vec<Value> = objects.iter().filter_map(deploy::template_pod).collect();
    assert_eq!(pods.len(), 3);
    for mut pod in pods {
        let is_control_plane = pod["metadata"]["labels"]["app"] == "istiod";
        pod["metadata"]["name"] = json!("one");
        cluster.dry_run(&pod).await?;
        // Only the control plane meets the `restricted` Pod Security level.
        pod["metadata"]["namespace"] = json!("strict");
        let admitted = cluster.dry_run(&pod).await;
        assert_eq!(admitted.is_ok(), is_control_plane, "{admitted:?}");
    }
    Ok(())
}

/// The paths at which `stored` does not have what was `written`. Server-side apply compares a `resourceFieldRef` as a whole.
fn drift(written: &Value, stored: &Value, at: &str) -> Vec<String> {
    match written {
        Value::Object(fields) if !at.ends_with("/resourceFieldRef") => fields
            .iter()
            .flat_map(|(key, value)| drift(value, &stored[key], &format!("{at}/{key}")))
            .collect(),
        Value::Array(items) if stored.as_array().map(Vec::len) == Some(items.len()) => items
            .iter()
            .enumerate()
            .flat_map(|(index, item)| drift(item, &stored[index], &format!("{at}/{index}")))
            .collect(),
        _ if written == stored => Vec::new(),
        _ => vec![format!("{at}: {written} became {stored}")],
    }
}

#[tokio::test]
async fn every_object_is_stored_as_it_is_written() -> Result<()> {
    let objects = deploy::objects()?;
    let cluster = prepared_cluster(&objects).await?;
    let mut drifted = Vec::new();
    for object in &objects {
        let name = format!("{} {}", object["kind"], object["metadata"]["name"]);
        drifted.extend(drift(object, &cluster.dry_run(object).await?, &name));
    }
    assert_eq!(drifted, [""; 0]);
    Ok(())
}

/// Resources modelled on Istio's published samples.
const SAMPLES: [&str; 2] = [
    include_str!("../../../crates/kinds/tests/samples/mesh.yaml"),
    include_str!("../../../crates/kinds/tests/samples/traffic.yaml"),
];

fn samples() -> Result<Vec<Value>> {
    let parsed = SAMPLES.map(e2e::manifests::documents);
    Ok(parsed
        .into_iter()
        .collect::<Result<Vec<_>>>()?
        .into_iter()
        .flatten()
        .collect())
}

#[tokio::test]
async fn crds_accept_istio_samples_and_reject_invalid_fields() -> Result<()> {
    let objects = deploy::objects()?;
    let cluster = prepared_cluster(&objects).await?;
    let samples = samples()?;
    for object in &objects {
        if let Some(kind) = crd_kind(object)
            && samples.iter().any(|sample| sample["kind"] == kind.name())
        {
            cluster.install_crd(object).await?;
        }
    }
    cluster.put(&namespace("shop")).await?;
    let sample = |kind: &str| {
        let found = samples.iter().find(|sample| sample["kind"] == kind);
        found
            .cloned()
            .with_context(|| format!("no sample of {kind}"))
    };
    for sample in &samples {
        cluster.dry_run(sample).await?;
        cluster.put(sample).await?;
        let stored = cluster.get(sample).await?;
        assert_eq!(stored["spec"], sample["spec"], "nothing is pruned");
    }
    for (kind, field, invalid) in [
        ("AuthorizationPolicy", "/spec/action", json!("MAYBE")),
        (
            "AuthorizationPolicy",
            "/spec/rules/0/from/0/source/principals",
            json!("all"),
        ),
        ("PeerAuthentication", "/spec/mtls/mode", json!("SOMETIMES")),
        ("ServiceEntry", "/spec/ports/0/number", json!("https")),
        ("ServiceEntry", "/spec/resolution", json!("GUESS")),
        ("WorkloadEntry", "/spec/weight", json!(-1)),
        (
            "VirtualService",
            "/spec/http/4/route/0/weight",
            json!("much"),
        ),
        ("VirtualService", "/spec/hosts", json!("books")),
        (
            "DestinationRule",
            "/spec/trafficPolicy/loadBalancer/simple",
            json!("BEST"),
        ),
        (
            "DestinationRule",
            "/spec/subsets/0/labels/version",
            json!(1),
        ),
        (
            "RequestAuthentication",
            "/spec/jwtRules/0/issuer",
            json!({}),
        ),
        (
            "Telemetry",
            "/spec/metrics/0/overrides/0/match/mode",
            json!("BOTH"),
        ),
        ("WasmPlugin", "/spec/failStrategy", json!("FAIL_LATER")),
        (
            "TrafficExtension",
            "/spec/wasm/failStrategy",
            json!("FAIL_LATER"),
        ),
    ] {
        let mut object = sample(kind)?;
        *object.pointer_mut(field).context("no such field")? = invalid;
        let error = cluster.dry_run(&object).await;
        let error = format!(
            "{:#}",
            error.err().with_context(|| format!("{kind} {field}"))?
        );
        let name = field.rsplit('/').next().unwrap_or_default();
        assert!(error.contains(name), "{error}");
    }
    Ok(())
}

#[tokio::test]
async fn report_only_kinds_need_no_list_permission() -> Result<()> {
    let mut objects = deploy::objects()?;
    for rules in objects
        .iter_mut()
        .filter_map(|object| object.get_mut("rules")?.as_array_mut())
    {
        rules.retain(|rule| rule["resources"] != json!(["networkpolicies"]));
    }
    let cluster = prepared_cluster(&objects).await?;
    for object in &objects {
        match crd_kind(object) {
            Some(_) => cluster.install_crd(object).await?,
            None => cluster.put(object).await?,
        }
    }
    cluster.install_crd_for(Kind::Sidecar).await?;
    let istiod = running_pod("istio-system", "istiod-0", "istiod", "node-a", "10.0.0.9");
    let sidecar = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "Sidecar",
        "metadata": {"namespace": "istio-system", "name": "all"}, "spec": {"egress": []},
    });
    for object in [&ztunnel(), &istiod] {
        cluster.put(object).await?;
    }
    let client = Connection::kubeconfig(&cluster.kubeconfig())
        .await?
        .client()?;
    let path = "/apis/networking.istio.io/v1/namespaces/istio-system/sidecars/all";
    client.apply(path, "test", &sidecar).await?;
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let programs = binaries::build_only(&["istiod-lite"], &Environment::from_process(), e2e)?;
    let source = Source::Kubernetes {
        kubeconfig: &cluster.kubeconfig_for_pod(&istiod).await?,
        token: cluster.token(&ztunnel(), AUDIENCE).await?,
    };
    let plane = ControlPlane::start_with(&programs, cluster.dir(), source, &[]).await?;
    let fixture = Fixture { plane, cluster };
    fixture
        .wait_served("Kubernetes//Pod/istio-system/istiod-0", true)
        .await?;
    let is_reported = |page: &Value| {
        let source = page["source"].as_array().map_or(&[][..], Vec::as_slice);
        let is_unwatched = |kind: &str| {
            let mut texts = source.iter().filter_map(Value::as_str);
            texts.any(|text| text.starts_with(&format!("{kind}: can't be watched")))
        };
        page["findings"]
            .to_string()
            .contains("Sidecar istio-system/all")
            && source.len() == 1
            && is_unwatched("NetworkPolicy")
    };
    fixture
        .wait_for_page("/debug/problems", is_reported)
        .await
        .map(drop)
}

#[tokio::test]
async fn a_start_waits_for_a_right_that_the_role_has_lost() -> Result<()> {
    let objects = deploy::objects()?;
    let cluster = prepared_cluster(&objects).await?;
    for object in &objects {
        match crd_kind(object) {
            Some(_) => cluster.install_crd(object).await?,
            None => cluster.put(object).await?,
        }
    }
    let istiod = running_pod("istio-system", "istiod-0", "istiod", "node-a", "10.0.0.9");
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"namespace": "istio-system", "name": "web"},
        "spec": {"ingressClassName": "istio", "rules": [{"host": "shop.example"}]},
    });
    for object in [&ztunnel(), &istiod, &ingress] {
        cluster.put(object).await?;
    }

    let put_roles = async |without: &[&str]| -> Result<()> {
        for mut role in objects
            .iter()
            .filter(|object| object["rules"].is_array())
            .cloned()
        {
            for rule in role["rules"].as_array_mut().into_iter().flatten() {
                for resource in rule["resources"].as_array_mut().into_iter().flatten() {
                    if without.iter().any(|name| resource == name) {
                        *resource = "nothing".into();
                    }
                }
            }
            cluster.put(&role).await?;
        }
        Ok(())
    };
    let wait_for_log = async |parts: &[&str]| {
        let read = || std::fs::read_to_string(cluster.dir().join("log")).unwrap_or_default();
        while !read()
            .lines()
            .any(|line| parts.iter().all(|part| line.contains(part)))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    put_roles(&[
        "leases",
        "trafficextensions",
        "gatewaypolicies",
        "ingressclasses",
    ])
    .await?;

    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let programs = binaries::build_only(&["istiod-lite"], &Environment::from_process(), e2e)?;
    let kubeconfig = cluster.kubeconfig_for_pod(&istiod).await?;
    let source = Source::Kubernetes {
        kubeconfig: &kubeconfig,
        token: cluster.token(&ztunnel(), AUDIENCE).await?,
    };
    let mut start = std::pin::pin!(ControlPlane::start(&programs, cluster.dir(), source));
    let outage = async {
        wait_for_log(&["the right to read the leader's Lease"]).await;
        put_roles(&["trafficextensions", "gatewaypolicies", "ingressclasses"]).await?;
        wait_for_log(&["initial sync is not complete", "TrafficExtension"]).await;
        anyhow::Ok(())
    };
    tokio::select! {
        plane = &mut start => anyhow::bail!("it has not waited: {:?}", plane.err()),
        result = outage => result?,
    }

    put_roles(&[]).await?;
    start.await.map(drop)
}

#[tokio::test]
async fn the_control_plane_works_with_only_its_rbac_permissions() -> Result<()> {
    let objects = deploy::objects()?;
    let cluster = prepared_cluster(&objects).await?;
    for object in &objects {
        match crd_kind(object) {
            Some(_) => cluster.install_crd(object).await?,
            None => cluster.put(object).await?,
        }
    }
    let istiod = running_pod("istio-system", "istiod-0", "istiod", "node-a", "10.0.0.9");
    let policy = policy("deny", &deny(&["80"]));
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {
            "namespace": "shop", "name": "web", "labels": {"istio.io/use-waypoint": "nobody"},
        },
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
    });
    let entry = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry",
        "metadata": {"namespace": "shop", "name": "far"},
        "spec": {
            "hosts": ["far.example"], "ports": [{"number": 80, "name": "http", "protocol": "HTTP"}],
            "resolution": "DNS",
        },
    });
    let route = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {
            "parentRefs": [{"group": "", "kind": "Service", "name": "web"}],
            "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
        },
    });
    let traffic = samples()?;
    let traffic: Vec<Value> = traffic
        .into_iter()
        .filter(|sample| {
            let watched = [
                "VirtualService",
                "DestinationRule",
                "WasmPlugin",
                "TrafficExtension",
                "Telemetry",
                "RequestAuthentication",
            ];
            watched.iter().any(|kind| sample["kind"] == *kind)
        })
        .collect();
    let tls = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "BackendTLSPolicy",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {
            "targetRefs": [{"group": "", "kind": "Service", "name": "web"}],
            "validation": {
                "hostname": "web.example.com",
                "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "more"}],
            },
        },
    });
    let mut gateway = waypoints::gateway("waypoint");
    let parameters_ref = json!({"group": "", "kind": "ConfigMap", "name": "more"});
    gateway["spec"]["infrastructure"] = json!({"parametersRef": parameters_ref});
    let parameters = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "shop", "name": "more"},
        "data": {"deployment": "spec: {replicas: 2}"},
    });
    let shop = [
        namespace("shop"),
        parameters,
        gateway.clone(),
        account("shop", "default"),
        pod("web", "10.1.0.1"),
        policy.clone(),
        service.clone(),
        entry.clone(),
        route.clone(),
        tls.clone(),
    ];
    for object in shop.iter().chain(&traffic).chain([&ztunnel(), &istiod]) {
        cluster.put(object).await?;
    }
    let kubeconfig = cluster.kubeconfig_for_pod(&istiod).await?;
    let environment = Environment::from_process();
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let programs = binaries::build_only(&["istiod-lite"], &environment, e2e)?;
    let source = Source::Kubernetes {
        kubeconfig: &kubeconfig,
        token: cluster.token(&ztunnel(), AUDIENCE).await?,
    };
    let plane = ControlPlane::start(&programs, cluster.dir(), source).await?;
    let fixture = Fixture { plane, cluster };

    fixture.wait_served(&workload("web"), true).await?;
    fixture.wait_served("shop/deny", true).await?;
    let identity = "spiffe://cluster.local/ns/shop/sa/default";
    let identity = identity.parse().expect("an identity");
    ClientFactory::new(&fixture.plane)?
        .request_certificate(&identity)
        .await?;
    wait_for_status(&fixture, &policy, |status| {
        status["conditions"][0]["type"] == "ZtunnelAccepted"
    })
    .await?;
    wait_for_status(&fixture, &service, |status| {
        status["conditions"]
            .to_string()
            .contains("istio.io/WaypointBound")
    })
    .await?;
    wait_for_status(&fixture, &entry, |status| {
        status["addresses"][0]["host"] == "far.example"
    })
    .await?;
    wait_for_status(&fixture, &route, |status| {
        status["parents"][0]["controllerName"] == "istio.io/mesh-controller"
    })
    .await?;
    wait_for_status(&fixture, &tls, |status| {
        status["ancestors"]
            .to_string()
            .contains("has no key ca.crt")
    })
    .await?;
    for object in &traffic {
        wait_for_status(&fixture, object, |status| {
            status["conditions"][0]["type"] == "WaypointAccepted"
        })
        .await?;
    }
    let deployment = waypoints::generated("waypoint", "Deployment");
    wait_until(&fixture, &deployment, |deployment| {
        deployment["spec"]["replicas"] == 2
    })
    .await?;
    wait_for_status(&fixture, &gateway, |status| {
        status["conditions"][0]["type"] == "Accepted" && status["conditions"][0]["status"] == "True"
    })
    .await?;
    wait_for_status(&fixture, &waypoints::class(), |status| {
        status["conditions"][0]["status"] == "True"
    })
    .await?;
    let roots = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "shop", "name": "istio-ca-root-cert"},
    });
    let written = |roots: &Value| roots["data"]["root-cert.pem"].is_string();
    wait_until(&fixture, &roots, written).await?;
    // The roots are restored after another writer overwrites them.
    fixture
        .cluster
        .merge(&roots, &json!({"data": {"root-cert.pem": "another"}}))
        .await?;
    let restored = |roots: &Value| roots["data"]["root-cert.pem"] != "another";
    wait_until(&fixture, &roots, restored).await?;

    let problems = fixture.plane.admin_page("/debug/problems").await?;
    assert_eq!(problems["source"], json!([]), "all kinds are watched");
    assert!(!fixture.log().contains("orbidden"), "{}", fixture.log());

    // The account has no permissions beyond those.
    let client = Connection::kubeconfig(&kubeconfig).await?.client()?;
    for path in [
        "/api/v1/namespaces/shop/secrets",
        "/api/v1/namespaces/istio-system/secrets",
        "/api/v1/namespaces/shop/configmaps",
        "/apis/rbac.authorization.k8s.io/v1/clusterroles",
    ] {
        let error = client.call(Request::get(path).body(Vec::new())?).await;
        let error = error.expect_err(path);
        assert_eq!(error.code(), Some(403), "{path}: {error}");
    }
    Ok(())
}

#[test]
fn binaries_accept_every_flag_and_variable_in_the_manifests() -> Result<()> {
    let environment = Environment::from_process();
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let names = ["istiod-lite", "redirect", "ztunnel"];
    let programs = binaries::build_only(&names, &environment, e2e)?;
    let mut checked = Vec::new();
    for pod in deploy::objects()?.iter().filter_map(deploy::template_pod) {
        let container = &pod["spec"]["containers"][0];
        let image = container["image"].as_str().context("no image")?;
        let name = names.into_iter().find(|name| image.contains(*name));
        let name = name.with_context(|| format!("{image}: unknown binary"))?;
        let mut command = Command::new(programs.join(name));
        match name {
            "ztunnel" => command.arg("help"),
            // `--help` comes last, so the preceding flags are parsed first.
            _ => {
                let args = container["args"].as_array().into_iter().flatten();
                command.args(args.filter_map(Value::as_str)).arg("--help")
            }
        };
        let output = command.env_clear().output()?;
        ensure!(output.status.success(), "{name}: {output:?}");
        if name == "ztunnel" {
            let help = String::from_utf8(output.stdout)?;
            for variable in container["env"].as_array().context("no environment")? {
                let variable = variable["name"].as_str().context("no name")?;
                // The Rust runtime reads the first, and any `ISTIO_META_` name is accepted.
                let known = variable == "RUST_BACKTRACE" || variable.starts_with("ISTIO_META_");
                ensure!(known || help.contains(variable), "ztunnel: {variable}");
            }
        }
        checked.push(name);
    }
    checked.sort_unstable();
    assert_eq!(checked, names);
    Ok(())
}

/// Returns the kind that the object defines, if it is a CRD.
fn crd_kind(object: &Value) -> Option<Kind> {
    let name = object["spec"]["names"]["kind"].as_str()?;
    Kind::find(object["spec"]["group"].as_str()?, name)
}

/// Waits until an object's status satisfies `predicate`.
async fn wait_for_status(
    fixture: &Fixture,
    object: &Value,
    predicate: impl Fn(&Value) -> bool,
) -> Result<()> {
    wait_until(fixture, object, |current| predicate(&current["status"])).await
}

async fn wait_until(
    fixture: &Fixture,
    object: &Value,
    predicate: impl Fn(&Value) -> bool,
) -> Result<()> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let current = fixture.cluster.get(object).await.context("not found");
        if current.as_ref().is_ok_and(&predicate) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "{current:?}; log: {}",
            fixture.log()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
