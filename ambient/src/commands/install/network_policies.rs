// SPDX-License-Identifier: Apache-2.0
//! Finds what would stop working when an upgrade turns on `networkPolicy.enforce`.

use chart::{NAMESPACE, Values};
use cluster::Kind;
use model::analysis::Deployed;
use model::finding::{Code, Severity};
use model::installation::Installation;
use serde_json::Value;

use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::client::objects;
use crate::client::ztunnels::Ztunnels;
use crate::commands::finding::Finding;
use crate::output::note;

/// One line for each policy whose meaning changes, or that cuts a proxy off.
pub(super) fn harms(cluster: &Cluster, old: &Values, new: &Values) -> Result<Vec<String>, Error> {
    let enforces =
        |values: &Values| values.get("/networkPolicy/enforce") == Some(&Value::Bool(true));
    if enforces(old) || !enforces(new) {
        return Ok(Vec::new());
    }
    let count = objects::of_kind(cluster, Kind::NetworkPolicy, None)?.len();
    if count == 0 {
        return Ok(Vec::new());
    }
    note(format_args!(
        "if your CNI does not enforce NetworkPolicy, this is the first time that the cluster's {count} policies apply"
    ));

    let mesh = Ztunnels::of_cluster(cluster.clone(), NAMESPACE.to_owned(), None);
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
