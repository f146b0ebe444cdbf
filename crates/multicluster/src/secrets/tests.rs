// SPDX-License-Identifier: Apache-2.0

use serde_json::{Value, json};

use super::*;

fn kubeconfig(host: &str) -> String {
    let config = json!({
        "current-context": "c", "contexts": [{"name": "c", "context": {"cluster": "k"}}],
        "clusters": [{"name": "k", "cluster": {"server": format!("https://{host}.test")}}],
    });
    config.to_string()
}

fn secret(name: &str, year: u32, data: Value) -> Value {
    let metadata = json!({
        "name": name, "namespace": "mesh", "labels": {"istio/multiCluster": "true"},
        "creationTimestamp": format!("{year}-01-01T00:00:00Z"),
    });
    json!({"metadata": metadata, "stringData": data})
}

fn apply(secrets: &mut RemoteSecrets, secret: &Value) -> Option<&'static str> {
    let object = cluster::read_object(Kind::Secret, &secret.to_string()).unwrap();
    secrets.apply(Event::Applied(object))
}

fn new() -> RemoteSecrets {
    RemoteSecrets::new("mesh".into(), "west".into(), Directories::Refused)
}

/// Each link as `cluster server refusal`.
fn summary(secrets: &RemoteSecrets) -> Vec<String> {
    let line = |link: Link| {
        let server = link.kubeconfig.map_or("-".into(), |config| config.server());
        format!(
            "{} {server} {}",
            link.cluster,
            link.refused.as_deref().unwrap_or("-")
        )
    };
    secrets.links().into_iter().map(line).collect()
}

#[test]
fn a_key_that_turns_invalid_keeps_its_last_valid_kubeconfig() {
    let mut secrets = new();
    let valid = secret("a", 2026, json!({"east": kubeconfig("one")}));
    assert_eq!(apply(&mut secrets, &valid), Some("add"));
    let invalid = secret("a", 2026, json!({"east": "{}", "north": ""}));
    for _ in 0..2 {
        assert_eq!(apply(&mut secrets, &invalid), Some("update"));
        assert_eq!(
            summary(&secrets),
            [
                "east https://one.test Secret mesh/a: data[east]: current-context: is required",
                "north - Secret mesh/a: data[north]: is empty, or is not text in base64",
            ]
        );
    }
    apply(&mut secrets, &secret("a", 2026, json!({})));
    assert_eq!(
        summary(&secrets),
        [" - Secret mesh/a: data: has no kubeconfig"]
    );
}

#[test]
fn only_labelled_secrets_of_the_own_namespace_count() {
    let mut secrets = new();
    let mut object = secret(
        "a",
        2026,
        json!({"east": kubeconfig("one"), "west": "ignored"}),
    );
    apply(&mut secrets, &object);
    assert_eq!(summary(&secrets), ["east https://one.test -"]);
    let mut elsewhere = secret("a", 2026, json!({"north": kubeconfig("two")}));
    elsewhere["metadata"]["namespace"] = "shop".into();
    assert_eq!(apply(&mut secrets, &elsewhere), None);
    object["metadata"]["labels"]["istio/multiCluster"] = "false".into();
    assert_eq!(apply(&mut secrets, &object), Some("delete"));
    assert_eq!(secrets.links(), []);
}

#[test]
fn the_oldest_secret_wins_a_name() {
    let mut secrets = new();
    let newer =
        json!({"East": kubeconfig("new"), "West": kubeconfig("new"), "x/y": kubeconfig("new")});
    apply(&mut secrets, &secret("a", 2026, newer));
    apply(
        &mut secrets,
        &secret("b", 2025, json!({"east": kubeconfig("old")})),
    );
    assert_eq!(
        summary(&secrets),
        [
            "east https://old.test -",
            "East - Secret mesh/a: data[East]: Secret mesh/b already names this cluster",
            "West - Secret mesh/a: data[West]: differs from this cluster's name only in case",
            "x/y - Secret mesh/a: data[x/y]: the cluster's name must be 1 to 253 letters, digits, '-', '_' or '.'",
        ]
    );
    secrets.apply(Event::Deleted(cluster::ObjectKey::namespaced(
        Kind::Secret,
        "mesh",
        "b",
    )));
    assert_eq!(summary(&secrets)[0], "East https://new.test -");
}

#[test]
fn clusters_beyond_the_limit_are_refused() {
    let mut secrets = new();
    let many = (0..MAX_CLUSTERS).map(|number| (format!("c{number}"), kubeconfig("one")));
    apply(&mut secrets, &secret("b", 2025, many.collect()));
    apply(
        &mut secrets,
        &secret("a", 2026, json!({"east": kubeconfig("two")})),
    );
    assert_eq!(
        summary(&secrets)[MAX_CLUSTERS..],
        ["east - Secret mesh/a: data[east]: at most 64 remote clusters are read"]
    );
}
