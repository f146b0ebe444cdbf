// SPDX-License-Identifier: Apache-2.0
//! Drains the outbound connections whose destination has got a waypoint. They would skip its policies for as long as they last.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use mesh::PickContext;
use tracing::info;

use super::context::PodContext;
use crate::route::{self, RouteInput};

/// The time between two checks. A connection is reset at the second one, so it has between one and two intervals to end.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub(crate) fn check(pod: &PodContext) {
    let Ok(source) = pod.workload() else {
        return;
    };
    let Some(&source_ip) = source.addresses.first() else {
        return;
    };

    let shared = &pod.shared;
    let store = shared.mesh.read();
    let health = shared.endpoints.health();
    let has_waypoint = |destination| {
        let input = RouteInput {
            source: &source,
            source_ip,
            destination,
            network: &shared.settings.network,
            proxy_ports: pod.proxy_ports(),
            pick_context: PickContext {
                health: &health,
                tried: &[],
                now: Instant::now(),
            },
        };
        route::leads_to_waypoint(&store, &input, &mut rand::rng())
    };

    let mut known = HashMap::new();
    let stopped = pod
        .connections
        .drain_direct(|to| *known.entry(to).or_insert_with(|| has_waypoint(to)));
    if stopped > 0 {
        info!(pod = %pod.info, stopped, "closed connections that skip a new waypoint");
    }
}
