// SPDX-License-Identifier: Apache-2.0
//! Finds the traffic that this version refuses and the running one serves, because of guards that neither can run.

use std::collections::BTreeSet;

use admin_api::istiod::Problems;
use chart::NAMESPACE;
use cluster::Kind;
use model::analysis::Analysis;
use model::finding::Code;
use model::input::guard::ClosedTraffic;
use model::installation::Installation;

use crate::client::admin::{AdminRequest, Error};
use crate::client::kubectl::Cluster;
use crate::client::objects;
use crate::client::ztunnels::Ztunnels;
use crate::output::note;

const KINDS_WITH_GUARDS: [Kind; 4] = [
    Kind::EnvoyFilter,
    Kind::Ingress,
    Kind::WasmPlugin,
    Kind::TrafficExtension,
];

/// Prints what would close, and returns how many objects cause that.
pub(super) fn list(cluster: &Cluster) -> Result<usize, Error> {
    let closing = newly_closed(cluster)?;
    for ClosedTraffic {
        object,
        guard,
        places,
    } in &closing
    {
        note(format_args!(
            "{object} would close traffic at {}: {guard}",
            places.join(", ")
        ));
    }
    Ok(closing.len())
}

fn newly_closed(cluster: &Cluster) -> Result<Vec<ClosedTraffic>, Error> {
    let mut candidates = 0;
    for kind in KINDS_WITH_GUARDS {
        candidates += objects::of_kind(cluster, kind, None)?.len();
    }
    if candidates == 0 {
        return Ok(Vec::new());
    }

    let mesh = Ztunnels::of_cluster(cluster.clone(), NAMESPACE.to_owned(), None);
    let documents = objects::list_all(&mesh)?;
    let revisions = Vec::from_iter(mesh.revision().map(str::to_owned));
    let mut closed = Analysis::new(
        &documents,
        Installation::new(NAMESPACE.to_owned(), &revisions),
    )
    .closed_by_guards();

    // A tenant's object that is closed already must not block every later upgrade.
    if !closed.is_empty()
        && let Ok(running) = mesh.query_istiod::<Problems>(AdminRequest::Get("/debug/problems"))
    {
        let findings = running.findings.into_iter();
        let known = BTreeSet::from_iter(
            findings
                .filter(|found| found.code == Code::UnsupportedGuard.name())
                .map(|found| found.object),
        );
        closed.retain(|traffic| !known.contains(&traffic.object.to_string()));
    }
    Ok(closed)
}
