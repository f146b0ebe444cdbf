// SPDX-License-Identifier: Apache-2.0
//! Lists the cluster's objects of the kinds that the control plane reads.

use kinds::{Document, Kind, ObjectKey};
use serde_json::{Value, json};

use crate::client::admin::Error;
use crate::client::concurrently;
use crate::client::kubectl::{Cluster, name};
use crate::client::ztunnels::Ztunnels;
use crate::json::extended;

#[derive(Default)]
pub(crate) struct Objects {
    pub(crate) documents: Vec<Document>,
    /// For each kind that could not be listed.
    pub(crate) errors: Vec<Error>,
}

/// Like [`list`], for an analysis. It fails if a kind cannot be listed, because each reference to it would be a false finding.
pub(crate) fn list_all(ztunnels: &Ztunnels) -> Result<Vec<Document>, Error> {
    let mut objects = list(ztunnels);
    objects.errors.pop().map_or(Ok(objects.documents), Err)
}

/// Reads no Secret, and no ConfigMap but the mesh configuration.
pub(crate) fn list(ztunnels: &Ztunnels) -> Objects {
    let cluster = &ztunnels.cluster;
    let kinds = Vec::from_iter(
        Kind::listed().filter(|kind| !matches!(kind, Kind::Secret | Kind::ConfigMap)),
    );
    let mesh_config = ObjectKey::namespaced(
        Kind::ConfigMap,
        &ztunnels.system_namespace,
        ztunnels.name_of("istio"),
    );

    let mut objects = Objects::default();
    let lists = concurrently(&kinds, |kind| of_kind(cluster, *kind, None));
    for listed in lists
        .into_iter()
        .chain([find(cluster, &mesh_config).map(Vec::from_iter)])
    {
        match listed {
            Ok(documents) => objects.documents.extend(documents),
            Err(error) => objects.errors.push(error),
        }
    }
    objects
}

/// Reads a namespaced object of the core group.
pub(crate) fn find(cluster: &Cluster, key: &ObjectKey) -> Result<Option<Document>, Error> {
    let (Some(Ok(namespace)), Ok(name)) = (key.namespace.as_deref().map(name), name(&key.name))
    else {
        return Ok(None);
    };
    let found = cluster.find::<Value>(
        &format!("/api/v1/namespaces/{namespace}/{}", key.kind.plural()),
        &name,
    )?;
    Ok(found.map(Document::from))
}

/// Empty if the cluster serves none of the kind's versions.
pub(crate) fn of_kind(
    cluster: &Cluster,
    kind: Kind,
    namespace: Option<&str>,
) -> Result<Vec<Document>, Error> {
    let namespace = namespace
        .map(name)
        .transpose()
        .map_err(|cause| Error::new("namespace", cause))?;
    let scope = namespace
        .map(|name| format!("/namespaces/{name}"))
        .unwrap_or_default();
    for version in kind.versions() {
        let (root, api_version) = match kind.group() {
            "" => ("api", (*version).to_owned()),
            group => ("apis", format!("{group}/{version}")),
        };
        // The items of a built-in kind's list do not name their type.
        let typed = |item| {
            extended(
                json!({"apiVersion": api_version, "kind": kind.name()}),
                item,
            )
            .into()
        };
        match cluster.items::<Value>(&format!("/{root}/{api_version}{scope}/{}", kind.plural())) {
            Err(error) if error.cause.contains("(NotFound)") => {}
            listed => return Ok(listed?.into_iter().map(typed).collect()),
        }
    }
    Ok(Vec::new())
}
