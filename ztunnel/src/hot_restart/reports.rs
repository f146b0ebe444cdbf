// SPDX-License-Identifier: Apache-2.0
//! Drain reports after a hot restart. The old process reports its remaining connections, and the new process tracks the
//! reports of all its predecessors.

use std::collections::BTreeMap;
use std::os::fd::{AsFd as _, AsRawFd as _, RawFd};
use std::sync::Arc;
use std::time::Duration;

use capture::seqpacket::SeqPacket;
use parking_lot::Mutex;
use proto::handover::{PodReport, Report, response};
use serde::Serialize;
use tokio::time::{Instant, interval};
use tracing::{debug, info};

use super::wire::{self, HandoverError, read_report};
use super::{NamedSockets, Successor};
use crate::binding::PodInfo;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Every Nth report is also logged.
const LOG_EVERY: u32 = 30;

/// The latest drain report of a predecessor.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct DrainReport {
    pub pid: u32,
    pub build: String,
    pub connections: u64,
    /// By `namespace/name`.
    pub pods: BTreeMap<String, u64>,
    pub seconds_since_handover: u64,
    pub seconds_left: u64,
    pub resident_bytes: u64,
}

/// All predecessors that are still draining.
#[derive(Default)]
pub(crate) struct Predecessors {
    /// By channel, because processes in different containers can have the same pid.
    reports: Mutex<BTreeMap<RawFd, DrainReport>>,
    /// The channels to them, which are passed on at the next hot restart.
    channels: Mutex<Vec<Arc<SeqPacket>>>,
}

impl Predecessors {
    pub(crate) fn view(&self) -> Vec<DrainReport> {
        self.reports.lock().values().cloned().collect()
    }

    /// Receives a predecessor's reports until it exits. Keeps the channel meanwhile, so that it can be passed to the
    /// next process. `on_first` gets the first report.
    pub(crate) async fn watch(&self, channel: Arc<SeqPacket>, on_first: impl Fn(&DrainReport)) {
        self.channels.lock().push(Arc::clone(&channel));
        self.receive_reports(&channel, on_first).await;
        let mut channels = self.channels.lock();
        channels.retain(|other| !Arc::ptr_eq(other, &channel));
    }

    /// Adds duplicates of the channels to `sockets`, all under `name`.
    pub(crate) fn duplicate_into(
        &self,
        name: &str,
        sockets: &mut NamedSockets,
    ) -> std::io::Result<()> {
        let channels = self.channels.lock();
        channels
            .iter()
            .try_for_each(|channel| sockets.add(name, &**channel))
    }

    async fn receive_reports(&self, channel: &SeqPacket, on_first: impl Fn(&DrainReport)) {
        let (key, mut pid) = (channel.as_fd().as_raw_fd(), None);
        loop {
            let report = match wire::receive(channel).await.and_then(read_report) {
                Ok(report) => report,
                Err(HandoverError::Closed) => break,
                Err(error) => {
                    debug!(%error, "failed to read a predecessor's drain report");
                    break;
                }
            };
            let report = from_proto(report);
            if pid.replace(report.pid).is_none() {
                on_first(&report);
            }
            self.reports.lock().insert(key, report);
        }
        if let Some(pid) = pid {
            info!(pid, "a predecessor has exited");
            self.reports.lock().remove(&key);
        }
    }
}

fn from_proto(report: Report) -> DrainReport {
    let pods = report.pods.into_iter().map(|pod| {
        let name = format!("{}/{}", pod.namespace, pod.name);
        (name, pod.connections)
    });
    DrainReport {
        pid: report.pid,
        build: report.build,
        connections: report.connections,
        pods: pods.collect(),
        seconds_since_handover: report.since,
        seconds_left: report.left,
        resident_bytes: report.memory,
    }
}

/// Sends drain reports to the successor until the future is dropped. If the successor exits, reports are only logged:
/// the next process does not know about this one.
pub(crate) async fn report_drain(
    successor: &Successor,
    limit: Duration,
    build: &str,
    active_pods: impl Fn() -> Vec<(PodInfo, usize)>,
) {
    let start = Instant::now();
    let mut ticker = interval(REPORT_INTERVAL);
    let mut connected = true;
    for count in (0..LOG_EVERY).cycle() {
        ticker.tick().await;
        let pods = active_pods();
        let connections: usize = pods.iter().map(|(_, open)| open).sum();
        let left = limit.saturating_sub(start.elapsed());
        let memory = resident_memory();
        if count == 0 {
            info!(
                successor = successor.pid,
                connections,
                pods = pods.len(),
                ?left,
                resident_bytes = memory,
                "still draining open connections after handover"
            );
        }
        if !connected {
            continue;
        }
        let report = Report {
            pid: std::process::id(),
            build: build.to_owned(),
            connections: connections as u64,
            pods: pods
                .into_iter()
                .map(|(info, open)| PodReport {
                    namespace: info.namespace.to_string(),
                    name: info.name.to_string(),
                    connections: open as u64,
                })
                .collect(),
            since: start.elapsed().as_secs(),
            left: left.as_secs(),
            memory,
        };
        match wire::respond(&successor.channel, response::Kind::Report(report)).await {
            Ok(()) => {}
            Err(HandoverError::Closed) => {
                info!(successor = successor.pid, "the successor has exited");
                connected = false;
            }
            Err(error) => debug!(%error, "failed to send a drain report to the successor"),
        }
    }
}

/// The resident set size in bytes. The second field of /proc/self/statm has it in pages.
fn resident_memory() -> u64 {
    let pages = std::fs::read_to_string("/proc/self/statm")
        .ok()
        .and_then(|text| text.split(' ').nth(1)?.parse::<u64>().ok());
    let page = nix::unistd::sysconf(nix::unistd::SysconfVar::PAGE_SIZE);
    let page = page
        .ok()
        .flatten()
        .and_then(|size| u64::try_from(size).ok());
    pages.unwrap_or_default() * page.unwrap_or(4096)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resident_memory_is_plausible() {
        assert!(resident_memory() > 1 << 20);
    }

    #[tokio::test]
    async fn predecessors_with_the_same_pid_are_listed_separately() {
        let (predecessors, mut senders) = (Arc::new(Predecessors::default()), Vec::new());
        let (reported, mut reports) = tokio::sync::mpsc::unbounded_channel();
        for _ in 0..2 {
            let (receiver, sender) = SeqPacket::pair().expect("makes a pair");
            let (predecessors, reported) = (Arc::clone(&predecessors), reported.clone());
            let on_first = move |_: &DrainReport| reported.send(()).expect("is awaited");
            tokio::spawn(async move { predecessors.watch(Arc::new(receiver), on_first).await });
            let report = response::Kind::Report(Report::default());
            wire::respond(&sender, report).await.expect("sends");
            reports.recv().await;
            senders.push(sender);
        }
        assert_eq!(predecessors.view().len(), 2);
    }

    #[tokio::test]
    async fn a_report_is_kept_until_its_process_exits() {
        let (receiver, sender) = SeqPacket::pair().expect("makes a pair");
        let predecessors = Arc::new(Predecessors::default());
        let watcher = tokio::spawn({
            let predecessors = Arc::clone(&predecessors);
            async move { predecessors.watch(Arc::new(receiver), |_| {}).await }
        });
        let successor = Successor {
            pid: 1,
            channel: sender,
        };
        let info = PodInfo {
            name: "web".into(),
            namespace: "shop".into(),
            service_account: "web".into(),
        };
        let limit = Duration::from_secs(60);
        let reporter = report_drain(&successor, limit, "b", || vec![(info.clone(), 3)]);
        let received = async {
            while predecessors.view().is_empty() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::select! {
            () = reporter => unreachable!("reporting never ends"),
            () = received => {}
        }
        let view = predecessors.view();
        assert_eq!((view[0].connections, view[0].pods["shop/web"]), (3, 3));
        let mut sockets = NamedSockets::default();
        predecessors
            .duplicate_into("line", &mut sockets)
            .expect("duplicates");
        assert_eq!(sockets.len(), 1);
        drop(successor);
        watcher.await.expect("ends");
        assert!(predecessors.view().is_empty());
    }
}
