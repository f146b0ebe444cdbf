// SPDX-License-Identifier: Apache-2.0
//! `ambient cluster link`, `unlink`, `list` and `check`, with two API servers and their control planes.

use anyhow::ensure;
use e2e::handle::{CommandOutput, HANG_TIMEOUT, eventually};
use e2e::topology::Cluster;
use serde_json::{Value, json};

use super::fixture::{
    OnDrop, ambient, east_west_pod, gateway, lab, link, lock_exclusive, unlink, wait_for_vault,
};

const SECRET: &str = "istio-remote-secret-kubernetes-2";
const LINK: &str = "link --remote-context cluster-2";

/// Runs `ambient cluster`, requires the exit status, and returns stdout and stderr.
fn cluster(arguments: &str, status: i32) -> anyhow::Result<(String, String)> {
    let output = ambient(
        &["cluster"]
            .into_iter()
            .chain(arguments.split(' '))
            .collect::<Vec<_>>(),
    );
    ensure!(
        output.status.code() == Some(status),
        "{arguments}: {output:?}"
    );
    Ok((
        String::from_utf8(output.stdout)?,
        String::from_utf8(output.stderr)?,
    ))
}

fn cluster_json(arguments: &str) -> Value {
    serde_json::from_str(&cluster(&format!("{arguments} --output json"), 0).unwrap().0).unwrap()
}

/// Waits until the check of both clusters has this exit status and this text.
#[track_caller]
fn wait_for_check(status: i32, text: &str) -> String {
    let check = || {
        let (output, _) = cluster("check --remote-context cluster-2", status)?;
        ensure!(output.contains(text), "{output}");
        Ok(output)
    };
    eventually(text, HANG_TIMEOUT, check).unwrap()
}

fn kubectl(arguments: &str) -> CommandOutput {
    lab()
        .run(
            &["kubectl"]
                .into_iter()
                .chain(arguments.split(' '))
                .collect::<Vec<_>>(),
        )
        .unwrap()
}

fn kubectl_ok(arguments: &str) -> String {
    let output = kubectl(arguments);
    assert_eq!(output.code, Some(0), "{arguments}: {output:?}");
    output.stdout
}

/// The kubeconfig in the first cluster's remote Secret.
fn linked_kubeconfig() -> Value {
    let template = "--output=go-template={{range.data}}{{.|base64decode}}{{end}}";
    serde_json::from_str(&kubectl_ok(&format!(
        "get secret {SECRET} -n istio-system {template}"
    )))
    .unwrap()
}

/// Replaces the user in the remote Secret.
fn link_as(user: &Value) {
    let mut kubeconfig = linked_kubeconfig();
    kubeconfig["users"][0]["user"] = user.clone();
    let patch = json!({"stringData": {Cluster::Second.id(): kubeconfig.to_string()}}).to_string();
    let command = [
        "kubectl",
        "patch",
        "secret",
        SECRET,
        "-n",
        "istio-system",
        "--patch",
        &patch,
    ];
    lab().run_ok(&command).unwrap();
}

/// Runs kubectl with nothing but this kubeconfig.
fn kubectl_with(kubeconfig: &Value, arguments: &str) -> CommandOutput {
    let path = lab().state().root().join("reader.json");
    std::fs::write(&path, kubeconfig.to_string()).unwrap();
    kubectl(&format!("{arguments} --kubeconfig {}", path.display()))
}

#[test]
fn a_link_has_its_own_token_which_only_reads_and_can_be_rotated() {
    let _lock = lock_exclusive();
    let _linked = OnDrop(link);
    let first = cluster_json(LINK);
    let kubeconfig = linked_kubeconfig();
    assert_eq!(cluster_json(LINK), first);
    assert_eq!(linked_kubeconfig(), kubeconfig);
    let user = kubeconfig["users"][0]["user"].as_object().unwrap();
    assert_eq!(Vec::from_iter(user.keys()), ["token"]);

    let pods = kubectl_with(&kubeconfig, "get pods -n shop");
    assert!(pods.stdout.contains("vault"), "{pods:?}");
    for request in [
        "get secrets -n istio-system",
        "get configmaps -n istio-system",
        "create namespace by-reader",
        "delete service vault -n shop --dry-run=server",
        "create token culvert-reader -n istio-system",
    ] {
        let output = kubectl_with(&kubeconfig, request);
        let denial =
            r#"forbidden: User "system:serviceaccount:istio-system:culvert-reader" cannot"#;
        assert!(output.stderr.contains(denial), "{request}: {output:?}");
    }

    let rotated = cluster_json(&format!("{LINK} --rotate"));
    assert_eq!(rotated["revoked"], json!([first["token"]]));
    // The API server caches a valid token for some seconds.
    eventually("the old token is rejected", HANG_TIMEOUT, || {
        let output = kubectl_with(&kubeconfig, "get --raw /api/v1/pods");
        ensure!(
            output.stderr.contains("You must be logged in"),
            "{output:?}"
        );
        Ok(())
    })
    .unwrap();
    let healthy = wait_for_check(0, "ok    Kubernetes trusts the root of Kubernetes-2");
    assert!(!healthy.contains("warn"), "{healthy}");
    let (alone, _) = cluster("check", 0).unwrap();
    assert!(alone.contains("ok    both trust the root"), "{alone}");

    link_as(&kubeconfig["users"][0]["user"]);
    wait_for_check(1, "rejects the credentials");
    let other = kubectl_ok("--context cluster-2 create token vault -n shop");
    link_as(&json!({"token": other.trim()}));
    wait_for_check(1, "the credentials lack a right");
    link_as(&json!({"tokenFile": "token"}));
    wait_for_check(1, &format!("Secret istio-system/{SECRET} is refused"));
    let (list, _) = cluster("list", 0).unwrap();
    assert!(list.contains("tokenFile"), "{list}");

    assert_eq!(cluster_json(LINK)["token"], rotated["token"]);
    wait_for_check(0, "synced with");
    let remote = &cluster_json("list")[1];
    assert_eq!(
        [&remote["id"], &remote["syncStatus"]],
        ["Kubernetes-2", "synced"]
    );
    assert_eq!(remote["gateways"][0]["address"], gateway().to_string());
}

#[test]
fn a_printed_secret_works_and_keeps_its_server() {
    let _lock = lock_exclusive();
    let _linked = OnDrop(link);
    let server = linked_kubeconfig()["clusters"][0]["cluster"]["server"].take();
    let print = format!("{LINK} --print");
    let (loopback, warning) = cluster(&format!("{print} --server https://127.0.0.1:1"), 0).unwrap();
    assert!(warning.contains("a pod reaches only itself"), "{warning}");
    assert_eq!(cluster(&print, 0).unwrap().0, loopback);
    let (secret, _) =
        cluster(&format!("{print} --server {}", server.as_str().unwrap()), 0).unwrap();
    unlink();
    lab().apply(&secret).unwrap();
    wait_for_vault();
}

#[test]
fn wrong_names_a_missing_link_and_a_stopped_gateway_are_reported() {
    let _lock = lock_exclusive();
    for (arguments, reason) in [
        (
            "link --remote-context cluster-1 --name other",
            "are the same cluster",
        ),
        (
            "link --remote-context cluster-2 --name other",
            "already linked as Kubernetes-2",
        ),
        (
            "unlink Kubernetes-2 --remote-context cluster-1",
            "nothing was deleted",
        ),
        ("unlink other", "there is no Secret"),
    ] {
        let (_, error) = cluster(arguments, 2).unwrap();
        assert!(error.contains(reason), "{arguments}: {error}");
    }
    {
        let _linked = OnDrop(link);
        let unlinked = cluster_json("unlink Kubernetes-2 --remote-context cluster-2");
        assert_eq!(unlinked["revoked"].as_array().unwrap().len(), 1);
        wait_for_check(0, "warn  linked in one direction only");
        let (_, error) = cluster(&format!("{LINK} --name Kubernetes"), 2).unwrap();
        assert!(
            error.contains("the local cluster has this name too"),
            "{error}"
        );
        cluster(&format!("{LINK} --name other"), 0).unwrap();
        let _unlinked = OnDrop(|| drop(cluster("unlink other", 0).unwrap()));
        wait_for_check(1, "other has the CLUSTER_ID Kubernetes-2");
    }
    let pod = east_west_pod(Cluster::Second);
    lab().keep_down(&pod).unwrap();
    let _restored = OnDrop(|| {
        lab().allow_start(&pod).unwrap();
        wait_for_vault();
    });
    wait_for_check(
        1,
        &format!("FAIL  gateway {}:15008 is not reachable", gateway()),
    );
}

#[test]
fn a_reader_without_the_right_to_entries_still_shares_services_and_a_global_entry_says_so() {
    const ENTRY: &str = "{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: old, namespace: shop, labels: {istio.io/global: 'true'}},
      spec: {hosts: [old.global], resolution: STATIC, ports: [{name: http, number: 80, protocol: HTTP}], workloadSelector: {labels: {app: web}}}}";
    let _lock = lock_exclusive();
    let _linked = OnDrop(link);
    cluster_json(LINK);
    let role = "clusterrole/culvert-reader --context cluster-2";
    let mut rules = serde_json::from_str::<Value>(&kubectl_ok(&format!(
        "get {role} --output json"
    )))
    .unwrap()["rules"]
        .take();
    for rule in rules.as_array_mut().unwrap() {
        rule["resources"]
            .as_array_mut()
            .unwrap()
            .retain(|resource| resource != "serviceentries");
    }
    kubectl_ok(&format!(
        "patch {role} --type merge --patch {}",
        json!({"rules": rules})
    ));

    // An open watch outlasts the right to it.
    lab().kill(Cluster::First.daemon()).unwrap();
    lab().apply(ENTRY).unwrap();
    let _removed = OnDrop(|| lab().delete("serviceentry", "shop/old").unwrap());

    eventually("the entry has a finding", HANG_TIMEOUT, || {
        let request = ["get", "127.0.0.1:8080", "/debug/problems"];
        let page = lab()
            .traffic(Cluster::First.daemon(), &request)?
            .response
            .unwrap_or_default();
        ensure!(page.contains("ServiceEntries of cluster"), "{page}");
        Ok(())
    })
    .unwrap();
    wait_for_check(0, "");
    wait_for_vault();
}
