// SPDX-License-Identifier: Apache-2.0
//! The state of a suspended tunnel, from which this or another process resumes it.
//!
//! The messages are a format between different versions of the program: never reuse a tag or change its meaning. Those
//! that hold keys or application data do not implement `Debug`.

use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use identity::{PathCertificate, PeerRole, PeerValidity, RevocationChecker};
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;

/// A tunnel that no process is running. Dropping the last copy of its sockets resets its connections.
pub struct SuspendedTunnel {
    pub state: TunnelState,
    pub keys: TunnelKeys,
    /// The tunnel's socket, then the application socket of each relayed stream.
    pub sockets: Vec<OwnedFd>,
}

/// Why a tunnel cannot be resumed.
#[derive(Debug, thiserror::Error)]
pub enum ResumeError {
    #[error("invalid tunnel state: {0}")]
    Invalid(&'static str),
    #[error("cannot register a socket: {0}")]
    Socket(#[from] io::Error),
}

/// Fails with the name of the offending field unless `is_valid`.
pub(crate) fn require(is_valid: bool, field: &'static str) -> Result<(), ResumeError> {
    is_valid.then_some(()).ok_or(ResumeError::Invalid(field))
}

/// The TLS traffic secrets. Any process with them can run the tunnel, so at most one must ever use them.
///
/// The secrets are zeroized on drop. To keep that property, decode from [`Bytes`] whose owner zeroizes itself.
#[derive(Message)]
#[prost(skip_debug)]
pub struct TunnelKeys {
    /// The TLS cipher suite identifier.
    #[prost(uint32, tag = 1)]
    pub(crate) suite: u32,
    /// Nothing has been sealed with it: suspending a tunnel sends a KeyUpdate.
    #[prost(bytes = "bytes", tag = 2)]
    pub(crate) send_secret: Bytes,
    #[prost(bytes = "bytes", tag = 3)]
    pub(crate) receive_secret: Bytes,
    #[prost(uint64, tag = 4)]
    pub(crate) receive_sequence: u64,
}

/// Everything about a tunnel except its keys and sockets.
#[derive(Message)]
#[prost(skip_debug)]
pub struct TunnelState {
    /// The peer's authenticated identity.
    #[prost(string, tag = 1)]
    pub(crate) peer: String,
    /// Empty if unknown.
    #[prost(string, tag = 2)]
    pub(crate) peer_address: String,
    /// Present on the client side only.
    #[prost(message, optional, tag = 3)]
    pub(crate) pool: Option<PoolMembership>,
    #[prost(message, required, tag = 4)]
    pub(crate) validity: ValidityState,
    #[prost(message, required, tag = 5)]
    pub(crate) session: SessionState,
    #[prost(message, repeated, tag = 6)]
    pub(crate) streams: Vec<StreamState>,
    /// Sealed records that were not written yet.
    #[prost(bytes = "bytes", tag = 7)]
    pub(crate) unsent: Bytes,
    /// Received records that were not opened yet. The last may be incomplete.
    #[prost(bytes = "bytes", tag = 8)]
    pub(crate) unopened: Bytes,
    /// An incomplete post-handshake message.
    #[prost(bytes = "vec", tag = 9)]
    pub(crate) handshake_message: Vec<u8>,
    #[prost(bool, tag = 10)]
    pub(crate) retired: bool,
    #[prost(bool, tag = 11)]
    pub(crate) has_reset: bool,
    /// Whether it is the inner tunnel of double HBONE, whose socket leads to a bridge.
    #[prost(bool, tag = 12)]
    pub(crate) is_inner: bool,
}

/// The pool key, apart from the peer's address.
#[derive(Clone, Message)]
pub(crate) struct PoolMembership {
    #[prost(string, tag = 1)]
    pub(crate) source: String,
    #[prost(string, repeated, tag = 2)]
    pub(crate) destination: Vec<String>,
    #[prost(string, tag = 3)]
    pub(crate) source_ip: String,
}

/// The expiry of a peer's authentication, and what is needed to notice its revocation.
#[derive(Message)]
pub struct ValidityState {
    /// Seconds since the Unix epoch.
    #[prost(uint64, optional, tag = 1)]
    valid_until: Option<u64>,
    #[prost(message, repeated, tag = 2)]
    path: Vec<CertificateState>,
}

#[derive(Message)]
struct CertificateState {
    #[prost(bytes = "vec", tag = 1)]
    serial: Vec<u8>,
    #[prost(bytes = "vec", tag = 2)]
    issuer_name: Vec<u8>,
    #[prost(bytes = "vec", tag = 3)]
    issuer_key: Vec<u8>,
}

impl ValidityState {
    /// `None` if the peer has just been revoked.
    pub fn export(validity: &PeerValidity) -> Option<Self> {
        let path = validity.path()?.into_iter();
        let since_epoch = |time: SystemTime| time.duration_since(SystemTime::UNIX_EPOCH);
        Some(Self {
            valid_until: (validity.valid_until())
                .map(|time| since_epoch(time).unwrap_or_default().as_secs()),
            path: path
                .map(|certificate| CertificateState {
                    serial: certificate.serial,
                    issuer_name: certificate.issuer_name,
                    issuer_key: certificate.issuer_key,
                })
                .collect(),
        })
    }

    /// Tracks the peer against this process's CRLs. A peer that they list is revoked at once.
    pub fn import(&self, role: PeerRole, revocation: Option<&RevocationChecker>) -> PeerValidity {
        let path = self.path.iter().map(|certificate| PathCertificate {
            serial: certificate.serial.clone(),
            issuer_name: certificate.issuer_name.clone(),
            issuer_key: certificate.issuer_key.clone(),
        });
        let validity = match revocation {
            Some(revocation) => revocation.register_path(role, path.collect()),
            None => PeerValidity::unconditional(),
        };
        match self.valid_until.map(Duration::from_secs) {
            Some(since_epoch) => {
                let epoch = SystemTime::UNIX_EPOCH;
                validity.until(epoch.checked_add(since_epoch).unwrap_or(epoch))
            }
            None => validity,
        }
    }
}

/// The HTTP/2 connection. It has no HPACK state: the encoder keeps none, and the decoder's table is empty once the peer
/// has acknowledged its size of 0.
#[derive(Message)]
#[prost(skip_debug)]
pub(crate) struct SessionState {
    /// Our SETTINGS, which bind the process that resumes the tunnel.
    #[prost(message, required, tag = 1)]
    pub(crate) local: SettingsState,
    #[prost(message, required, tag = 2)]
    pub(crate) peer: SettingsState,
    #[prost(uint32, tag = 3)]
    pub(crate) max_header_list: u32,
    #[prost(sint64, tag = 4)]
    pub(crate) send_window: i64,
    #[prost(uint32, tag = 5)]
    pub(crate) receive_window: u32,
    #[prost(uint64, tag = 6)]
    pub(crate) rtt_micros: u64,
    #[prost(uint32, tag = 7)]
    pub(crate) next_id: u32,
    #[prost(uint32, tag = 8)]
    pub(crate) last_peer_id: u32,
    #[prost(uint32, optional, tag = 9)]
    pub(crate) peer_goaway: Option<u32>,
    #[prost(bool, tag = 10)]
    pub(crate) goaway_announced: bool,
    #[prost(uint32, optional, tag = 11)]
    pub(crate) refusing_above: Option<u32>,
    #[prost(bool, tag = 12)]
    pub(crate) block_sent: bool,
    #[prost(message, required, tag = 13)]
    pub(crate) reader: ReaderState,
    #[prost(message, optional, tag = 14)]
    pub(crate) current_data: Option<CurrentDataState>,
}

#[derive(Message)]
pub(crate) struct SettingsState {
    #[prost(uint32, tag = 1)]
    pub(crate) initial_window: u32,
    #[prost(uint32, tag = 2)]
    pub(crate) max_frame: u32,
    #[prost(uint32, tag = 3)]
    pub(crate) max_streams: u32,
}

/// The frame that is partly read.
#[derive(Message)]
#[prost(skip_debug)]
pub(crate) struct ReaderState {
    /// 0: header, 1: pad length, 2: data, 3: padding, 4: payload of another frame, 5: unknown frame.
    #[prost(uint32, tag = 1)]
    pub(crate) expecting: u32,
    /// The encoded frame header, for 1 and 4.
    #[prost(bytes = "vec", tag = 2)]
    pub(crate) header: Vec<u8>,
    #[prost(uint32, tag = 3)]
    pub(crate) flags: u32,
    #[prost(uint32, tag = 4)]
    pub(crate) left: u32,
    #[prost(uint32, tag = 5)]
    pub(crate) padding: u32,
    #[prost(bytes = "vec", tag = 6)]
    pub(crate) partial: Vec<u8>,
}

/// The DATA frame that is partly delivered.
#[derive(Message)]
pub(crate) struct CurrentDataState {
    /// 0 if the frame is discarded.
    #[prost(uint32, tag = 1)]
    pub(crate) stream: u32,
    #[prost(uint32, tag = 2)]
    pub(crate) length: u32,
    #[prost(uint32, tag = 3)]
    pub(crate) delivered: u32,
}

#[derive(Message)]
#[prost(skip_debug)]
pub(crate) struct StreamState {
    #[prost(uint32, tag = 1)]
    pub(crate) id: u32,
    /// The HPACK block of a request that no handler has seen yet. Such a stream has no socket.
    #[prost(bytes = "vec", optional, tag = 2)]
    pub(crate) request: Option<Vec<u8>>,
    #[prost(bool, tag = 3)]
    pub(crate) send_ended: bool,
    #[prost(bool, tag = 4)]
    pub(crate) receive_ended: bool,
    /// The error code of the peer's RST_STREAM.
    #[prost(uint32, optional, tag = 5)]
    pub(crate) peer_reset: Option<u32>,
    #[prost(sint64, tag = 6)]
    pub(crate) send_window: i64,
    #[prost(message, required, tag = 7)]
    pub(crate) receive_window: WindowState,
    /// Received and not yet written to the application.
    #[prost(bytes = "bytes", repeated, tag = 8)]
    pub(crate) buffered: Vec<Bytes>,
    /// See [`Attachment`].
    #[prost(bytes = "bytes", optional, tag = 9)]
    pub(crate) attachment: Option<Bytes>,
    /// Whether its socket leads to an inner tunnel. Such a stream has no owner.
    #[prost(bool, tag = 10)]
    pub(crate) is_bridge: bool,
}

#[derive(Message)]
pub(crate) struct WindowState {
    #[prost(uint32, tag = 1)]
    pub(crate) granted: u32,
    #[prost(uint32, tag = 2)]
    pub(crate) unconsumed: u32,
    #[prost(uint32, tag = 3)]
    pub(crate) size: u32,
    #[prost(uint32, tag = 4)]
    pub(crate) charged: u32,
    #[prost(uint32, tag = 5)]
    pub(crate) consumed: u32,
    #[prost(bool, tag = 6)]
    pub(crate) unsent_limited: bool,
}

/// Where a suspended tunnel is delivered, or the reason why its sockets could not be duplicated.
pub(crate) type SuspendReply = oneshot::Sender<io::Result<SuspendedTunnel>>;

/// Lets the owner of a suspended stream add its own state. The tunnel is delivered once all of these are dropped.
#[derive(Clone)]
pub struct Attachment {
    collector: Arc<Collector>,
    stream: usize,
}

/// Holds a suspended tunnel while the owners of its streams attach their state.
pub(crate) struct Collector(Mutex<Option<(SuspendedTunnel, SuspendReply)>>);

impl Collector {
    pub(crate) fn new(tunnel: SuspendedTunnel, reply: SuspendReply) -> Arc<Self> {
        Arc::new(Self(Mutex::new(Some((tunnel, reply)))))
    }

    /// `stream` is an index into [`TunnelState::streams`].
    pub(crate) fn attachment(self: &Arc<Self>, stream: usize) -> Attachment {
        let collector = Arc::clone(self);
        Attachment { collector, stream }
    }
}

impl Drop for Collector {
    fn drop(&mut self) {
        if let Some((tunnel, reply)) = self.0.get_mut().take() {
            // If the caller is gone, dropping the tunnel resets its connections.
            let _ = reply.send(Ok(tunnel));
        }
    }
}

impl Attachment {
    /// Stores `state` with the stream; [`TunnelState::attachments`] returns it.
    pub fn set(self, state: Bytes) {
        if let Some((tunnel, _)) = &mut *self.collector.0.lock() {
            tunnel.state.streams[self.stream].attachment = Some(state);
        }
    }

    pub(crate) fn set_bridge(self) {
        if let Some((tunnel, _)) = &mut *self.collector.0.lock() {
            tunnel.state.streams[self.stream].is_bridge = true;
        }
    }
}

impl std::fmt::Debug for Attachment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Attachment").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod format_v2;
