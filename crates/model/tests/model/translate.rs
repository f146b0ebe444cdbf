// SPDX-License-Identifier: Apache-2.0
//! Golden tests: translates each cluster in `translate/*.yaml` and compares the result with the `*.golden` file beside
//! it. A line `# cluster: NAME` starts the objects of a remote cluster. A first line `# linkerd: on` enables Linkerd
//! support, and `# cidr groups: on` CIDR groups.
//!
//! After an intended change, `BLESS=1 cargo test -p model translate::` regenerates the golden files. Review
//! the diff before you commit it.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use cluster::Directory;
use model::consent::Consent;
use model::index::remote::Reducer;
use model::index::{Index, Startup};
use model::input::gateway_api::report::{GatewayReport, ListenerReport};
use model::installation::Installation;
use model::output::xds::{Content, describe};
use model::{Condition, Mesh, NamespacedName, VipRanges};
use serde_json::{Value, json};

fn mesh() -> Mesh {
    Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: Some(VipRanges::default()),
        dry_run_at_ztunnels: true,
    }
}

/// The manifests of all examples, sorted.
pub(crate) fn example_paths() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/translate");
    let entries = fs::read_dir(directory).expect("the directory");
    let mut paths: Vec<_> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "yaml")
    });
    paths.sort();
    assert!(!paths.is_empty(), "no manifests found");
    paths
}

/// An empty index with the settings that the comments of an example ask for.
pub(crate) fn example_index(text: &str, auto_allocate: Option<VipRanges>) -> Index {
    example_index_with(text, auto_allocate, |_| {})
}

/// Like [`example_index`], after a change of the operator's consent.
pub(crate) fn example_index_with(
    text: &str,
    auto_allocate: Option<VipRanges>,
    change: impl FnOnce(&mut Consent),
) -> Index {
    let mut startup = Startup {
        installation: Installation {
            linkerd: text.starts_with("# linkerd: on").then(Default::default),
            cidr_groups: text.starts_with("# cidr groups: on"),
            enforces_cilium_policy: text.contains("\n# Cilium's policies: on"),
            ..Installation::new("istio-system".into(), &[])
        },
        config: Default::default(),
        multi_root: false,
    };
    change(&mut startup.installation.consent);

    Index::new(Mesh {
        auto_allocate,
        ..mesh()
    })
    .with_multi_cluster(text.contains("\n# cluster: "))
    .with_startup(startup)
}

/// Fills in a new certificate, its key, and a key that does not belong to it.
pub(crate) fn with_key_pair(manifest: &str) -> String {
    let pair = || rcgen::generate_simple_self_signed(["shop.com".to_owned()]).expect("a key");
    let (own, other) = (pair(), pair());
    [
        ("$CERTIFICATE", own.cert.pem()),
        ("$KEY", own.signing_key.serialize_pem()),
        ("$OTHER_KEY", other.signing_key.serialize_pem()),
        (
            "$AUTHORITY",
            include_str!("../support/authority.pem").to_owned(),
        ),
    ]
    .iter()
    .fold(manifest.to_owned(), |text, (name, pem)| {
        text.replace(name, &json!(pem).to_string())
    })
}

fn print_report(text: &mut String, name: &NamespacedName, report: &GatewayReport) {
    let mut print = |title: String, conditions: &[Condition], listeners: &[ListenerReport]| {
        let of_listeners = listeners.iter().map(|listener| {
            let (name, kinds) = (&listener.name, &listener.supported_kinds);
            let title = format!("listener {name}: {} of {kinds:?}", listener.attached_routes);
            (title, &listener.conditions[..])
        });
        for (title, conditions) in [(title, conditions)].into_iter().chain(of_listeners) {
            let _ = writeln!(text, "{title}");
            for condition in conditions {
                let Condition {
                    kind,
                    verdict,
                    reason,
                    message,
                } = condition;
                let line = format!("  {kind}: {verdict:?}, {reason} {message}");
                let _ = writeln!(text, "{}", line.trim_end());
            }
        }
    };
    let (ports, sets) = (report.ports.keys(), report.attached_listener_sets);
    let title = format!("--- report of Gateway {name}: ports {ports:?}, {sets} sets");
    print(title, &report.conditions, &report.listeners);
    for set in &report.listener_sets {
        let title = format!("--- report of ListenerSet {}", set.name);
        print(title, &set.conditions, &set.listeners);
    }
}

async fn read(text: &str) -> kinds::Batch {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("cluster.yaml"), text).expect("written");
    let mut source = Directory::open(directory.path()).expect("opened");
    source.next().await
}

async fn translated(manifest: &Path) -> String {
    let text = with_key_pair(&fs::read_to_string(manifest).expect("read"));
    let mut clusters = text.split("\n# cluster: ");
    let batch = read(clusters.next().unwrap_or_default()).await;
    let remotes: Vec<_> = clusters.filter_map(|text| text.split_once('\n')).collect();
    let mut index = example_index(&text, mesh().auto_allocate);
    let mut changes = index.apply(batch.events);
    for (cluster, objects) in &remotes {
        let remote = read(objects).await;
        assert_eq!(remote.problems, []);
        let scope = index.interest();
        let mut reducer = Reducer::new(cluster, &mesh(), "istio-system", scope);
        reducer.apply(remote.events.iter());
        while !reducer.take_relists().is_empty() {
            reducer.apply(remote.events.iter());
        }
        changes = changes.merge(index.apply_remote(cluster, reducer.take_update()));
    }
    let mut resources = BTreeMap::new();
    for change in changes.resources {
        let key = change.key;
        let described = match change.content {
            Content::Present(body) => describe::resource(key.kind, &body).expect("decodes"),
            Content::Unknown => serde_json::json!({"unknown": true}),
            Content::Absent => {
                assert!(!remotes.is_empty(), "a removal from an empty index");
                continue;
            }
        };
        let name = match key.waypoint {
            Some(waypoint) => format!("{} for {waypoint}", key.name),
            None => key.name.to_string(),
        };
        resources.insert((key.kind.label(), name), described);
    }
    let mut text = String::new();
    for ((kind, name), value) in resources {
        let _ = writeln!(text, "--- {kind} {name}");
        print(&mut text, &value, 0);
    }
    for object in &changes.conditions {
        for condition in index.conditions(object) {
            let _ = writeln!(
                text,
                "--- condition of {object}\n{}: {:?}, {}\n  {}",
                condition.kind, condition.verdict, condition.reason, condition.message
            );
        }
    }
    for object in &changes.conditions {
        for parent in index.parents(object) {
            let _ = writeln!(text, "--- status of {object}\n{}", json!(parent.reference));
            for condition in &parent.conditions {
                let _ = writeln!(
                    text,
                    "{}: {:?}, {}\n  {}",
                    condition.kind, condition.verdict, condition.reason, condition.message
                );
            }
        }
    }
    for object in &changes.conditions {
        for address in index.allocation(object).into_iter().flatten() {
            let (host, value) = (&address.host, &address.value);
            let _ = writeln!(text, "--- address for {object}\n{host}: {value}");
        }
    }
    for name in &changes.gateways {
        let report = index.gateway_report(name).expect("a report");
        print_report(&mut text, name, &report);
    }
    for secret in index.referenced_secrets() {
        let _ = writeln!(text, "--- referenced Secret {secret}");
    }
    for (object, problem) in index.problems() {
        let _ = writeln!(text, "--- problem of {object}\n{problem}");
    }
    for (cluster, _) in &remotes {
        let _ = writeln!(text, "--- summary of {cluster}");
        print(&mut text, &json!(index.remote_summary(cluster)), 0);
    }
    if !remotes.is_empty() {
        let _ = writeln!(text, "--- summary of this cluster");
        print(&mut text, &json!(index.local_summary()), 0);
        for (object, problems) in index.findings() {
            for problem in problems {
                let _ = writeln!(text, "--- finding of {object}\n{problem}");
            }
        }
    }
    // `ambient migrate linkerd` reads from the findings what needs a waypoint.
    if index.linkerd().is_some() {
        let known: Vec<_> = index.problems().collect();
        for (object, problems) in index.findings() {
            for problem in problems.iter().filter(|found| {
                !known.iter().any(|(key, problem)| {
                    **key == object && problem.to_string() == found.to_string()
                })
            }) {
                let _ = writeln!(text, "--- finding of {object}\n{problem}");
            }
        }
    }
    for problem in batch.problems {
        let _ = writeln!(text, "--- problem of the source\n{problem}");
    }
    text
}

/// Prints a value in a YAML-like form.
fn print(text: &mut String, value: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    match value {
        Value::Object(fields) => {
            for (name, value) in fields {
                if is_short(value) {
                    let _ = writeln!(text, "{indent}{name}: {}", short(value));
                } else {
                    let _ = writeln!(text, "{indent}{name}:");
                    print(text, value, depth + 1);
                }
            }
        }
        Value::Array(items) => {
            for item in items {
                if is_short(item) {
                    let _ = writeln!(text, "{indent}- {}", short(item));
                } else {
                    let _ = writeln!(text, "{indent}-");
                    print(text, item, depth + 1);
                }
            }
        }
        other => {
            let _ = writeln!(text, "{indent}{}", short(other));
        }
    }
}

fn is_short(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.is_empty(),
        Value::Array(items) => items
            .iter()
            .all(|item| !item.is_array() && !item.is_object()),
        _ => true,
    }
}

fn short(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Array(items) => {
            format!(
                "[{}]",
                items.iter().map(short).collect::<Vec<_>>().join(", ")
            )
        }
        other => other.to_string(),
    }
}

#[tokio::test]
async fn each_cluster_matches_its_golden_file() {
    let bless = std::env::vars().any(|(name, _)| name == "BLESS");
    let mut mismatches = Vec::new();
    for manifest in example_paths() {
        let golden = manifest.with_extension("golden");
        let actual = translated(&manifest).await;
        if bless {
            fs::write(&golden, &actual).expect("written");
        }
        let expected = fs::read_to_string(&golden).unwrap_or_default();
        if actual != expected {
            mismatches.push(format!(
                "{}\n{}",
                golden.display(),
                first_difference(&expected, &actual)
            ));
        }
    }
    assert!(mismatches.is_empty(), "{}", mismatches.join("\n"));
}

fn first_difference(expected: &str, actual: &str) -> String {
    let (mut left, mut right) = (expected.lines(), actual.lines());
    let mut number = 0;
    loop {
        number += 1;
        match (left.next(), right.next()) {
            (None, None) => return String::new(),
            (left, right) if left == right => {}
            (left, right) => {
                return format!("  line {number}\n    expected {left:?}\n    but got  {right:?}");
            }
        }
    }
}
