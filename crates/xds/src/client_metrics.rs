// SPDX-License-Identifier: Apache-2.0
//! xDS client metrics, under the names that Istio's proxies use.

use crate::client::{ControlPlane, Observer, Termination};

const TERMINATIONS: &str = "istio_xds_connection_terminations_total";
const MESSAGES: &str = "istio_xds_message_total";
const BYTES: &str = "istio_xds_message_bytes_total";
const REJECTED: &str = "culvert_xds_resources_refused_total";
const FOREIGN_CONTROL_PLANE: &str = "culvert_xds_foreign_control_plane";
const CONNECTED: &str = "culvert_xds_connected";
const OUT_OF_SYNC: &str = "culvert_xds_resources_out_of_sync";

/// Counts streams, responses and rejected resources in the global metrics recorder.
#[derive(Debug)]
pub struct ClientMetrics {
    foreign: metrics::Gauge,
    connected: metrics::Gauge,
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
        metrics::describe_gauge!(
            CONNECTED,
            "1 from the first response of an xDS stream until the stream ends (unstable)"
        );
        metrics::describe_gauge!(
            OUT_OF_SYNC,
            "The number of xDS resources whose latest version was rejected (unstable)"
        );
        Self {
            foreign: metrics::gauge!(FOREIGN_CONTROL_PLANE),
            connected: metrics::gauge!(CONNECTED),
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
        self.connected.set(0);
        metrics::counter!(TERMINATIONS, "reason" => reason.label()).increment(1);
    }

    fn message(&mut self, type_url: &str, bytes: usize) {
        self.connected.set(1);
        metrics::counter!(MESSAGES, "url" => type_url.to_owned()).increment(1);
        metrics::counter!(BYTES, "url" => type_url.to_owned()).increment(bytes as u64);
    }

    fn out_of_sync(&mut self, type_url: &str, resources: usize) {
        metrics::gauge!(OUT_OF_SYNC, "url" => type_url.to_owned()).set(resources as f64);
    }

    fn rejected(&mut self, type_url: &str, resources: usize) {
        metrics::counter!(REJECTED, "url" => type_url.to_owned()).increment(resources as u64);
    }
}
