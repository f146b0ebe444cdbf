// SPDX-License-Identifier: Apache-2.0
//! What the sidecars and ztunnels at both ends report about the calls from one workload to another.

use std::time::Duration;

use anyhow::{Result, ensure};
use e2e::handle::access_log::Entry;
use e2e::handle::metrics::Metrics;
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};
use e2e::topology::Node;

use crate::{DataPlane, Workload};

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The calls from the pods of one workload to those of another.
#[derive(Debug, Clone)]
pub(crate) struct Calls {
    pub(crate) caller: Workload,
    pub(crate) callee: Workload,
    /// Sidecars treat the callee's port as TCP.
    pub(crate) is_opaque: bool,
}

impl std::fmt::Display for Calls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { caller, callee, .. } = self;
        let (from, to) = (caller.data_plane, callee.data_plane);
        write!(f, "{} ({from:?}) to {} ({to:?})", caller.name, callee.name)
    }
}

impl Calls {
    /// Waits until the metrics at both ends count more calls over mutual TLS, with the identity of the other end.
    pub(crate) fn wait_counted(&self, lab: &Lab) -> Result<()> {
        let Self { caller, callee, .. } = self;
        let sent = || match caller.data_plane {
            DataPlane::Sidecar => {
                let server = callee.linkerd_name();
                let labels = [
                    ("direction", "outbound"),
                    ("tls", "true"),
                    ("server_id", &server),
                ];
                let name = if self.is_opaque {
                    "tcp_write_bytes_total"
                } else {
                    "request_total"
                };
                sidecar_sum(lab, caller, name, &labels)
            }
            DataPlane::Ambient => self.ztunnel_bytes(lab, &[("reporter", "source")]),
        };
        let received = || match callee.data_plane {
            DataPlane::Sidecar => {
                let client = caller.linkerd_name();
                let labels = [("client_id", &*client), ("authz_name", callee.name)];
                sidecar_sum(lab, callee, &self.decisions("allow"), &labels)
            }
            DataPlane::Ambient => {
                let security = ("connection_security_policy", "mutual_tls");
                self.ztunnel_bytes(lab, &[("reporter", "destination"), security])
            }
        };
        wait_for_increase(&format!("the caller counts {self}"), sent)?;
        wait_for_increase(&format!("the callee counts {self}"), received)
    }

    /// Waits until the callee's proxy reports more denials of the caller's identity by policy.
    pub(crate) fn wait_denied(&self, lab: &Lab) -> Result<()> {
        let Self { caller, callee, .. } = self;
        let denials = || match callee.data_plane {
            DataPlane::Sidecar => {
                let labels = [("client_id", &*caller.linkerd_name())];
                sidecar_sum(lab, callee, &self.decisions("deny"), &labels)
            }
            DataPlane::Ambient => {
                let mut entries = self.inbound_entries(lab)?;
                entries.retain(|entry| entry.error().is_some_and(|text| text.contains("policy")));
                Ok(entries.len() as f64)
            }
        };
        wait_for_increase(&format!("policy denies {self}"), denials)
    }

    /// Waits until the callee's access log names the caller. ztunnel logs a connection when it ends, and a sidecar
    /// logs only HTTP.
    pub(crate) fn wait_logged(&self, lab: &Lab) -> Result<()> {
        let Self { caller, callee, .. } = self;
        eventually(&format!("the callee logs {self}"), HANG_TIMEOUT, || {
            if callee.data_plane == DataPlane::Ambient {
                let entries = self.inbound_entries(lab)?;
                let served = entries.iter().any(|entry| entry.error().is_none());
                ensure!(served, "{:?}", entries.last());
                return Ok(());
            }
            if self.is_opaque {
                return Ok(());
            }
            let identity = caller.linkerd_name();
            let addresses = caller.pods.iter().filter_map(|pod| pod.addresses);
            let addresses: Vec<String> = addresses.map(|pair| format!("{}:", pair.v4)).collect();
            let names_caller = |line: &str| {
                line.contains(&identity) && addresses.iter().any(|address| line.contains(address))
            };
            let mut found = false;
            for pod in &callee.pods {
                let log = format!("{}_{}_linkerd-proxy", callee.namespace, pod.pod.name);
                found |= lab.log(&log)?.lines().any(names_caller);
            }
            ensure!(found, "no line has {identity} and one of {addresses:?}");
            Ok(())
        })
    }

    /// The name of the sidecar's counter of policy decisions.
    fn decisions(&self, result: &str) -> String {
        let layer = if self.is_opaque { "tcp" } else { "http" };
        format!("inbound_{layer}_authz_{result}_total")
    }

    /// ztunnel's inbound access log entries that have these pods and the caller's identity.
    fn inbound_entries(&self, lab: &Lab) -> Result<Vec<Entry>> {
        let has = |entry: &Entry, field: &str, workload: &Workload| {
            let mut pods = workload.pods.iter();
            pods.any(|pod| entry.is(field, &pod.pod.name))
        };
        let mut entries = [lab.access_log(Node::A)?, lab.access_log(Node::B)?].concat();
        let identity = self.caller.spiffe_id();
        entries.retain(|entry| {
            entry.is_inbound()
                && entry.is("src.identity", &identity)
                && has(entry, "src.workload", &self.caller)
                && has(entry, "dst.workload", &self.callee)
        });
        Ok(entries)
    }

    fn ztunnel_bytes(&self, lab: &Lab, labels: &[(&str, &str)]) -> Result<f64> {
        let (source, destination) = (self.caller.spiffe_id(), self.callee.spiffe_id());
        let principals = [
            ("source_principal", &*source),
            ("destination_principal", &destination),
        ];
        let labels = [labels, &principals].concat();
        let sums = Node::ALL.map(|node| {
            let metrics = lab.metrics(node)?;
            Ok(metrics.sum("istio_tcp_received_bytes_total", &labels))
        });
        sums.into_iter().sum()
    }
}

/// The sum of a metric over the sidecars of a workload.
fn sidecar_sum(lab: &Lab, workload: &Workload, name: &str, labels: &[(&str, &str)]) -> Result<f64> {
    let sums = workload.pods.iter().map(|pod| {
        let report = lab.traffic(&pod.pod.to_string(), &["get", "127.0.0.1:4191", "/metrics"])?;
        ensure!(report.is_done(), "metrics of {}: {report:?}", pod.pod);
        Ok(Metrics::parse(&report.response.unwrap_or_default()).sum(name, labels))
    });
    sums.sum()
}

fn wait_for_increase(expected: &str, count: impl Fn() -> Result<f64>) -> Result<()> {
    let before = count()?;
    eventually(expected, HANG_TIMEOUT, || {
        // Each count starts processes, which compete with the application for the CPU.
        std::thread::park_timeout(POLL_INTERVAL);
        ensure!(count()? > before, "the count stays at {before}");
        Ok(())
    })
}
