// SPDX-License-Identifier: Apache-2.0
//! Suspends a tunnel between two iterations of its driver, and builds a driver from a suspended tunnel.

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsFd as _, OwnedFd};

use bytes::Bytes;
use http::Request;
use identity::{PeerRole, RevocationChecker};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::rustls::CipherSuite;

use super::{CloseState, Driver, limits};
use crate::config::Config;
use crate::engine::hpack::Decoder;
use crate::engine::record::{Opener, Sealer};
use crate::engine::recv_buffer::RecvBuffer;
use crate::engine::secrets::{Suite, TrafficSecret};
use crate::engine::send_buffer::SendBuffer;
use crate::engine::session::fields::{self, DecodedBlock};
use crate::engine::session::{ResetCause, Session, Slot};
use crate::engine::shared::{StreamData, StreamEvent, TunnelCore, TunnelHandle};
use crate::engine::stream::NativeStream;
use crate::error::TunnelError;
use crate::role::Role;
use crate::suspended::{
    Collector, ResumeError, StreamState, SuspendedTunnel, TunnelKeys, TunnelState, ValidityState,
    require,
};

/// What a tunnel runs over.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Unpin {
    /// Its socket, if it has one of its own.
    fn socket(&self) -> Option<&TcpStream> {
        None
    }

    /// Duplicates the socket. Fails if there is none.
    fn duplicate_socket(&mut self) -> io::Result<OwnedFd> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

impl Transport for TcpStream {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self)
    }

    fn duplicate_socket(&mut self) -> io::Result<OwnedFd> {
        self.as_fd().try_clone_to_owned()
    }
}

impl<T> Driver<T> {
    /// Whether all of the tunnel's state is in the driver, the session and the sockets, and none in a stream's task.
    pub(super) fn is_settled(&self, core: &mut TunnelCore) -> bool {
        let is_running = core.fault.is_none() && !core.aborted;
        is_running
            && core.session.is_exportable()
            && slots(core).into_iter().all(|slot| {
                let entry = core.session.entry(slot);
                let is_relayed = entry.data.suspendable && entry.data.sink.is_some();
                matches!(entry.reset_cause(), None | Some(ResetCause::Peer { .. }))
                    && (is_relayed || self.held_request(slot).is_some())
            })
    }

    /// Whether it is the inner tunnel of double HBONE.
    pub(crate) fn is_inner(&self) -> bool {
        self.close_mode == super::CloseMode::WaitForPeer
    }

    fn held_request(&self, slot: Slot) -> Option<&Request<()>> {
        let held = self.requests.iter().find(|(held, _)| *held == slot);
        held.map(|(_, request)| &**request)
    }
}

impl<T: Transport> Driver<T> {
    /// Answers the request to suspend the tunnel. If it succeeds, the driver has no keys and does no more I/O, and its
    /// next event is the end.
    pub(crate) fn suspend(&mut self) {
        let handle = self.handle.clone();
        let core = &mut *handle.lock();
        // A stream on another thread may have acted since the driver's event.
        if !self.is_settled(core) {
            return;
        }
        let Some(reply) = core.suspend.take() else {
            return;
        };
        // Dropping the reply reports the tunnel as closed, which a revoked one is about to be.
        let Some(validity) = ValidityState::export(&self.validity) else {
            return;
        };
        let slots = slots(core);
        let sockets = match self.duplicate_sockets(core, &slots) {
            Ok(sockets) => sockets,
            Err(error) => return drop(reply.send(Err(error))),
        };
        let (unsent, send_secret) = core.out.export();
        let streams = slots.iter().map(|slot| self.export_stream(core, *slot));
        let streams = streams.collect();
        let (opener, unopened, handshake_message) = self.input.parts();
        let (suite, receive_secret, receive_sequence) = opener.export();
        let tunnel = SuspendedTunnel {
            state: TunnelState {
                validity,
                session: core.session.export(),
                streams,
                unsent,
                unopened: Bytes::copy_from_slice(unopened),
                handshake_message: std::mem::take(handshake_message),
                retired: core.retired,
                has_reset: core.has_reset,
                is_inner: self.is_inner(),
                ..TunnelState::default()
            },
            keys: TunnelKeys {
                suite: suite.id().into(),
                send_secret,
                receive_secret,
                receive_sequence,
            },
            sockets,
        };
        let collector = Collector::new(tunnel, reply);
        for (index, slot) in slots.into_iter().enumerate() {
            let data = &mut core.session.entry(slot).data;
            if data.sink.take().is_some() {
                let event = StreamEvent::Suspended(collector.attachment(index));
                data.event = Some(Box::new(event));
            }
        }
        self.requests.clear();
        self.close_state = CloseState::Closed;
        core.fail(TunnelError::closed());
    }

    fn duplicate_sockets(
        &mut self,
        core: &mut TunnelCore,
        slots: &[Slot],
    ) -> io::Result<Vec<OwnedFd>> {
        let mut sockets = vec![self.io.duplicate_socket()?];
        for slot in slots {
            if let Some(sink) = &core.session.entry(*slot).data.sink {
                sockets.push(sink.socket.as_fd().try_clone_to_owned()?);
            }
        }
        Ok(sockets)
    }

    fn export_stream(&self, core: &mut TunnelCore, slot: Slot) -> StreamState {
        let entry = core.session.entry(slot);
        let buffered = entry.data.buffered.take();
        StreamState {
            request: self.held_request(slot).map(|request| {
                let mut block = Vec::new();
                fields::write_request(request, &mut block);
                block
            }),
            buffered: buffered.map_or(Vec::new(), |chunks| chunks.into_vec()),
            ..entry.export()
        }
    }
}

/// A driver and its relayed streams with their application sockets.
type Resumed = (Driver<TcpStream>, Vec<(NativeStream, TcpStream)>);

impl Driver<TcpStream> {
    /// Continues a suspended tunnel on the current runtime.
    pub(crate) fn resume(
        role: Role,
        tunnel: SuspendedTunnel,
        revocation: Option<&RevocationChecker>,
        config: &Config,
    ) -> Result<Resumed, ResumeError> {
        let SuspendedTunnel {
            mut state,
            keys,
            sockets,
        } = tunnel;
        let Imported {
            mut session,
            slots,
            requests,
        } = import(role, &state, config)?;
        let (sealer, opener) = import_keys(&keys).ok_or(ResumeError::Invalid("keys"))?;
        let mut sockets = sockets.into_iter();
        let mut next_socket = || {
            let socket = sockets.next().ok_or(ResumeError::Invalid("socket count"))?;
            Ok::<_, ResumeError>(TcpStream::from_std(socket.into())?)
        };
        let io = next_socket()?;
        let mut relayed = Vec::new();
        for (stream, slot) in state.streams.iter().zip(slots) {
            // Copied, because the chunks may be slices of one large message.
            for chunk in &stream.buffered {
                let buffered = session.entry(slot).data.buffered.get_or_insert_default();
                buffered.push(Bytes::copy_from_slice(chunk));
            }
            if stream.request.is_none() {
                relayed.push((slot, next_socket()?));
            }
        }
        let mut out = SendBuffer::import(sealer, config.records_per_key, &state.unsent);
        // TLS libraries limit the number of key updates with no data between them.
        session.ping(&mut out);
        let handle = TunnelHandle::new(session, out);
        {
            let mut core = handle.lock();
            (core.retired, core.has_reset) = (state.retired, state.has_reset);
        }
        let mut input = RecvBuffer::new(opener, &state.unopened, role == Role::Client);
        *input.parts().2 = std::mem::take(&mut state.handshake_message);
        let peer_role = match role {
            Role::Client => PeerRole::Server,
            Role::Server => PeerRole::Client,
        };
        let validity = state.validity.import(peer_role, revocation);
        let streams = (relayed.into_iter())
            .map(|(slot, socket)| (NativeStream::new(handle.clone(), slot, role), socket))
            .collect();
        let mut driver = Self::from_parts(io, role, handle, input, validity, config);
        driver.requests = requests;
        if state.is_inner {
            driver.close_mode = super::CloseMode::WaitForPeer;
        }
        Ok((driver, streams))
    }
}

/// Checks everything that [`Driver::resume`] requires of the state.
pub(crate) fn check_state(
    role: Role,
    state: &TunnelState,
    config: &Config,
) -> Result<(), ResumeError> {
    import(role, state, config).map(drop)
}

struct Imported {
    session: Session<StreamData>,
    /// In the order of the state's streams.
    slots: Vec<Slot>,
    requests: VecDeque<(Slot, Box<Request<()>>)>,
}

fn import(role: Role, state: &TunnelState, config: &Config) -> Result<Imported, ResumeError> {
    let (session, slots) =
        Session::import(role, limits(role, config), &state.session, &state.streams)?;
    let mut requests = VecDeque::new();
    for (stream, slot) in state.streams.iter().zip(&slots) {
        let Some(block) = &stream.request else {
            continue;
        };
        require(role == Role::Server, "request on the client side")?;
        let max_list = state.session.max_header_list as usize;
        match fields::read_request(&mut Decoder::new(0), block, max_list) {
            Ok(DecodedBlock::Valid(request)) => requests.push_back((*slot, Box::new(request))),
            _ => return Err(ResumeError::Invalid("request")),
        }
    }
    Ok(Imported {
        session,
        slots,
        requests,
    })
}

fn import_keys(keys: &TunnelKeys) -> Option<(Sealer, Opener)> {
    let suite = Suite::from_rustls(CipherSuite::from(u16::try_from(keys.suite).ok()?))?;
    let send = TrafficSecret::new(suite, &keys.send_secret)?;
    let receive = TrafficSecret::new(suite, &keys.receive_secret)?;
    let sequence = Some(keys.receive_sequence).filter(|sequence| *sequence < 1 << 63)?;
    Some((Sealer::new(send), Opener::import(receive, sequence)))
}

fn slots(core: &mut TunnelCore) -> Vec<Slot> {
    core.session.stream_data().map(|(slot, _)| slot).collect()
}
