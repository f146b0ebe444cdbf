// SPDX-License-Identifier: Apache-2.0
//! Reads, applies and deletes sets of objects of any kind, and tells whose they are.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::json::{parse_leniently, text};
use crate::kubernetes::Metadata;

pub(super) const MANAGED_BY: &str = "app.kubernetes.io/managed-by";
pub(super) const OWNER: &str = "ambient";
/// The chart recognizes its own objects by this annotation.
const RELEASE_NAME: &str = "meta.helm.sh/release-name";
/// Not the manager of the other commands, whose next apply would remove these fields.
pub(super) const FIELD_MANAGER: &str = "ambient-install";

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Id {
    api_version: String,
    pub(super) kind: String,
    /// Empty for a cluster-scoped kind.
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Id {
    pub(super) fn new(api_version: &str, kind: &str, namespace: &str, name: &str) -> Self {
        Self {
            api_version: api_version.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(super) fn of(object: &Value) -> Self {
        let metadata: Metadata = parse_leniently(&object["metadata"]);
        Self::new(
            &text(&object["apiVersion"]),
            &text(&object["kind"]),
            &metadata.namespace,
            &metadata.name,
        )
    }

    pub(super) fn manifest(&self) -> Value {
        json!({"apiVersion": self.api_version, "kind": self.kind, "metadata": {"namespace": self.namespace, "name": self.name}})
    }

    pub(super) fn is_workload(&self) -> bool {
        matches!(&*self.kind, "DaemonSet" | "Deployment")
    }
}

/// An object stays the same when the chart moves to another API version.
impl PartialEq for Id {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.namespace == other.namespace && self.name == other.name
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let separator = if self.namespace.is_empty() { "" } else { "/" };
        write!(
            f,
            "{} {}{separator}{}",
            self.kind, self.namespace, self.name
        )
    }
}

/// An object in the cluster.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Live {
    api_version: String,
    kind: String,
    pub(super) metadata: Metadata,
}

impl Live {
    pub(super) fn id(&self) -> Id {
        Id::new(
            &self.api_version,
            &self.kind,
            &self.metadata.namespace,
            &self.metadata.name,
        )
    }

    pub(super) fn is_ours(&self) -> bool {
        self.metadata.label(MANAGED_BY) == Some(OWNER)
    }

    pub(super) fn foreign_owner(&self) -> String {
        match self.metadata.annotation(RELEASE_NAME) {
            Some(release) => {
                format!("it belongs to the Helm release {release}; use helm to change or remove it")
            }
            None => {
                "ambient did not create it; change or remove it with the tool that did".to_owned()
            }
        }
    }
}

pub(super) fn mark_as_ours(object: &mut Value) {
    object["metadata"]["labels"][MANAGED_BY] = OWNER.into();
    object["metadata"]["annotations"][RELEASE_NAME] = chart::RELEASE.into();
}

/// Those of the objects that exist.
pub(super) fn existing(cluster: &Cluster, ids: &[Id]) -> Result<Vec<Live>, Error> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }
    let arguments = [
        "get",
        "--filename=-",
        "--ignore-not-found",
        "--show-managed-fields",
        "--output=json",
    ];
    let (output, message) =
        cluster.output(&arguments, Some(&list(ids.iter().map(Id::manifest))))?;

    // A kind that the cluster does not serve has no objects.
    let is_unknown_kind = |line: &str| {
        line.contains("no matches for kind") || line.starts_with("ensure CRDs are installed")
    };
    match message {
        Some(message) if !message.lines().all(is_unknown_kind) => {
            Err(Error::new("reading the mesh's objects", message))
        }
        _ => Ok(printed(&output)?.iter().map(parse_leniently).collect()),
    }
}

/// kubectl prints nothing, a list, or one object after another.
pub(super) fn printed(output: &[u8]) -> Result<Vec<Value>, Error> {
    let mut objects = Vec::new();
    for value in serde_json::Deserializer::from_slice(output).into_iter::<Value>() {
        let mut value = value
            .map_err(|error| Error::new("kubectl", format_args!("invalid JSON output: {error}")))?;
        match value.get_mut("items") {
            Some(Value::Array(items)) => objects.append(items),
            _ => objects.push(value),
        }
    }
    Ok(objects)
}

pub(super) fn apply(cluster: &Cluster, objects: &[Value]) -> Result<(), Error> {
    apply_with(cluster, objects, "--dry-run=none")
}

/// Fails if the API server would refuse an object.
pub(super) fn validate(cluster: &Cluster, objects: &[Value]) -> Result<(), Error> {
    apply_with(cluster, objects, "--dry-run=server").map_err(|error| {
        if error.cause.contains(r#"no matches for kind "PodMonitor""#) {
            Error::new(
                "podMonitor.enabled",
                "the cluster has no PodMonitor CRD; install the Prometheus Operator first",
            )
        } else {
            Error::new("the API server refuses the objects", error.cause)
        }
    })
}

fn apply_with(cluster: &Cluster, objects: &[Value], mode: &str) -> Result<(), Error> {
    let arguments = [
        "apply",
        "--server-side",
        "--force-conflicts",
        "--validate=false",
        "--field-manager",
        FIELD_MANAGER,
        mode,
    ];
    run(cluster, &arguments, objects.iter().cloned())
}

pub(super) fn wait_until_established(
    cluster: &Cluster,
    crds: &[Value],
    timeout: Duration,
) -> Result<(), Error> {
    let manifests = crds.iter().map(|crd| Id::of(crd).manifest());
    run(
        cluster,
        &[
            "wait",
            "--for=condition=Established",
            &timeout_flag(timeout),
        ],
        manifests,
    )
}

/// Waits until the objects are gone. Pods end first, because a node agent needs its rights to clean up its node.
pub(super) fn delete(cluster: &Cluster, ids: &[Id], timeout: Duration) -> Result<(), Error> {
    let (workloads, others): (Vec<&Id>, _) = ids.iter().partition(|id| id.is_workload());
    for (ids, cascade) in [
        (workloads, "--cascade=foreground"),
        (others, "--cascade=background"),
    ] {
        run(
            cluster,
            &[
                "delete",
                "--ignore-not-found",
                cascade,
                &timeout_flag(timeout),
            ],
            ids.into_iter().map(Id::manifest),
        )?;
    }
    Ok(())
}

fn timeout_flag(timeout: Duration) -> String {
    format!("--timeout={}ms", timeout.as_millis())
}

fn run(
    cluster: &Cluster,
    arguments: &[&str],
    objects: impl ExactSizeIterator<Item = Value>,
) -> Result<(), Error> {
    if objects.len() == 0 {
        return Ok(());
    }
    cluster
        .run(
            &[arguments, &["--filename=-"]].concat(),
            Some(&list(objects)),
        )
        .map(drop)
}

fn list(objects: impl Iterator<Item = Value>) -> Value {
    json!({"apiVersion": "v1", "kind": "List", "items": Vec::from_iter(objects)})
}
