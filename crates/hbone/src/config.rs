// SPDX-License-Identifier: Apache-2.0
//! Tunnel limits and timeouts. Istio's environment variables for them are parsed by the binaries, not here.

use std::time::Duration;

const KIB: u32 = 1024;
const MIB: u32 = 1024 * KIB;

/// Maximum HTTP/2 flow-control window (RFC 9113 §6.9.1).
const MAX_WINDOW: u32 = (1 << 31) - 1;

/// Tunnel limits and timeouts, for both client and server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// The TLS and HTTP/2 implementation to use.
    pub engine: Engine,
    /// Initial stream window, in bytes. The native engine grows it up to [`stream_window`](Self::stream_window) while
    /// the application keeps up, and shrinks it when the application stalls.
    pub initial_window: u32,
    /// Total growth beyond the initial window allowed to the streams of one tunnel, in bytes.
    pub tunnel_window_budget: usize,
    /// Total growth beyond the initial window allowed to all streams of the process, in bytes.
    pub process_window_budget: usize,
    /// TLS records sealed with one key before a KeyUpdate (RFC 8446 §5.5 allows 2^24.5).
    pub records_per_key: u64,
    /// Maximum stream window, in bytes. Also the most that is buffered for a stalled application.
    pub stream_window: u32,
    /// Minimum connection window, in bytes. The advertised window is at least the sum of all stream windows, because
    /// otherwise a few stalled streams would block the others.
    pub connection_window: u32,
    /// The largest frame accepted.
    pub max_frame: u32,
    /// Maximum bytes per stream queued for the tunnel's socket.
    pub send_buffer: usize,
    /// Maximum concurrent streams on an accepted connection.
    pub max_streams: u32,
    /// Maximum concurrent streams on an outgoing connection. A lower limit from the peer takes precedence.
    pub pool_max_streams: u32,
    /// Maximum tunnels per pool. At the limit, the least recently used one is evicted.
    pub pool_max_tunnels: usize,
    /// Whether streams get tunnels of their own from the start, and not only after the network has limited one.
    pub pool_always_spreads: bool,
    /// Idle timeout of a tunnel without streams. Additional tunnels that a burst has filled close after 1 s.
    pub pool_unused_release: Duration,
    /// Timeout for fetching the source's certificate.
    pub certificate_timeout: Duration,
    /// Timeout for the TCP connect to the peer.
    pub connect_timeout: Duration,
    /// Timeout for the TLS and HTTP/2 handshakes together, on client and server.
    pub handshake_timeout: Duration,
    /// Timeout for the CONNECT response. Longer than the peer's 10 s timeout for connecting to its application, so that
    /// the peer's error status arrives first.
    pub response_timeout: Duration,
    /// A PING is sent after this long without a read. After a second interval without a reply, the tunnel takes no new
    /// streams.
    pub ping_interval: Duration,
    /// The tunnel is closed if nothing is received for this long after the PING.
    pub ping_timeout: Duration,
}

/// The TLS record and HTTP/2 implementation behind a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Engine {
    /// Culvert's in-place implementation of TLS records and HTTP/2 frames.
    #[default]
    Native,
    /// The fallback: h2 and rustls throughout.
    H2,
}

impl Default for Config {
    fn default() -> Self {
        Self {
            engine: Engine::Native,
            initial_window: 65_535,
            tunnel_window_budget: 64 * MIB as usize,
            process_window_budget: 256 * MIB as usize,
            records_per_key: 1 << 24,
            stream_window: 4 * MIB,
            connection_window: 16 * MIB,
            max_frame: MIB,
            send_buffer: 512 * 1024,
            max_streams: 200,
            pool_max_streams: 100,
            pool_max_tunnels: 500,
            pool_always_spreads: false,
            pool_unused_release: Duration::from_secs(5 * 60),
            certificate_timeout: Duration::from_secs(10),
            connect_timeout: Duration::from_secs(10),
            handshake_timeout: Duration::from_secs(10),
            response_timeout: Duration::from_secs(15),
            ping_interval: Duration::from_secs(3),
            ping_timeout: Duration::from_secs(27),
        }
    }
}

/// h2 counts small unread frames against a budget and closes the connection when it is spent, so one slow reader of
/// single-byte writes would end all streams between two nodes. Frames are taken out of h2 on arrival and merged, so
/// their number costs no memory and the budget can be effectively unlimited.
pub(crate) const DATA_FRAME_BUDGET: usize = usize::MAX / 2;

/// Maximum streams per connection that the peer reset before they were accepted (rapid reset protection).
pub(crate) const MAX_PENDING_RESETS: usize = 1024;

/// Maximum locally reset streams tracked while the peer may still send on them. A frame for an evicted one counts as a
/// peer error, and [`MAX_ERROR_RESETS`] limits those over the tunnel's lifetime.
pub(crate) const MAX_TRACKED_RESETS: usize = 4096;

/// Maximum streams reset for peer errors before the tunnel is closed.
pub(crate) const MAX_ERROR_RESETS: usize = 65_536;

/// Maximum header list size of a response, in bytes.
pub(crate) const MAX_RESPONSE_HEADER_LIST: u32 = 16 * KIB;

/// Maximum header list size of a request, in bytes.
pub(crate) const MAX_REQUEST_HEADER_LIST: u32 = 64 * KIB;

impl Config {
    /// The connection window to advertise when `streams` may be open at once.
    pub(crate) fn connection_window_for(&self, streams: u32) -> u32 {
        self.stream_window
            .saturating_mul(streams)
            .max(self.connection_window)
            .min(MAX_WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_window_covers_every_stream_and_stays_legal() {
        let config = Config::default();
        assert_eq!(config.connection_window_for(200), 800 * MIB);
        assert_eq!(config.connection_window_for(1), 16 * MIB);
        assert_eq!(config.connection_window_for(100_000), MAX_WINDOW);
    }
}
