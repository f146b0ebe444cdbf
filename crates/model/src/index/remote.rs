// SPDX-License-Identifier: Apache-2.0
//! Multi-cluster: merges the services that remote clusters share into the index.
//!
//! ```text
//!  remote events ─► Reducer ─► Update ─► clusters ─► shared: which name has which members ─► derive
//! ```
//!
//! A Service is shared if it is global, or has Linkerd's label for export or federation. Remote objects never enter the
//! area `workloads`. A name that no local Service has, such as `<service>-<cluster>`, gets a generated Service there, so
//! that routes and policies can refer to it. A global ServiceEntry is shared like a Service: see `entries`.

pub(crate) mod addresses;
mod allocate;
mod clusters;
pub(crate) mod derive;
pub(crate) mod entries;
mod exporter;
mod exports;
mod findings;
pub(crate) mod gateways;
mod members;
mod mesh_pods;
mod object;
mod reducer;
mod shared;
mod stored;
pub(crate) mod subsets;
mod waypoints;
mod workload_waypoints;

use super::state::area;
use super::{Changes, Index};

pub use self::exports::{Interest, Update};
pub use self::findings::{GatewaySummary, Summary};
pub use self::reducer::{KINDS, Reducer, Relist};
pub use self::stored::StoredExportsError;

area! {
    /// The state of multi-cluster support. Empty while that is off.
    Remote {
        clusters: clusters::RemoteClusters,
        shared: shared::SharedServices,
        exporter: exporter::Exporter,
    }
}

impl Index {
    /// What each [`Reducer`] must export to this cluster.
    pub fn interest(&self) -> Interest {
        Interest {
            scope: self.state.mesh_config().service_scope.clone(),
            network: self.state.network().to_owned(),
        }
    }

    /// Applies a change of a remote cluster's exports, which must have been created for that name. Ignored for this
    /// cluster's own name, whose workloads it would replace, and while multi-cluster support is off.
    pub fn apply_remote(&mut self, cluster: &str, mut update: Update) -> Changes {
        if let Some(topology) = &mut update.topology {
            let settings = &self.state.settings;
            topology
                .gateways
                .retain(|name, _| super::consent::is_network_gateway_allowed(settings, name));
        }

        if self.state.is_multi_cluster() && cluster != self.state.mesh().cluster_id {
            self.state
                .remote
                .clusters
                .update(&cluster.into(), update, &mut self.work);
        }
        self.derive()
    }

    /// Removes all that a remote cluster has exported.
    pub fn remove_remote(&mut self, cluster: &str) -> Changes {
        self.state
            .remote
            .clusters
            .remove(&cluster.into(), &mut self.work);
        self.derive()
    }

    /// What each remote cluster exports, in the form that [`Update::from_stored`] reads.
    pub fn stored_exports(&self) -> impl Iterator<Item = (&str, Vec<u8>)> {
        let ids = self.state.remote.clusters.ids();
        ids.filter_map(|id| Some((&**id, stored::encode(&self.state, id)?)))
    }

    /// The remote clusters that the index has exports of.
    pub fn remotes(&self) -> impl Iterator<Item = &str> {
        self.state.remote.clusters.ids().map(|id| &**id)
    }

    /// Whether the index has exports of a remote cluster.
    pub fn has_remote(&self, cluster: &str) -> bool {
        clusters::find_cluster(&self.state, cluster).is_some()
    }

    /// What this cluster shares.
    pub fn local_summary(&self) -> Summary {
        findings::local_summary(&self.state)
    }

    /// The Services and entries that this cluster shares and that have waypoints here, each with those.
    pub fn shared_with_waypoints(&self) -> Vec<waypoints::SharedWithWaypoints> {
        waypoints::shared_with_waypoints(&self.state)
    }

    /// What a remote cluster shares. `None` before its first update.
    pub fn remote_summary(&self, cluster: &str) -> Option<Summary> {
        findings::remote_summary(&self.state, cluster)
    }
}
