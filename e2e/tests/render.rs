// SPDX-License-Identifier: Apache-2.0
//! Renders `deploy/chart` with Helm and `deploy` with kustomize. Both must produce the same objects, each value must
//! change only its own fields, and invalid values must be rejected.

mod embedded;
mod ipam;
mod pod_settings;
mod rights;
mod rollout;
mod signers;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use anyhow::{Context as _, Result, anyhow, ensure};
use e2e::harness::clients::Client::{Helm, Kubectl};
use e2e::manifests::{deploy, documents};
use parking_lot::Mutex;
use serde_json::{Value, json};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");

/// Objects keyed by `Kind namespace/name`.
type Objects = BTreeMap<String, Value>;

fn by_name(objects: Vec<Value>) -> Result<Objects> {
    let mut found = Objects::new();
    for object in objects {
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let metadata = &object["metadata"];
        let name = format!(
            "{} {}/{}",
            text(&object["kind"]),
            text(&metadata["namespace"]),
            text(&metadata["name"])
        );
        ensure!(
            found.insert(name.clone(), object).is_none(),
            "{name} occurs twice"
        );
    }
    Ok(found)
}

/// Renders the chart. Each value is in `--set` syntax.
fn helm(values: &[&str]) -> Result<Objects> {
    // Most tests compare with the default values.
    static DEFAULTS: LazyLock<Result<Objects>> = LazyLock::new(|| helm_template(&[]));
    if !values.is_empty() {
        return helm_template(values);
    }
    DEFAULTS
        .as_ref()
        .cloned()
        .map_err(|error| anyhow!("{error:#}"))
}

fn helm_template(values: &[&str]) -> Result<Objects> {
    let home = tempfile::tempdir()?;
    let mut arguments = vec!["template", "culvert", CHART, "--namespace", "istio-system"];
    arguments.extend(values.iter().flat_map(|value| ["--set", value]));
    let rendered = Helm
        .run(home.path(), &arguments)
        .and_then(|text| by_name(parse_cached(&text)?));
    embedded::assert_same(values, &rendered);
    rendered
}

/// Parses each distinct document once. Parsing takes longer than rendering, and most values change only one document.
fn parse_cached(manifest: &str) -> Result<Vec<Value>> {
    static PARSED: Mutex<BTreeMap<String, Vec<Value>>> = Mutex::new(BTreeMap::new());

    let mut parsed = PARSED.lock();
    let mut objects = Vec::new();
    for text in manifest.split_inclusive("\n---\n") {
        if !parsed.contains_key(text) {
            parsed.insert(text.to_owned(), documents(text)?);
        }
        objects.extend_from_slice(&parsed[text]);
    }
    Ok(objects)
}

fn kustomized(dir: &Path) -> Result<Objects> {
    let home = tempfile::tempdir()?;
    let dir = dir.to_str().context("the path is not UTF-8")?;
    by_name(Kubectl.objects(home.path(), &["kustomize", dir])?)
}

/// Returns every difference between two sets of objects, as `object /pointer` with the new value.
fn changes(before: &Objects, after: &Objects) -> BTreeMap<String, Value> {
    let mut found = BTreeMap::new();
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for name in names {
        let get = |objects: &Objects| objects.get(name).cloned().unwrap_or_default();
        diff(&get(before), &get(after), &format!("{name} "), &mut found);
    }
    found
}

fn diff(before: &Value, after: &Value, at: &str, found: &mut BTreeMap<String, Value>) {
    match (before, after) {
        (Value::Object(a), Value::Object(b)) => {
            let keys: BTreeSet<&String> = a.keys().chain(b.keys()).collect();
            for key in keys {
                diff(&before[key], &after[key], &format!("{at}/{key}"), found);
            }
        }
        // Lists of named items are compared regardless of order.
        (Value::Array(a), Value::Array(b)) if has_unique_names(a) && has_unique_names(b) => {
            let to_map = |list: &[Value]| -> Value {
                let named = list
                    .iter()
                    .map(|item| (item["name"].to_string(), item.clone()));
                let unquote =
                    |(name, item): (String, Value)| (name.trim_matches('"').to_owned(), item);
                Value::Object(named.map(unquote).collect())
            };
            diff(&to_map(a), &to_map(b), at, found);
        }
        (Value::Array(a), Value::Array(b)) => {
            for index in 0..a.len().max(b.len()) {
                let get = |list: &[Value]| list.get(index).cloned().unwrap_or_default();
                diff(&get(a), &get(b), &format!("{at}/{index}"), found);
            }
        }
        (a, b) if a == b => {}
        _ => {
            found.insert(at.to_owned(), after.clone());
        }
    }
}

/// Whether every item has a unique name.
fn has_unique_names(list: &[Value]) -> bool {
    let names: BTreeSet<_> = list
        .iter()
        .filter_map(|item| item["name"].as_str())
        .collect();
    names.len() == list.len()
}

#[test]
fn kustomize_and_helm_render_the_same_objects() -> Result<()> {
    let kustomized = kustomized(Path::new(DEPLOY))?;
    // The other tests read the same objects directly from the files.
    let written = by_name(deploy::objects()?)?;
    assert_eq!(changes(&written, &kustomized), BTreeMap::new());
    let mut expected = kustomized;
    // The namespace must exist before the install, because Helm stores its release records there.
    expected
        .remove("Namespace /istio-system")
        .context("no Namespace")?;
    let rendered = helm(&[])?;
    assert_eq!(changes(&expected, &rendered), BTreeMap::new());
    assert_eq!(rendered.len(), expected.len());
    Ok(())
}

/// Asserts that `values` cause exactly the expected changes.
fn check(values: &[&str], expected: &[(&str, Value)]) -> Result<()> {
    let changed = changes(&helm(&[])?, &helm(values)?);
    let expected = expected.iter().cloned();
    let expected: BTreeMap<String, Value> = expected.map(|(at, to)| (at.to_owned(), to)).collect();
    assert_eq!(changed, expected, "{values:?}");
    Ok(())
}

const ISTIOD_POD: &str = "Deployment istio-system/istiod /spec/template/spec";
const ISTIOD: &str = "Deployment istio-system/istiod /spec/template/spec/containers/discovery";
const AGENT: &str = "DaemonSet istio-system/istio-cni-node /spec/template/spec";
const AGENT_CONTAINER: &str =
    "DaemonSet istio-system/istio-cni-node /spec/template/spec/containers/install-cni";
const ZTUNNEL: &str = "DaemonSet istio-system/ztunnel /spec/template/spec";
const PROXY: &str = "DaemonSet istio-system/ztunnel /spec/template/spec/containers/istio-proxy";

#[test]
fn every_value_changes_only_its_own_fields() -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let image = |at: &str| format!("{at}/image");
    let (agent, ztunnel, istiod) = (image(AGENT_CONTAINER), image(PROXY), image(ISTIOD));
    let waypoint = format!("{ISTIOD}/env/WAYPOINT_IMAGE/value");
    let images = |image_of: &dyn Fn(&str) -> String| {
        vec![
            (istiod.as_str(), json!(image_of("istiod-lite"))),
            (waypoint.as_str(), json!(image_of("waypoint"))),
            (agent.as_str(), json!(image_of("redirect"))),
            (ztunnel.as_str(), json!(image_of("ztunnel"))),
        ]
    };
    let moved = images(&|name| format!("r.example:5000/mesh/culvert/{name}:{version}"));
    check(&["image.registry=r.example:5000/mesh"], &moved)?;
    check(
        &["image.tag=edge"],
        &images(&|name| format!("registry.invalid/culvert/{name}:edge")),
    )?;

    check(
        &["istiod.replicas=1"],
        &[
            ("Deployment istio-system/istiod /spec/replicas", json!(1)),
            (
                "PodDisruptionBudget istio-system/istiod /spec/minAvailable",
                json!(0),
            ),
        ],
    )?;
    check(
        &["istiod.replicas=3"],
        &[("Deployment istio-system/istiod /spec/replicas", json!(3))],
    )?;
    let argument = format!("{ISTIOD}/args/3");
    check(
        &["revision=next\\,canary"],
        &[(&argument, json!("--revision=next,canary"))],
    )?;
    check(
        &["trustDomain=corp.example"],
        &[(&argument, json!("--trust-domain=corp.example"))],
    )?;
    let ztunnel_env = format!("{PROXY}/env/ISTIO_META_CLUSTER_ID/value");
    check(
        &["clusterId=east"],
        &[
            (&argument, json!("--cluster-id=east")),
            (
                "Deployment istio-system/istiod /spec/template/spec/containers/discovery/env/CLUSTER_ID/value",
                json!("east"),
            ),
            (&ztunnel_env, json!("east")),
        ],
    )?;
    let (nets, bins) = (
        format!("{AGENT}/volumes/cni-net/hostPath/path"),
        format!("{AGENT}/volumes/cni-bin/hostPath/path"),
    );
    check(
        &[
            "cni.netDir=/var/lib/rancher/k3s/agent/etc/cni/net.d",
            "cni.binDir=/bin",
        ],
        &[
            (&nets, json!("/var/lib/rancher/k3s/agent/etc/cni/net.d")),
            (&bins, json!("/bin")),
        ],
    )?;
    let (grace, grace_env) = (
        format!("{ZTUNNEL}/terminationGracePeriodSeconds"),
        format!("{PROXY}/env/TERMINATION_GRACE_PERIOD_SECONDS/value"),
    );
    check(
        &["ztunnel.gracePeriodSeconds=300"],
        &[(&grace, json!(300)), (&grace_env, json!("300"))],
    )?;
    let logs = [ISTIOD, AGENT_CONTAINER, PROXY].map(|at| format!("{at}/env/RUST_LOG/value"));
    let logs = logs.each_ref().map(|at| (at.as_str(), json!("debug")));
    check(&["logLevel=debug"], &logs)?;
    let [request, limits] =
        ["requests/memory", "limits"].map(|at| format!("{ISTIOD}/resources/{at}"));
    // The default limit would be below this request.
    check(
        &["istiod.requests.memory=7Gi"],
        &[(&request, json!("7Gi")), (&limits, Value::Null)],
    )?;
    for (value, at) in [("cni", AGENT_CONTAINER), ("ztunnel", PROXY)] {
        let at = format!("{at}/resources/requests/memory");
        let value = format!("{value}.requests.memory=7Gi");
        check(&[&value], &[(&at, json!("7Gi"))])?;
    }
    Ok(())
}

#[test]
fn a_platform_sets_the_node_directories_unless_overridden() -> Result<()> {
    let [net, bin, netns] = ["cni-net", "cni-bin", "netns"]
        .map(|volume| format!("{AGENT}/volumes/{volume}/hostPath/path"));
    let k3s = json!("/var/lib/rancher/k3s/agent/etc/cni/net.d");
    let no_fargate = json!({"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": [
        {"matchExpressions": [{"key": "eks.amazonaws.com/compute-type", "operator": "NotIn", "values": ["fargate"]}]}
    ]}}});
    check(
        &["platform=eks"],
        &[
            (&format!("{AGENT}/affinity"), no_fargate.clone()),
            (&format!("{ZTUNNEL}/affinity"), no_fargate),
        ],
    )?;
    check(&["platform=aks"], &[])?;
    check(&["platform=gke"], &[(&bin, json!("/home/kubernetes/bin"))])?;
    check(
        &["global.platform=k3d"],
        &[(&net, k3s.clone()), (&bin, json!("/bin"))],
    )?;
    check(
        &["platform=k3s"],
        &[
            (&net, k3s.clone()),
            (&bin, json!("/var/lib/rancher/k3s/data/cni")),
        ],
    )?;
    check(
        &["platform=k3s", "cni.binDir=/own"],
        &[(&net, k3s), (&bin, json!("/own"))],
    )?;
    check(
        &["platform=microk8s"],
        &[
            (&net, json!("/var/snap/microk8s/current/args/cni-network")),
            (&bin, json!("/var/snap/microk8s/current/opt/cni/bin")),
        ],
    )?;
    let mount = format!("{AGENT_CONTAINER}/volumeMounts/netns/mountPath");
    check(
        &["platform=minikube"],
        &[
            (&netns, json!("/var/run/docker/netns")),
            (&mount, json!("/host/var/run/docker/netns")),
        ],
    )?;

    let changed = changes(&helm(&[])?, &helm(&["platform=openshift"])?);
    assert_eq!(changed[&net], "/etc/cni/multus/net.d");
    for container in [AGENT_CONTAINER, PROXY] {
        assert_eq!(
            changed[&format!("{container}/securityContext/seLinuxOptions")],
            json!({"type": "spc_t"})
        );
    }
    assert_eq!(
        changed[&format!("{ISTIOD_POD}/securityContext/runAsUser")],
        Value::Null
    );
    assert_eq!(
        changed[&format!("{ISTIOD}/env/PLATFORM")]["value"],
        "openshift"
    );
    assert_eq!(
        changed["Role istio-system/culvert-privileged "]["rules"][0]["verbs"],
        json!(["use"])
    );
    Ok(())
}

#[test]
fn gke_is_detected_from_what_argo_cd_passes() -> Result<()> {
    let home = tempfile::tempdir()?;
    let arguments = [
        "template",
        "culvert",
        CHART,
        "--namespace",
        "istio-system",
        "--api-versions",
        "nodemanagement.gke.io/v1alpha1",
    ];
    let rendered = by_name(parse_cached(&Helm.run(home.path(), &arguments)?)?)?;
    assert_eq!(
        changes(&helm(&["platform=gke"])?, &rendered),
        BTreeMap::new()
    );
    Ok(())
}

#[test]
fn ztunnel_pods_take_labels_but_keep_their_own() -> Result<()> {
    let label = ZTUNNEL.replace("/template/spec", "/template/metadata/labels/tier");
    check(&["ztunnel.podLabels.tier=node"], &[(&label, json!("node"))])?;
    assert!(helm(&["ztunnel.podLabels.app=other"]).is_err());
    Ok(())
}

#[test]
fn placement_limits_and_pull_settings_reach_the_pods() -> Result<()> {
    for (name, pod, container) in [
        ("istiod", ISTIOD_POD, ISTIOD),
        ("cni", AGENT, AGENT_CONTAINER),
        ("ztunnel", ZTUNNEL, PROXY),
    ] {
        // Only the control plane has a limit by default.
        let (at, limit) = match name {
            "istiod" => ("limits/memory", json!("2Gi")),
            _ => ("limits", json!({"memory": "2Gi"})),
        };
        check(
            &[&format!(
                "{name}.nodeSelector.pool=a,{name}.limits.memory=2Gi"
            )],
            &[
                (&format!("{pod}/nodeSelector/pool"), json!("a")),
                (&format!("{container}/resources/{at}"), limit),
            ],
        )?;
        let objects = helm(&[&format!("{name}.tolerations[0].key=own")])?;
        let (object, pointer) = pod.rsplit_once(' ').context("no pointer")?;
        let tolerations = objects[object].pointer(&format!("{pointer}/tolerations"));
        let expected = match name {
            "istiod" => {
                json!([{"key": "cni.istio.io/not-ready", "operator": "Exists"}, {"key": "own"}])
            }
            _ => json!([{"key": "own"}]),
        };
        assert_eq!(tolerations, Some(&expected), "{name}");
    }
    let variable = |container, name, value| {
        (
            format!("{container}/env/{name}"),
            json!({"name": name, "value": value}),
        )
    };
    let (at, to) = variable(PROXY, "ZTUNNEL_RESOURCE_CPU_LIMIT", "1500m");
    check(
        &["ztunnel.limits.cpu=1500m"],
        &[
            (&at, to),
            (
                &format!("{PROXY}/resources/limits"),
                json!({"cpu": "1500m"}),
            ),
        ],
    )?;
    let mut expected = vec![
        variable(ISTIOD, "WAYPOINT_IMAGE_PULL_SECRETS", "one"),
        variable(ISTIOD, "WAYPOINT_IMAGE_PULL_POLICY", "Always"),
        variable(ISTIOD, "CLUSTER_DOMAIN", "corp.example"),
        variable(PROXY, "CLUSTER_DOMAIN", "corp.example"),
    ];
    expected.extend(
        [ISTIOD_POD, AGENT, ZTUNNEL]
            .map(|pod| (format!("{pod}/imagePullSecrets"), json!([{"name": "one"}]))),
    );
    expected.extend(
        [ISTIOD, AGENT_CONTAINER, PROXY]
            .map(|at| (format!("{at}/imagePullPolicy"), json!("Always"))),
    );
    let expected: Vec<_> = expected
        .iter()
        .map(|(at, to)| (at.as_str(), to.clone()))
        .collect();
    check(
        &["image.pullSecrets[0]=one,image.pullPolicy=Always,clusterDomain=corp.example"],
        &expected,
    )?;
    check(
        &[
            "global.imagePullSecrets[0]=one,global.imagePullPolicy=Always,global.proxy.clusterDomain=corp.example",
        ],
        &expected,
    )
}

#[test]
fn the_agent_can_use_other_ports_or_leave_the_nodes_network() -> Result<()> {
    let objects = helm(&["cni.hostNetwork=false,cni.healthPort=18000,cni.metricsPort=18001"])?;
    let pod = &objects["DaemonSet istio-system/istio-cni-node"]["spec"]["template"];
    assert_eq!(pod["spec"]["hostNetwork"], false);
    let text = pod.to_string();
    for absent in [":8000", "15014", "127.0.0.1"] {
        ensure!(!text.contains(absent), "{absent}: {text}");
    }
    for flag in [
        "--health=[::]:18000",
        "--monitoring=[::]:18001",
        "HOST_NETNS",
    ] {
        ensure!(text.contains(flag), "{flag}: {text}");
    }
    Ok(())
}

#[test]
fn each_component_accepts_extra_environment_variables() -> Result<()> {
    for (part, container) in [
        ("istiod", ISTIOD),
        ("cni", AGENT_CONTAINER),
        ("ztunnel", PROXY),
    ] {
        let variable = |name, value| {
            (
                format!("{container}/env/{name}"),
                json!({"name": name, "value": value}),
            )
        };
        let [(a, no), (b, number)] = [variable("A", "false"), variable("B", "2000000")];
        check(
            &[&format!("{part}.env.A=false,{part}.env.B=2000000")],
            &[(&a, no), (&b, number)],
        )?;
    }
    Ok(())
}

#[test]
fn a_global_value_that_has_no_effect_gets_a_warning() -> Result<()> {
    let home = tempfile::tempdir()?;
    let values = "--set=global.hub=r.example,global.proxy.image=envoy,global.proxy.clusterDomain=a,global.platform=gkr,\
                  global.istioNamespace=istio-system,global.multiCluster.clusterName=east";
    let text = Helm.run(
        home.path(),
        &[
            "template",
            "culvert",
            CHART,
            "--namespace=istio-system",
            values,
        ],
    )?;
    let warnings = text
        .lines()
        .filter_map(|line| line.strip_prefix("# WARNING: ")?.split(' ').next());
    assert_eq!(
        warnings.collect::<Vec<_>>(),
        ["global.hub", "global.platform", "global.proxy.image"]
    );
    ensure!(text.contains("--cluster-id=east"));
    Ok(())
}

#[test]
fn kustomize_and_helm_render_the_same_side_by_side_install() -> Result<()> {
    let all_nodes = Path::new(DEPLOY).join("side-by-side-all-nodes");
    for (dir, values) in [
        (all_nodes, "revision=culvert,allNodes=true"),
        (Path::new(DEPLOY).join("side-by-side"), "revision=culvert"),
    ] {
        let changed = changes(&helm(&[values])?, &kustomized(&dir)?);
        assert_eq!(changed, BTreeMap::new(), "{values}");
    }
    Ok(())
}

#[test]
fn a_side_by_side_install_shares_no_name_and_no_pod_with_istio() -> Result<()> {
    // The plain install has Istio's names and pod labels.
    let plain = helm(&[])?;
    let beside = helm(&["revision=culvert", "meshConfig.trustDomain=a"])?;
    for name in beside.keys() {
        let is_distinct = name.ends_with("-culvert")
            || name.contains("/culvert-")
            || name.ends_with(".culvert.io")
            || name.starts_with("ResourceQuota ");
        ensure!(is_distinct, "{name}");
    }
    let pods = |objects: &Objects| -> Vec<Value> {
        objects.values().filter_map(deploy::template_pod).collect()
    };
    let selects = |selector: &Value, pod: &Value| {
        let mut labels = selector.as_object().into_iter().flatten();
        labels.all(|(key, value)| pod["metadata"]["labels"][key] == *value)
    };
    let mut selectors = 0;
    for (name, object) in &beside {
        let pointers = [
            "/spec/selector/matchLabels",
            "/spec/podSelector/matchLabels",
            "/spec/selector",
        ];
        let Some(selector) = pointers.iter().find_map(|pointer| object.pointer(pointer)) else {
            continue;
        };
        selectors += 1;
        let count = |objects| {
            pods(objects)
                .iter()
                .filter(|pod| selects(selector, pod))
                .count()
        };
        assert_eq!((count(&beside), count(&plain)), (1, 0), "{name}");
    }
    assert_eq!(selectors, 6);
    for istio_selector in [
        json!({"istio": "pilot"}),
        json!({"app": "ztunnel"}),
        json!({"k8s-app": "istio-cni-node"}),
    ] {
        ensure!(
            !pods(&beside)
                .iter()
                .any(|pod| selects(&istio_selector, pod)),
            "{istio_selector}"
        );
    }
    // Without `sideBySide`, a revision does not change the object names.
    check(
        &["revision=culvert", "sideBySide=false"],
        &[(&format!("{ISTIOD}/args/3"), json!("--revision=culvert"))],
    )
}

#[test]
fn without_ingress_the_control_plane_has_no_right_to_other_secrets() -> Result<()> {
    for (value, enabled) in [("ingress=true", true), ("ingress=false", false)] {
        let objects = helm(&[value])?;
        let rules = objects["ClusterRole /istiod-clusterrole-istio-system"]["rules"].to_string();
        assert_eq!(rules.contains("secrets"), enabled, "{rules}");
        assert!(rules.contains("tokenreviews"), "{rules}");
        let deployment = objects["Deployment istio-system/istiod"].to_string();
        assert_eq!(deployment.contains("--ingress=false"), !enabled);
    }
    Ok(())
}

#[test]
fn crds_can_be_omitted_and_mesh_config_can_be_set() -> Result<()> {
    let (all, without) = (helm(&[])?, helm(&["crds=false"])?);
    let is_istios = |name: &&String| {
        name.starts_with("CustomResourceDefinition ") && name.ends_with(".istio.io")
    };
    let expected: Vec<&String> = all.keys().filter(|name| !is_istios(name)).collect();
    assert_eq!(without.keys().collect::<Vec<_>>(), expected);
    assert_eq!(all.len() - without.len(), 15);

    let with = helm(&[
        "meshConfig.trustDomainAliases[0]=old.example",
        "meshConfig.extensionProviders[0].name=audit",
        "meshConfig.extensionProviders[0].opentelemetry.port=4317",
    ])?;
    let changed = changes(&all, &with);
    assert_eq!(
        changed.keys().collect::<Vec<_>>(),
        ["ConfigMap istio-system/istio "]
    );
    let mesh = with["ConfigMap istio-system/istio"]["data"]["mesh"].as_str();
    let mesh = documents(mesh.context("no mesh")?)?;
    assert_eq!(
        mesh,
        [json!({
            "trustDomainAliases": ["old.example"],
            "extensionProviders": [{"name": "audit", "opentelemetry": {"port": 4317}}],
        })]
    );
    Ok(())
}

#[test]
fn invalid_values_are_rejected_by_name() -> Result<()> {
    for (value, expected) in [
        ("istoid.replicas=3", "istoid"),
        ("istiod.replica=3", "replica"),
        ("istiod.replicas=0", "/istiod/replicas"),
        ("istiod.replicas=two", "/istiod/replicas"),
        ("istiod.requests.gpu=1", "gpu"),
        ("image.registry=https://r.example", "/image/registry"),
        ("image.tag=a b", "/image/tag"),
        ("trustDomain=a\"b", "/trustDomain"),
        ("revision=Next", "/revision"),
        ("cni.binDir=opt/cni/bin", "/cni/binDir"),
        (
            "ztunnel.gracePeriodSeconds=0",
            "/ztunnel/gracePeriodSeconds",
        ),
        ("cni.healthPort=15014", "must differ"),
        ("cni.env.A-B=1", "A-B"),
        ("crds=no way", "/crds"),
        ("platform=gkr", "/platform"),
        ("sideBySide=maybe", "/sideBySide"),
        ("image.pullPolicy=always", "/image/pullPolicy"),
        ("cni.tolerations[0].keys=a", "keys"),
        ("seLinuxOptions.kind=spc_t", "kind"),
        ("cni.updateStrategy.rollingUpdate.maxSurge=1", "maxSurge"),
        (
            "ztunnel.updateStrategy.rollingUpdate.maxSurge=half",
            "maxSurge",
        ),
        (
            "ztunnel.updateStrategy.rollingUpdate.maxUnavailable=10%",
            "only one of maxSurge and maxUnavailable",
        ),
        ("ztunnel.updateStrategy.type=Recreate", "/type"),
        (
            "istiod.scrapeFrom[0].namespaceSelector.matchLabel.a=b",
            "matchLabel",
        ),
        ("istiod.taint.name=a\"b", "/istiod/taint/name"),
        (
            "istiod.autoscaleEnabled=true,istiod.autoscaleMin=6",
            "at most istiod.autoscaleMax",
        ),
        (
            "istiod.jwksResolverExtraRootCA=roots.pem",
            "jwksResolverExtraRootCA",
        ),
        (
            "istiod.jwksResolverExtraRootCA=-----BEGIN PRIVATE KEY-----",
            "has a private key",
        ),
        (
            "signer.type=spire,linkerd.enabled=true",
            "needs signer.type=built-in",
        ),
        ("signer.spire.adminSocket=/admin.sock", "adminSocket"),
        (
            "istiod.watchSecrets=true,ingress=false",
            "needs ingress=true",
        ),
    ] {
        let error = helm(&[value]).err().context(value)?.to_string();
        ensure!(error.contains(expected), "{value}: {error}");
    }
    let home = tempfile::tempdir()?;
    let elsewhere = ["template", "culvert", CHART, "--namespace", "mesh"];
    let error = Helm.run(home.path(), &elsewhere).err().context("mesh")?;
    let error = error.to_string();
    ensure!(
        error.contains("--namespace mesh: ") && error.contains("istio-system"),
        "{error}"
    );
    Ok(())
}

#[test]
fn helm_lint_passes() -> Result<()> {
    let home = tempfile::tempdir()?;
    let output = Helm.run(
        home.path(),
        &["lint", "--strict", "--namespace", "istio-system", CHART],
    )?;
    ensure!(output.contains("0 chart(s) failed"), "{output}");
    ensure!(!output.contains("[WARNING]"), "{output}");
    Ok(())
}

/// Returns the installation guide's YAML block that starts with the line `first`.
fn block(first: &str) -> Result<String> {
    let text = std::fs::read_to_string(format!("{DEPLOY}/../docs/install-options.md"))?;
    let split = text.split_once(&format!("```yaml\n{first}\n"));
    let (_, rest) = split.with_context(|| format!("install-options.md: no block `{first}`"))?;
    Ok(rest.split("```").next().unwrap_or_default().to_owned())
}

/// Renders the installation guide's overlay that starts with the line `first`.
fn documented_overlay(first: &str) -> Result<Objects> {
    overlay(&block(first)?)
}

/// Renders a kustomization in which `../culvert/deploy` is this checkout's.
fn overlay(overlay: &str) -> Result<Objects> {
    let dir = tempfile::tempdir()?;
    // Kustomize accepts only relative paths.
    let deploy = std::fs::canonicalize(DEPLOY)?;
    let overlay_dir = std::fs::canonicalize(dir.path())?;
    let mut relative: PathBuf = overlay_dir.components().skip(1).map(|_| "..").collect();
    relative.extend(deploy.components().skip(1));
    ensure!(overlay.contains("../culvert/deploy"), "{overlay}");
    let overlay = overlay.replace("../culvert/deploy", &relative.display().to_string());
    std::fs::write(dir.path().join("kustomization.yaml"), &overlay)?;
    kustomized(dir.path())
}

#[test]
fn multi_cluster_support_adds_the_same_rights_and_settings_with_helm_and_kustomize() -> Result<()> {
    let chart = helm(&[
        "multiCluster.enabled=true,global.multiCluster.clusterName=east,global.network=network-1",
    ])?;
    let with_helm = changes(&helm(&[])?, &chart);
    let overlay = documented_overlay("# east/kustomization.yaml")?;
    let with_kustomize = changes(&kustomized(Path::new(DEPLOY))?, &overlay);
    let is_access = |at: &&String| {
        ["Role", "ClusterRole", "ServiceAccount"]
            .iter()
            .any(|kind| at.starts_with(kind))
    };
    let added: Vec<_> = with_helm.keys().filter(is_access).collect();
    assert_eq!(added.len(), 7, "{added:?}");
    assert_eq!(
        with_kustomize.keys().filter(is_access).collect::<Vec<_>>(),
        added
    );
    for at in added {
        assert_eq!(with_helm[at], with_kustomize[at], "{at}");
    }
    let variable = |objects: &Objects, workload: &str, name: &str| {
        let variables =
            objects[workload]["spec"]["template"]["spec"]["containers"][0]["env"].as_array()?;
        let variable = variables.iter().find(|variable| variable["name"] == name)?;
        let reference = &variable["valueFrom"]["configMapKeyRef"];
        let Some(config_map) = reference["name"].as_str() else {
            return Some(variable["value"].clone());
        };
        assert_eq!(variable["value"], Value::Null, "{name} has two values");
        let data = &objects.get(&format!("ConfigMap istio-system/{config_map}"))?["data"];
        Some(data[reference["key"].as_str()?].clone())
    };
    let (istiod, ztunnel) = (
        "Deployment istio-system/istiod",
        "DaemonSet istio-system/ztunnel",
    );
    for (workload, name, value) in [
        (istiod, "AMBIENT_ENABLE_MULTI_NETWORK", "true"),
        (istiod, "NETWORK", "network-1"),
        (ztunnel, "NETWORK", "network-1"),
        (ztunnel, "ISTIO_META_CLUSTER_ID", "east"),
    ] {
        for objects in [&chart, &overlay] {
            assert_eq!(
                variable(objects, workload, name),
                Some(json!(value)),
                "{workload} {name}"
            );
        }
    }
    assert_eq!(
        variable(&overlay, istiod, "CLUSTER_ID"),
        Some(json!("east"))
    );
    ensure!(chart[istiod].to_string().contains("--cluster-id=east"));
    // Without the label on the namespace, this would cut off an existing install's ztunnels.
    check(&["global.network=network-1"], &[])
}

#[test]
fn linkerd_support_adds_the_same_objects_with_helm_and_kustomize_and_nothing_when_off() -> Result<()>
{
    let (off, chart) = (helm(&[])?, helm(&["linkerd.enabled=true"])?);
    let overlay = documented_overlay("# linkerd/kustomization.yaml")?;
    assert_eq!(
        changes(&off, &chart),
        changes(&kustomized(Path::new(DEPLOY))?, &overlay)
    );
    let text = serde_json::to_string(&off)?.to_lowercase();
    assert!(!text.contains("linkerd") && !text.contains("l5d"));
    check(&["linkerd.injectEnrols=true,linkerd.namespace=l5d"], &[])?;

    // Each of Linkerd's names leads to a headless Service with only the port that sidecars dial.
    let takeover = std::fs::read_to_string(format!("{DEPLOY}/linkerd/takeover.yaml"))?;
    let takeover = by_name(documents(&takeover)?)?;
    for (name, port) in [
        ("identity-headless", 8080),
        ("dst-headless", 8086),
        ("policy", 8090),
    ] {
        let target =
            takeover[&format!("Service linkerd/linkerd-{name}")]["spec"]["externalName"].as_str();
        let target = target.and_then(|host| host.strip_suffix(".istio-system.svc.cluster.local"));
        let spec = &chart[&format!(
            "Service istio-system/{}",
            target.context("a Service's name")?
        )]["spec"];
        assert_eq!(
            (
                &spec["clusterIP"],
                &spec["ports"][0]["port"],
                &spec["ports"][1]
            ),
            (&json!("None"), &json!(port), &Value::Null)
        );
    }
    Ok(())
}

#[test]
fn linkerds_values_reach_both_programs_and_follow_a_side_by_side_install() -> Result<()> {
    let chart = helm(&[
        "revision=culvert,linkerd.enabled=true,linkerd.injectEnrols=true,linkerd.namespace=l5d,linkerd.trustDomain=example.org",
        "linkerd.defaultInboundPolicy=deny,linkerd.clusterNetworks=10.0.0.0/8,linkerd.opaquePorts=25",
    ])?;
    let (istiod, agent) = (
        "Deployment istio-system/istiod-culvert",
        "DaemonSet istio-system/istio-cni-node-culvert",
    );
    for (workload, name, value) in [
        (agent, "ENABLED", "true"),
        (agent, "INJECT_ENROLS", "true"),
        (istiod, "INJECT_ENROLS", "true"),
        (istiod, "NAMESPACE", "l5d"),
        (istiod, "TRUST_DOMAIN", "example.org"),
        (istiod, "DEFAULT_INBOUND_POLICY", "deny"),
        (istiod, "CLUSTER_NETWORKS", "10.0.0.0/8"),
        (istiod, "OPAQUE_PORTS", "25"),
    ] {
        let variables =
            chart[workload]["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
        let expected = json!({"name": format!("LINKERD_{name}"), "value": value});
        assert!(
            variables.is_some_and(|all| all.contains(&expected)),
            "{workload}: {expected}"
        );
    }
    assert_eq!(
        chart["RoleBinding l5d/istiod-linkerd"]["subjects"][0]["name"],
        "istiod-culvert"
    );
    assert_eq!(
        chart["Service istio-system/istiod-l5d-policy"]["spec"]["selector"],
        chart[istiod]["spec"]["selector"]["matchLabels"]
    );
    Ok(())
}

#[test]
fn the_installation_guides_overlay_works_as_documented() -> Result<()> {
    let after = documented_overlay("# mesh/kustomization.yaml")?;
    let changed = changes(&kustomized(Path::new(DEPLOY))?, &after);
    let mut crds = 0;
    for (at, to) in &changed {
        if at.starts_with("CustomResourceDefinition ") {
            crds += 1;
            assert_eq!(*to, Value::Null, "{at}");
        } else {
            let to = to.as_str().context("an image")?;
            ensure!(to.starts_with("REGISTRY/culvert/"), "{at}: {to}");
        }
    }
    assert_eq!(crds, 15);
    assert_eq!(changed.len(), 15 + 4, "{changed:?}");
    Ok(())
}
