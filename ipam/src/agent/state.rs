// SPDX-License-Identifier: Apache-2.0

//! The allocator with its journal, shared by the agent's tasks, and the problems that they report.

use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;

use admin_api::ipam::{ComponentStatus, IpamStatus, NetworkPolicyStatus};
use ipam_core::Family;
use ipam_core::node::{Allocator, Journal, Record};
use ipam_core::resource::CiliumNode;
use parking_lot::Mutex;
use tokio::sync::watch;
use tracing::{info, warn};

use super::config::{ROUTER, Settings};
use super::journal::{Header, JournalFile};
use crate::datapath::Report;
use crate::rest::Health;

/// A kind of problem. Each has at most one current message.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Problem {
    /// The agent cannot use the addresses that the node was given.
    Capacity,
    /// The operator cannot give the node what it needs.
    Operator,
    /// Start-up waits for something.
    Starting,
    Journal,
    Recovery,
    Release,
    Datapath,
    Routing,
    Announcer,
    ApiServer,
}

/// The current problems. Each is logged when it appears.
#[derive(Clone, Default)]
pub(super) struct Problems {
    messages: Arc<Mutex<BTreeMap<Problem, String>>>,
    /// What the datapath and the CNI installer fail to install.
    pub(super) datapath: Report,
    pub(super) bgp: crate::bgp::Sessions,
}

impl Problems {
    pub(super) fn set(&self, problem: Problem, message: Option<String>) {
        let mut problems = self.messages.lock();
        let previous = problems.remove(&problem);
        match (&message, &previous) {
            _ if message == previous => {}
            (Some(message), _) if problem == Problem::Starting => info!("{message}"),
            (Some(message), _) => warn!("{message}"),
            (None, _) => info!(?problem, "resolved"),
        }
        problems.extend(message.map(|message| (problem, message)));
    }

    /// Sets a problem to the error of `result`, or clears it.
    pub(super) fn report<T>(&self, problem: Problem, result: anyhow::Result<T>) -> Option<T> {
        self.set(
            problem,
            result.as_ref().err().map(|error| format!("{error:#}")),
        );
        result.ok()
    }

    pub(super) fn get(&self, problem: Problem) -> Option<String> {
        self.messages.lock().get(&problem).cloned()
    }

    pub(super) fn count(&self) -> usize {
        self.messages.lock().len() + self.datapath.messages().len()
    }

    /// The health report, without allocations.
    pub(super) fn health(&self) -> Health {
        let mut problems = Vec::from_iter(self.messages.lock().clone());
        let of_datapath = self.datapath.messages().into_iter();
        problems.extend(of_datapath.map(|message| (Problem::Datapath, message)));
        let status = |is_selected: fn(Problem) -> bool| {
            let messages = problems.iter().filter(|(problem, _)| is_selected(*problem));
            let msg = messages
                .map(|(_, message)| message.as_str())
                .collect::<Vec<_>>()
                .join("; ");
            ComponentStatus {
                state: if msg.is_empty() { "Ok" } else { "Warning" }.into(),
                msg,
            }
        };
        Health {
            cilium: status(|problem| problem != Problem::ApiServer),
            kubernetes: status(|problem| problem == Problem::ApiServer),
            ipam: IpamStatus::default(),
            connectivity: self.datapath.connectivity(),
            bgp: self.bgp.status(),
            network_policy: None,
            failures: self.datapath.failures(),
        }
    }
}

/// The node's own addresses, by owner and family.
pub(super) type Reserved = BTreeMap<(&'static str, Family), IpAddr>;

/// What the agent's tasks share.
pub(super) struct State {
    pub(super) settings: Settings,
    pub(super) problems: Problems,
    /// A copy of the allocator's reservations, which saves each request a search.
    pub(super) reserved: Mutex<Reserved>,
    /// The version that the capacity is from.
    pub(super) cilium_node: Mutex<Option<Arc<CiliumNode>>>,
    /// By pool: why one of its listed blocks is not used.
    pub(super) refused_blocks: Mutex<BTreeMap<String, String>>,
    /// The pods with recovered addresses, and whether each has had an ADD since.
    pub(super) recovered_pods: Mutex<BTreeMap<String, bool>>,
    pub(super) policy_status: Mutex<NetworkPolicyStatus>,
    /// The journal is absent during restore, so that a refused or interrupted start leaves the file as it was.
    allocator: Mutex<(Allocator, Option<JournalFile>)>,
    changes: watch::Sender<()>,
}

/// Notes whether a call has changed anything.
struct Recorder<'a> {
    file: Option<&'a mut JournalFile>,
    has_changed: bool,
}

impl Journal for Recorder<'_> {
    fn append(&mut self, record: &Record) -> io::Result<()> {
        self.has_changed = true;
        self.file
            .as_mut()
            .map_or(Ok(()), |file| file.append(record))
    }
}

impl State {
    pub(super) fn new(settings: Settings, problems: Problems, allocator: Allocator) -> Self {
        Self {
            settings,
            problems,
            reserved: Mutex::default(),
            cilium_node: Mutex::default(),
            refused_blocks: Mutex::default(),
            recovered_pods: Mutex::default(),
            policy_status: Mutex::default(),
            allocator: Mutex::new((allocator, None)),
            changes: watch::Sender::new(()),
        }
    }

    pub(super) fn read<T>(&self, read: impl FnOnce(&Allocator) -> T) -> T {
        read(&self.allocator.lock().0)
    }

    /// Runs `change` atomically, and notifies the subscribers if it has journaled something.
    pub(super) fn change<T>(
        &self,
        change: impl FnOnce(&mut Allocator, &mut dyn Journal) -> T,
    ) -> T {
        let (allocator, file) = &mut *self.allocator.lock();
        let mut recorder = Recorder {
            file: file.as_mut(),
            has_changed: false,
        };
        let result = change(allocator, &mut recorder);
        if recorder.has_changed {
            self.notify();
        }
        if let Some(compacted) = file
            .as_mut()
            .and_then(|file| file.compact_if_due(|| allocator.snapshot()))
        {
            let message = compacted
                .err()
                .map(|error| format!("failed to compact the journal: {error}"));
            self.problems.set(Problem::Journal, message);
        }
        result
    }

    /// Wakes the subscribers.
    pub(super) fn notify(&self) {
        self.changes.send_replace(());
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Writes the restored state to disk. Only from now on may addresses be assigned and blocks be released.
    pub(super) fn finish_restore(&self, header: Header) -> io::Result<()> {
        let (allocator, file) = &mut *self.allocator.lock();
        *file = Some(JournalFile::create(
            &self.settings.state_dir,
            header,
            &allocator.snapshot(),
        )?);
        Ok(())
    }

    pub(super) fn is_restored(&self) -> bool {
        self.allocator.lock().1.is_some()
    }

    /// The node's own addresses of one owner, IPv4 first.
    pub(super) fn reserved_for(&self, owner: &'static str) -> Vec<IpAddr> {
        let reserved = self.reserved.lock();
        Family::ALL
            .into_iter()
            .filter_map(|family| reserved.get(&(owner, family)).copied())
            .collect()
    }

    pub(super) fn router(&self, family: Family) -> Option<IpAddr> {
        self.reserved.lock().get(&(ROUTER, family)).copied()
    }

    pub(super) fn health(&self) -> Health {
        let ipam = self.read(|allocator| {
            let labels = |family| {
                let of_family = allocator
                    .allocations()
                    .filter(|allocation| allocation.family() == family);
                of_family.map(|allocation| allocation.label()).collect()
            };
            IpamStatus {
                status: if self.settings.reserved.is_empty() {
                    "delegated to plugin".into()
                } else {
                    allocator.status_text()
                },
                ipv4: labels(Family::Ipv4),
                ipv6: labels(Family::Ipv6),
                allocations: allocator
                    .allocations()
                    .map(|allocation| (allocation.label(), allocation.owner_text()))
                    .collect(),
                mode: self.settings.mode.to_string(),
                pools: allocator.usage(),
            }
        });
        Health {
            ipam,
            network_policy: self
                .settings
                .enforces_network_policy()
                .then(|| NetworkPolicyStatus {
                    enforces_cilium_policy: true,
                    ..self.policy_status.lock().clone()
                }),
            ..self.problems.health()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn datapath_errors_are_problems_while_they_last() {
        let problems = Problems::default();
        let log = problems.datapath.clone();
        log.set_errors("routes", ["a", "b"]);
        let ComponentStatus { state, msg } = problems.health().cilium;
        assert_eq!((&*state, problems.count()), ("Warning", 1));
        assert_eq!(msg, "failed to configure the node (routes): a, and 1 more");
        log.set_errors("routes", None::<&str>);
        assert_eq!(
            (&*problems.health().cilium.state, problems.count()),
            ("Ok", 0)
        );
    }
}
