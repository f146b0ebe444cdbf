// SPDX-License-Identifier: Apache-2.0
//! Gives streams tunnels of their own where the network has limited a shared one.
//!
//! The streams of a tunnel have one congestion window, wait for each other's retransmissions, and are one flow for a cloud's
//! rate limit. A stream cannot change tunnels, so this helps the streams that are opened after the congestion was seen.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::tunnel::{Checkout, StreamLease, Tunnel};

/// The most tunnels that are opened for one key to spread its streams.
const MAX_TUNNELS: usize = 16;

/// How long a stream waits for a tunnel of its own before it shares one.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long streams are spread after a congestion.
const HISTORY: Duration = Duration::from_secs(5 * 60);

/// A tunnel that was congested this recently probably still carries a transfer.
const BUSY: Duration = Duration::from_secs(2);

/// The state of one key.
#[derive(Default)]
pub(super) struct Spread {
    /// When the network last limited one of its tunnels, including those that have closed.
    congested_at: Option<Instant>,
    /// The last result of [`Self::is_needed`].
    is_active: bool,
    /// Has a further reference for each tunnel that is being opened for one stream.
    connecting: Arc<()>,
}

/// The permission to open a tunnel for one stream. Several may be opened at once.
pub(super) struct OwnTunnel {
    _counted: Arc<()>,
}

pub(super) enum Choice {
    Use(StreamLease),
    Open(OwnTunnel),
}

impl Spread {
    /// Whether the streams to `peer` are spread.
    pub(super) fn is_needed(&mut self, peer: SocketAddr, tunnels: &[Arc<Tunnel>]) -> bool {
        tunnels.iter().for_each(|tunnel| self.remember(tunnel));
        let is_needed = self.congested_at.is_some_and(|at| at.elapsed() < HISTORY);
        if is_needed && !self.is_active {
            tracing::info!(%peer, "the network limits a tunnel, so new connections get tunnels of their own");
        }
        self.is_active = is_needed;
        is_needed
    }

    pub(super) fn remember(&mut self, tunnel: &Tunnel) {
        self.congested_at = self.congested_at.max(tunnel.congested_at());
    }

    /// An empty tunnel, or else a new one if `may_open`, or else the least loaded. `None` if no tunnel has room.
    pub(super) fn choose(&self, tunnels: &[Arc<Tunnel>], may_open: bool) -> Option<Choice> {
        let mut by_load = Vec::from_iter(tunnels.iter().map(|tunnel| {
            let streams = tunnel.streams();
            let is_busy =
                streams > 0 && tunnel.congested_at().is_some_and(|at| at.elapsed() < BUSY);
            ((is_busy, streams), tunnel)
        }));
        by_load.sort_by_key(|(load, _)| *load);

        let may_open =
            may_open && tunnels.len() + Arc::strong_count(&self.connecting) <= MAX_TUNNELS;
        let mut candidates = by_load
            .into_iter()
            .take_while(|((_, streams), _)| *streams == 0 || !may_open);
        let lease = candidates.find_map(|(_, tunnel)| match tunnel.checkout() {
            Checkout::Ready(lease) => Some(Choice::Use(lease)),
            Checkout::Full | Checkout::Dead => None,
        });
        lease.or_else(|| {
            let _counted = may_open.then(|| Arc::clone(&self.connecting))?;
            Some(Choice::Open(OwnTunnel { _counted }))
        })
    }
}
