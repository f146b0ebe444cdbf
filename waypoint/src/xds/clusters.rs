// SPDX-License-Identifier: Apache-2.0
//! The handlers of clusters, which say how plugins, ext_authz and telemetry reach their services.

use std::sync::Arc;

use l7_proxy::state::SharedState;
use l7_rules::cluster::HostClusters;
use prost::{DecodeError, Message as _};
use proto::waypoint as wire;
use proxy_core::xds_handlers::log_rejections;
use xds::{Handler, Rejection, Resource};

struct ClusterHandler {
    state: Arc<SharedState>,
    type_url: &'static str,
    decode: fn(&[u8]) -> Result<wire::Clusters, DecodeError>,
}

/// The replacements come first, so that no call is made with the shared policy instead.
pub fn cluster_handlers(state: &Arc<SharedState>) -> Vec<Box<dyn Handler>> {
    vec![
        Box::new(ClusterHandler {
            state: Arc::clone(state),
            type_url: proto::CALLER_CLUSTERS_TYPE_URL,
            decode: |body| {
                Ok(wire::CallerClusters::decode(body)?
                    .clusters
                    .unwrap_or_default())
            },
        }),
        Box::new(ClusterHandler {
            state: Arc::clone(state),
            type_url: proto::CLUSTERS_TYPE_URL,
            decode: |body| wire::Clusters::decode(body),
        }),
    ]
}

impl Handler for ClusterHandler {
    fn type_url(&self) -> &'static str {
        self.type_url
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let mut updated = Vec::new();
        let mut rejections = Vec::new();
        for Resource { name, body, .. } in resources {
            let message = (self.decode)(&body).unwrap_or_else(|error| {
                let refusal = format!("Clusters: {error}");
                rejections.push(Rejection {
                    name: name.to_string(),
                    reason: refusal.clone(),
                });
                wire::Clusters {
                    clusters: Vec::new(),
                    refusal,
                }
            });
            let clusters = HostClusters::compile(&name, message);
            updated.push((name, clusters));
        }
        self.state.update_clusters(updated, &removed);
        log_rejections(rejections)
    }
}
