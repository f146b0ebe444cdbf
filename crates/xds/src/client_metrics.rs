// SPDX-License-Identifier: Apache-2.0
//! xDS client metrics, under the names that Istio's proxies use.

use crate::client::{ControlPlane, Observer, Termination};

const TERMINATIONS: &str = "istio_xds_connection_terminations_total";
const MESSAGES: &str = "istio_xds_message_total";
const BYTES: &str = "istio_xds_message_bytes_total";
const REJECTED: &str = "culvert_xds_resources_refused_total";
const FOREIGN_CONTROL_PLANE: &str = "culvert_xds_foreign_control_plane";

/// Counts streams, responses and rejected resources in the global metrics recorder.
#[derive(Debug)]
pub struct ClientMetrics {
    /// Kept so that the series does not expire.
    foreign: metrics::Gauge,
}

impl ClientMetrics {
    /// Registers the HELP texts. The global recorder must already be installed.
    pub fn new() -> Self {
        for (name, help) in [
            (
                TERMINATIONS,
                "The total number of completed connections to xDS (unstable)",
            ),
            (MESSAGES, "The total number of messages received (unstable)"),
            (BYTES, "The total number of bytes received (unstable)"),
            (REJECTED, "The total number of xDS resources rejected"),
        ] {
            metrics::describe_counter!(name, help);
        }
        metrics::describe_gauge!(
            FOREIGN_CONTROL_PLANE,
            "1 while the control plane does not serve Culvert's own xDS types (unstable)"
        );
        Self {
            foreign: metrics::gauge!(FOREIGN_CONTROL_PLANE),
        }
    }
}

impl Default for ClientMetrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Observer for ClientMetrics {
    fn control_plane(&mut self, current: ControlPlane) {
        self.foreign.set(u8::from(current == ControlPlane::Other));
    }

    fn terminated(&mut self, reason: Termination) {
        metrics::counter!(TERMINATIONS, "reason" => reason.label()).increment(1);
    }

    fn message(&mut self, type_url: &str, bytes: usize) {
        metrics::counter!(MESSAGES, "url" => type_url.to_owned()).increment(1);
        metrics::counter!(BYTES, "url" => type_url.to_owned()).increment(bytes as u64);
    }

    fn rejected(&mut self, type_url: &str, resources: usize) {
        metrics::counter!(REJECTED, "url" => type_url.to_owned()).increment(resources as u64);
    }
}
