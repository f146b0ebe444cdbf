// SPDX-License-Identifier: Apache-2.0
//! Moves open connections from the predecessor to the successor, over a channel of their own.
//!
//! ```text
//!  predecessor                                        successor
//!    begin: state version, descriptors ───────────►     accepts or refuses
//!    for each tunnel, and each group of relays:
//!      suspend; offer: state and sockets ─────────►     validates; accepts or refuses
//!      commit: the TLS keys ──────────────────────►     resumes
//!      or, without a commit, resume here
//!    finished: what is left, by reason ───────────►     counts it
//! ```
//!
//! The predecessor offers the channel together with its admin listeners. A successor that does not know it closes it, and
//! all connections drain. Only one batch is suspended at a time, so a connection's pause does not depend on their number.
//! [`protocol`] decides which process runs a batch.

mod channel;
mod protocol;
mod receiver;
mod sender;

use std::os::fd::AsFd;

use nix::fcntl::{FcntlArg, fcntl};
use ops::metrics::Metrics;

pub(crate) use self::receiver::receive_connections;
pub(crate) use self::sender::{TransferLimits, send_connections};

/// The socket name under which the channel is passed to the successor.
pub(crate) const CHANNEL: &str = "connections";

const MOVED: &str = "culvert_handover_connections_moved_total";
const DRAINED: &str = "culvert_handover_connections_drained_total";

/// Why connections stay in the predecessor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DrainReason {
    /// The processes have different state versions, or one of them does not move connections.
    Unsupported,
    H2Engine,
    /// Linkerd's mutual TLS, whose session state cannot be exported.
    Linkerd,
    /// It was still being opened or reset at the deadline, or another stream of its tunnel was.
    Unsettled,
    /// The successor does not serve the pod, cannot authorize the connection or has too few file descriptors.
    Refused,
}

impl DrainReason {
    const ALL: [Self; 5] = [
        Self::Unsupported,
        Self::H2Engine,
        Self::Linkerd,
        Self::Unsettled,
        Self::Refused,
    ];

    /// The `reason` label, which is also the value on the channel.
    fn label(self) -> &'static str {
        match self {
            Self::Unsupported => "unsupported",
            Self::H2Engine => "h2_engine",
            Self::Linkerd => "linkerd",
            Self::Unsettled => "unsettled",
            Self::Refused => "refused",
        }
    }

    fn from_label(label: &str) -> Self {
        let mut all = Self::ALL.into_iter();
        all.find(|reason| reason.label() == label)
            .unwrap_or(Self::Unsupported)
    }

    /// Counts connections of the predecessor. The successor does this, because it serves the metrics from now on.
    pub(crate) fn count(self, connections: u64) {
        metrics::counter!(DRAINED, "reason" => self.label()).increment(connections);
    }
}

pub(crate) fn describe_metrics(metrics: &Metrics) {
    metrics.describe(
        MOVED,
        "Connections received from the old process in a hot restart (unstable)",
    );
    metrics.describe(
        DRAINED,
        "Connections that stayed in the old process in a hot restart, by reason (unstable)",
    );
}

/// The number of file descriptors that this process has open.
fn open_descriptors() -> u64 {
    std::fs::read_dir("/proc/self/fd").map_or(0, |entries| entries.count() as u64)
}

/// Grows the descriptor table to this size. Growing blocks for an RCU grace period, so it is done before any connection
/// is suspended.
fn reserve_descriptors(size: u64, any_descriptor: &impl AsFd) {
    let highest = FcntlArg::F_DUPFD_CLOEXEC(size.try_into().unwrap_or_default());
    if let Ok(duplicate) = fcntl(any_descriptor, highest) {
        let _ = nix::unistd::close(duplicate);
    }
}
