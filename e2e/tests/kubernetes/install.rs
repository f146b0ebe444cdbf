// SPDX-License-Identifier: Apache-2.0
//! `ambient install`, `upgrade` and `uninstall` against a real API server. `.ci/full kubelet` covers the steps that need nodes.

use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::clients::Client::{Helm, Kubectl};
use e2e::host::environment::Environment;
use e2e::kubernetes::Cluster;
use serde_json::{Value, json};

use super::ambient_cli::ambient;
use super::fixture::{namespace, policy};

const NO_NODES: &str = "--skip-preflight --no-wait --set image.registry=r.example";
const GRANTS: &str = "referencegrants.gateway.networking.k8s.io";
const POLICIES: &str = "authorizationpolicies.security.istio.io";

fn captured_pod() -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "shop", "name": "web", "annotations": {"ambient.istio.io/redirection": "enabled"}},
        "spec": {"containers": [{"name": "app", "image": "culvert/app"}]},
        "status": {"phase": "Running", "podIP": "10.0.0.5"},
    })
}

struct Terminal<'c>(&'c Cluster);

impl Terminal<'_> {
    /// Requires the exit status, and returns both output streams.
    fn run(&self, mut command: Command, line: &str, status: i32) -> Result<String> {
        command
            .args(line.split_whitespace())
            .env("HOME", self.0.dir())
            .env("KUBECONFIG", self.0.kubeconfig())
            .env("KUBECTL", Kubectl.path()?);
        let output = tokio::task::block_in_place(|| command.output())?;
        let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        ensure!(
            output.status.code() == Some(status),
            "{line}: {}: {text}",
            output.status
        );
        Ok(text)
    }

    fn ambient(&self, line: &str, status: i32, expected: &str) -> Result<()> {
        let text = self.run(Command::new(ambient()?), line, status)?;
        ensure!(text.contains(expected), "{line}: {text}");
        Ok(())
    }

    /// Installs or upgrades, with the smallest of the Gateway API's CRDs.
    fn apply(&self, line: &str, status: i32, expected: &str) -> Result<()> {
        let crd = Kubectl
            .path()?
            .with_file_name("gateway-api/gateway.networking.k8s.io_referencegrants.yaml");
        self.ambient(
            &format!("{line} {NO_NODES} --gateway-api {}", crd.display()),
            status,
            expected,
        )
    }

    fn kubectl(&self, line: &str) -> Result<String> {
        self.run(
            Command::new(Kubectl.path()?),
            &format!("--namespace istio-system {line}"),
            0,
        )
    }

    fn has(&self, object: &str) -> Result<bool> {
        Ok(!self
            .kubectl(&format!("get {object} --ignore-not-found --output name"))?
            .is_empty())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_changes_only_what_is_ours() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let terminal = Terminal(&cluster);
    terminal.apply("install --dry-run", 0, "r.example/culvert/ztunnel:")?;
    ensure!(!terminal.has("namespace/istio-system")?);

    terminal.apply(
        "install --set istiod.replicas=3,meshConfig.accessLogFile=/dev/stdout",
        0,
        "applying 17 CRDs",
    )?;
    terminal.apply("install", 2, "`ambient upgrade` changes")?;
    for crd in [GRANTS, POLICIES] {
        terminal.kubectl(&format!(r#"patch crd {crd} --type merge --patch {{"spec":{{"names":{{"categories":["theirs"]}}}}}}"#))?;
    }
    terminal.kubectl(
        "annotate crd sidecars.networking.istio.io --overwrite culvert.io/version=99.0.0",
    )?;

    terminal.apply(
        "upgrade --set podMonitor.enabled=true,istiod.replicas=5",
        2,
        "no PodMonitor CRD",
    )?;
    terminal.apply("upgrade --set sideBySide=true", 2, "would rename it")?;
    terminal.apply("upgrade --set meshConfig=null", 0, "applying 14 CRDs")?;
    assert_eq!(
        terminal.kubectl("get deployment/istiod --output jsonpath={.spec.replicas}")?,
        "3"
    );
    assert_eq!(
        terminal.kubectl(&format!(
            "get crd {GRANTS} {POLICIES} --output jsonpath={{.items[*].spec.names.categories[*]}}"
        ))?,
        "theirs theirs"
    );
    ensure!(!terminal.has("configmap/istio")?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uninstall_keeps_what_is_in_use() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.start_controllers()?;
    let terminal = Terminal(&cluster);
    terminal.apply("install --set ipam.enabled=true", 0, "is applied")?;
    let policy = policy("sample", &json!([{}]));
    for object in [&namespace("shop"), &captured_pod(), &policy] {
        cluster.put(object).await?;
    }

    terminal.apply(
        "upgrade --reset-values",
        2,
        "the pod shop/web has an address",
    )?;
    terminal.ambient("uninstall", 2, "the namespace shop has pods in the mesh")?;
    terminal.ambient(
        "uninstall --force --delete-namespace",
        2,
        "address management runs there",
    )?;
    terminal.ambient(
        "uninstall --force --dry-run",
        0,
        "Would delete DaemonSet istio-system/ztunnel",
    )?;
    ensure!(terminal.has("daemonset/ztunnel")?);

    terminal.kubectl("annotate pod web --namespace shop ambient.istio.io/redirection-")?;
    terminal.ambient("uninstall", 0, "Keeping address management")?;
    assert_eq!(
        terminal
            .kubectl("get daemonsets,deployments --output jsonpath={.items[*].metadata.name}")?,
        "ipam-agent ipam-operator"
    );
    cluster.get(&policy).await.context("the policy is gone")?;

    terminal.ambient(
        "uninstall --delete-ipam --delete-crds",
        0,
        "Keeping the namespace",
    )?;
    ensure!(!terminal.has("crds,daemonsets,secrets,validatingadmissionpolicies")?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upgrade_that_disrupts_running_pods_needs_force() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let terminal = Terminal(&cluster);
    terminal.apply("install --set crds=false", 0, "is applied")?;
    terminal.apply(
        "upgrade --dry-run --set meshConfig.rootNamespace=a",
        0,
        "culvert.io/startup-settings",
    )?;

    let node = |name| {
        json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {"kubernetes.io/os": "linux", "pool": name}},
            "spec": {"taints": [{"key": "reserved", "effect": "NoSchedule"}]},
            "status": {"allocatable": {"cpu": "1900m", "memory": "4Gi"}},
        })
    };
    let mut pod = captured_pod();
    pod["spec"]["nodeName"] = "a".into();
    let grant = json!({
        "apiVersion": "gateway.networking.k8s.io/v1beta1", "kind": "ReferenceGrant",
        "metadata": {"namespace": "legacy", "name": "web"},
        "spec": {
            "from": [{"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "namespace": "shop"}],
            "to": [{"group": "", "kind": "Service"}],
        },
    });
    for object in [
        node("a"),
        node("b"),
        namespace("shop"),
        namespace("legacy"),
        pod,
        grant,
    ] {
        cluster.put(&object).await?;
    }

    for (change, status, expected) in [
        ("meshConfig.discoverySelectors=all", 2, "meshConfig"),
        (
            "meshConfig.acessLogFile=a --dry-run",
            0,
            "warning: meshConfig.acessLogFile",
        ),
        (
            "meshConfig.discoverySelectors[0].matchLabels.a=b",
            2,
            "legacy, which has the ReferenceGrant legacy/web\n  meshConfig.discoverySelectors exclude the namespace shop, whose pods",
        ),
        (
            "clusterId=west",
            2,
            r#"clusterId from "Kubernetes" to "west""#,
        ),
        (
            "cni.requests.cpu=100",
            2,
            "istio-cni-node requests cpu 100, but the node a has 1900m",
        ),
        (
            "cni.env.EXCLUDE_NAMESPACES=shop",
            2,
            "policies of the pod shop/web",
        ),
        (
            "ztunnel.nodeSelector.pool=b",
            2,
            "ztunnel would leave the node a, where the pod shop/web",
        ),
        (
            "cni.tolerations[0].key=other --dry-run",
            2,
            "istio-cni-node would leave the node a",
        ),
        (
            "ztunnel.nodeSelector.pool=a",
            0,
            "excludes 1 of 2 nodes, such as b",
        ),
        ("ztunnel.nodeSelector.pool=b --force", 0, "is applied"),
    ] {
        terminal.apply(&format!("upgrade --set {change}"), status, expected)?;
    }
    lists_what_a_guard_would_close(&terminal).await
}

async fn lists_what_a_guard_would_close(terminal: &Terminal<'_>) -> Result<()> {
    let ingress = json!({
        "apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
        "metadata": {"namespace": "shop", "name": "admin", "annotations": {"nginx.ingress.kubernetes.io/auth-type": "basic"}},
        "spec": {"ingressClassName": "istio", "rules": [{"host": "admin.example"}], "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}}},
    });
    terminal.0.put(&ingress).await?;
    let record = || terminal.kubectl("get secret culvert-install --output yaml");
    let before = record()?;

    let upgrade = "upgrade --set ztunnel.nodeSelector.pool=a";
    terminal.apply(
        upgrade,
        2,
        "Ingress shop/admin would close traffic at admin.example",
    )?;
    ensure!(record()? == before);

    terminal.kubectl("annotate ingress admin --namespace shop culvert.io/ignore-guard=true")?;
    terminal.apply(upgrade, 0, "is applied")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crd_that_the_server_refuses_is_found_before_any_change() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let terminal = Terminal(&cluster);
    let schema = json!({"type": "object", "x-kubernetes-validations": [{"rule": "isNewer(self)"}]});
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": GRANTS, "annotations": {"api-approved.kubernetes.io": "unapproved"}},
        "spec": {
            "group": "gateway.networking.k8s.io", "scope": "Namespaced",
            "names": {"kind": "ReferenceGrant", "plural": "referencegrants"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema": schema}}],
        },
    });
    let file = cluster.dir().join("newer-crd.json");
    std::fs::write(&file, crd.to_string())?;

    for mode in ["--dry-run", ""] {
        let line = format!(
            "install {mode} {NO_NODES} --set crds=false --gateway-api {}",
            file.display()
        );
        terminal.ambient(&line, 2, "undeclared reference to 'isNewer'")?;
    }
    ensure!(!terminal.has("namespace/istio-system")?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "`.ci/full versions` runs it with each API server and each release of the CRDs"]
async fn the_chart_installs_with_a_whole_gateway_api() -> Result<()> {
    let crds = Environment::from_process()
        .gateway_api()
        .context("E2E_GATEWAY_API")?;
    let cluster = Cluster::start().await?;
    let terminal = Terminal(&cluster);

    let line = format!("install {NO_NODES} --gateway-api {}", crds.display());
    terminal.ambient(&line, 0, "is applied")?;
    ensure!(terminal.has("crd/httproutes.gateway.networking.k8s.io")?);
    ensure!(terminal.has("daemonset/ztunnel")?);
    Ok(())
}

fn node(name: &str, system: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {"kubernetes.io/os": system}}})
}

/// Acts as the scheduler or a kubelet: waits for the pod with this label, and sets its status.
fn set_pod_status(terminal: &Terminal<'_>, selector: &str, status: &Value) -> Result<()> {
    let pod = eventually(selector, HANG_TIMEOUT, || {
        let name = terminal.kubectl(&format!("get pods --selector {selector} --output name"))?;
        ensure!(!name.is_empty(), "there is no pod");
        Ok(name)
    })?;
    let patch = json!({"status": status});
    terminal
        .kubectl(&format!(
            "patch {pod} --subresource status --type merge --patch {patch}"
        ))
        .map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_cannot_run_the_preflight_are_reported_and_block_nothing() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.start_controllers()?;
    for node in [node("full", "linux"), node("other", "windows")] {
        cluster.put(&node).await?;
    }
    let terminal = Terminal(&cluster);

    let no_room = json!({"conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}]});
    std::thread::scope(|scope| {
        let scheduler =
            scope.spawn(|| set_pod_status(&terminal, "app=culvert-preflight", &no_room));
        terminal.ambient(
            "install --no-wait --gateway-api none --set image.registry=r.example,crds=false",
            0,
            "full or run no node agent: full, other",
        )?;
        scheduler.join().unwrap()
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_is_down_is_named_before_any_pod_is_awaited() -> Result<()> {
    let cluster = Cluster::start().await?;
    let terminal = Terminal(&cluster);
    for (name, system, ready) in [
        ("down", "linux", "Unknown"),
        ("without-network", "linux", "False"),
        ("other", "windows", "Unknown"),
    ] {
        cluster.put(&node(name, system)).await?;
        let patch = json!({"status": {"conditions": [{"type": "Ready", "status": ready}]}});
        terminal.kubectl(&format!(
            "patch node/{name} --subresource status --type merge --patch {patch}"
        ))?;
    }

    terminal.ambient(
        "install --gateway-api none --set image.registry=r.example,crds=false",
        1,
        "these nodes are down: down; start or delete them",
    )?;
    ensure!(!terminal.has("daemonsets")?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_connectivity_test_leaves_out_a_full_node() -> Result<()> {
    let cluster = Cluster::start().await?;
    let terminal = Terminal(&cluster);
    terminal.apply("install --set crds=false", 0, "is applied")?;
    cluster.put(&node("full", "linux")).await?;
    let patch = json!({"status": {"allocatable": {"pods": "4"}}});
    terminal.kubectl(&format!(
        "patch node/full --subresource status --type merge --patch {patch}"
    ))?;
    let agent = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "istio-system", "name": "agent", "labels": {"k8s-app": "istio-cni-node"}},
        "spec": {"nodeName": "full", "serviceAccountName": "istio-cni", "containers": [{"name": "install-cni", "image": "agent"}]},
    });
    cluster.put(&agent).await?;

    terminal.ambient("connectivity test", 0, "full is not tested: it has no room")?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_uninstall_fails_until_a_node_without_an_agent_is_cleaned() -> Result<()> {
    let mut cluster = Cluster::start().await?;
    cluster.start_controllers()?;
    let terminal = Terminal(&cluster);
    terminal.apply("install --set crds=false", 0, "is applied")?;
    for node in [node("broken", "linux"), node("other", "windows")] {
        cluster.put(&node).await?;
    }
    let uninstall = |status: Value, code, expected| {
        std::thread::scope(|scope| {
            let kubelet = scope.spawn(|| set_pod_status(&terminal, "app=culvert-cleanup", &status));
            terminal.ambient("uninstall", code, expected)?;
            kubelet.join().unwrap()
        })
    };

    let container = json!({
        "name": "install-cni", "image": "", "imageID": "", "ready": false, "restartCount": 0,
        "state": {"waiting": {"reason": "ImagePullBackOff"}},
    });
    uninstall(
        json!({"containerStatuses": [container]}),
        1,
        "broken is not cleaned: ImagePullBackOff",
    )?;
    ensure!(terminal.has("secret/culvert-install")? && !terminal.has("daemonsets")?);

    uninstall(json!({"phase": "Succeeded"}), 0, "The mesh is uninstalled")?;
    ensure!(!terminal.has("secrets,pods")?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_helm_release_is_left_alone() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let terminal = Terminal(&cluster);
    let mut helm = Helm.command(cluster.dir())?;
    helm.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy"));
    terminal.run(
        helm,
        "install culvert ./chart --namespace istio-system --create-namespace --set crds=false",
        0,
    )?;

    terminal.apply("install", 2, "the Helm release culvert")?;
    terminal.apply("upgrade", 2, "the Helm release culvert")?;
    terminal.ambient(
        "uninstall --force --delete-namespace",
        2,
        "the Helm release culvert",
    )
}
