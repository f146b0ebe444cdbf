// SPDX-License-Identifier: Apache-2.0
//! What ztunnel and ingress gateways share for UDP: the counters of datagrams, and the idle time of a flow.

use std::cell::RefCell;
use std::io;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use hbone::datagrams::SendQueue;
use ops::metrics::Metrics;
use tokio::net::UdpSocket;

const DROPPED: &str = "culvert_udp_datagrams_dropped_total";
const EVICTED: &str = "culvert_udp_flows_evicted_total";

/// How often a flow checks its idle time and its route. After a failure, a flow drops datagrams for as long.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy)]
pub enum DropReason {
    /// The tunnel does not keep up.
    QueueFull,
    /// The flow was denied, has failed or has ended.
    NoFlow,
    /// It came in plaintext, with the addresses of a tunnelled flow.
    Plaintext,
    /// The kernel did not take it.
    SendFailed,
}

pub fn describe_metrics(metrics: &Metrics) {
    metrics.describe(DROPPED, "UDP datagrams that the proxy dropped");
    metrics.describe(
        EVICTED,
        "UDP flows that were closed at the limit, to admit a new one",
    );
}

pub fn count_dropped(reason: DropReason, count: usize) {
    let reason = match reason {
        DropReason::QueueFull => "queue_full",
        DropReason::NoFlow => "no_flow",
        DropReason::Plaintext => "plaintext",
        DropReason::SendFailed => "send_failed",
    };
    if count > 0 {
        metrics::counter!(DROPPED, "reason" => reason).increment(count as u64);
    }
}

pub fn count_eviction() {
    metrics::counter!(EVICTED).increment(1);
}

/// When a flow last had a datagram.
#[derive(Debug)]
pub struct Activity(AtomicU64);

impl Default for Activity {
    fn default() -> Self {
        Self(AtomicU64::new(now_micros()))
    }
}

impl Activity {
    pub fn touch(&self) {
        self.0.store(now_micros(), Ordering::Relaxed);
    }

    /// Lower for a flow that has been idle for longer.
    pub fn rank(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Completes when the flow has been idle for `limit`, or its route is no longer current.
    pub async fn expired(&self, limit: Duration, mut is_current: impl FnMut() -> bool) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if Duration::from_micros(now_micros().saturating_sub(self.rank())) >= limit
                || !is_current()
            {
                return;
            }
        }
    }
}

fn now_micros() -> u64 {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    START.elapsed().as_micros() as u64
}

thread_local! {
    /// Shared by the flows of a thread, so that an idle one holds no buffer.
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 1 << 16]);
}

/// Sends a flow's datagrams from a connected socket, and passes the replies to `deliver`, until the socket fails.
pub async fn relay(socket: &UdpSocket, queue: &SendQueue, deliver: impl Fn(&[u8])) -> io::Error {
    let send = async {
        loop {
            for payload in queue.next().await.payloads() {
                count_dropped(
                    DropReason::SendFailed,
                    socket.send(payload).await.is_err().into(),
                );
            }
        }
    };
    let receive = async {
        loop {
            if let Err(error) = socket.readable().await {
                return error;
            }
            // An error is an ICMP message about an earlier datagram, after which the flow goes on.
            READ_BUFFER.with_borrow_mut(|buffer| {
                socket
                    .try_recv(buffer)
                    .map(|length| deliver(&buffer[..length]))
                    .ok()
            });
            tokio::task::coop::consume_budget().await;
        }
    };
    tokio::select! {
        error = send => error,
        error = receive => error,
    }
}
