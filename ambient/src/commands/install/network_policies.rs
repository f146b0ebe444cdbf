// SPDX-License-Identifier: Apache-2.0
//! Finds what would stop working when an upgrade makes the mesh enforce NetworkPolicy.

use chart::{NAMESPACE, Settings};
use cluster::Kind;
use model::analysis::Deployed;
use model::finding::{Code, Severity};
use model::installation::Installation;

use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::client::objects;
use crate::client::ztunnels::{MeshPods, Ztunnels};
use crate::commands::finding::Finding;
use crate::output::note;

/// One line for each policy whose meaning changes, or that cuts a proxy off.
pub(super) fn harms(cluster: &Cluster, new: &Settings) -> Result<Vec<String>, Error> {
    let mesh = Ztunnels::of_cluster(cluster.clone(), NAMESPACE.to_owned(), None);
    let is_enforced = |pods: MeshPods| {
        let mut values = pods
            .replicas
            .iter()
            .map(|pod| pod.variables.get("ENFORCE_NETWORK_POLICY"));
        values.any(|value| value.is_some_and(|value| value == "true"))
    };
    if !new.enforces_network_policy || mesh.mesh_pods().is_ok_and(is_enforced) {
        return Ok(Vec::new());
    }
    let count = objects::of_kind(cluster, Kind::NetworkPolicy, None)?.len();
    if count == 0 {
        return Ok(Vec::new());
    }
    note(format_args!(
        "if your CNI does not enforce NetworkPolicy, this is the first time that the cluster's {count} policies apply"
    ));

    let documents = objects::list_all(&mesh)?;

    let revisions = Vec::from_iter(mesh.revision().map(str::to_owned));
    let before = Installation::new(NAMESPACE.to_owned(), &revisions);
    let after = Installation {
        enforces_network_policy: true,
        ..before.clone()
    };
    let changed = Deployed::new(&documents, before).enforcement_changes();
    let mut blocked = Deployed::new(&documents, after).findings(Severity::Error);
    blocked.retain(|found| found.code == Code::TunnelBlocked);

    let lines = changed
        .into_iter()
        .chain(blocked)
        .map(|found| Finding::new((), found.manifest, &found.field, &found.reason).to_string());
    Ok(lines.collect())
}
