// SPDX-License-Identifier: Apache-2.0
//! Sans-I/O HTTP/2 state machine for tunnels (RFC 9113): CONNECT streams, flow control, settings and limits on the
//! peer.
//!
//! It consumes plaintext, the current time and calls from the streams' owners, and produces events and frames in a
//! [`SendBuffer`]. `U` is opaque per-stream data.
//!
//! ```text
//!   client:  HEADERS ──► AwaitingResponse ─ 2xx ─► Open ─ END_STREAM both ways ─► closed
//!   server:  request ──► AwaitingResponse ─ 2xx ─► Open ─ ……                        ▲
//!               RST_STREAM, GOAWAY: reset ──────────────────────────────────────────┘
//! ```
//!
//! A stream's slot stays allocated until its owner releases it, so a slot never refers to another stream.

pub(super) mod fields;
mod floods;
mod handover;
mod receive;
mod settings;
mod streams;

use std::io::{self, IoSliceMut};
use std::time::{Duration, Instant};

use http::{Request, Response};

use self::floods::FloodLimiter;
use self::settings::PeerSettings;
use self::streams::StreamTable;
pub(crate) use self::streams::{RecvState, ResetCause, SendState, Slot, StreamEntry};
use super::flow_control::{GrowthBudget, RecvWindow, WindowLimits};
use super::frame::{
    END_HEADERS, END_STREAM, FrameHeader, FrameReader, FrameType, PREFACE, Violation, code,
};
use super::hpack::{Decoder, Encoder};
use super::send_buffer::SendBuffer;
use crate::role::Role;

/// Maximum HTTP/2 flow-control window.
const MAX_WINDOW: i64 = (1 << 31) - 1;

/// Initial window size, before any SETTINGS or WINDOW_UPDATE.
const DEFAULT_WINDOW: u32 = 65_535;

/// The highest stream ID. A tunnel that approaches it is replaced.
const MAX_STREAM_ID: u32 = (1 << 31) - 1;

/// Payload of the PING whose ACK shows that the client has seen our first GOAWAY.
const DRAIN_PING: [u8; 8] = *b"culv:end";

/// Limits that this side enforces on the peer.
#[derive(Debug, Clone)]
pub(crate) struct SessionLimits {
    pub(crate) windows: WindowLimits,
    pub(crate) connection_window: u32,
    pub(crate) max_frame: u32,
    pub(crate) max_streams: u32,
    pub(crate) max_header_list: u32,
}

/// An event produced by received frames.
#[derive(Debug)]
pub(crate) enum SessionEvent {
    /// Stream data, at offset `at` of the receive buffer.
    Data {
        slot: Slot,
        at: usize,
        length: usize,
    },
    /// The peer sent END_STREAM.
    Ended { slot: Slot },
    /// The client opened a stream.
    Request {
        slot: Slot,
        request: Box<Request<()>>,
    },
    /// The server responded.
    Response {
        slot: Slot,
        response: Box<Response<()>>,
    },
    /// The stream was reset; [`StreamEntry::reset_cause`] has the cause.
    Reset { slot: Slot },
    /// The stream's send window has opened.
    WindowOpened { slot: Slot },
    /// The send window of any stream may have opened.
    AllWindowsOpened,
    /// The peer sent GOAWAY.
    GoAway,
}

/// Progress of a graceful shutdown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum DrainState {
    NotStarted,
    /// The first GOAWAY, with the maximum stream ID, was sent, followed by a PING.
    Announced,
    /// Streams above this ID are refused.
    RefusingAbove(u32),
}

/// The DATA frame that is being read.
struct CurrentData {
    slot: Option<Slot>,
    length: u32,
    delivered: u32,
}

/// An incomplete field block.
struct PartialBlock {
    stream: u32,
    end_stream: bool,
    bytes: Vec<u8>,
    frames: u32,
}

pub(crate) struct Session<U> {
    role: Role,
    limits: SessionLimits,
    reader: FrameReader,
    decoder: Decoder,
    streams: StreamTable<U>,
    peer: PeerSettings,
    /// Connection-level send window.
    send_window: i64,
    /// Connection-level receive window.
    recv_window: u32,
    budget: GrowthBudget,
    /// Bytes of the client preface received so far.
    preface: usize,
    settings_seen: bool,
    settings_sent: Instant,
    settings_acknowledged: bool,
    rtt: Duration,
    current: Option<CurrentData>,
    block: Option<PartialBlock>,
    next_id: u32,
    last_peer_id: u32,
    /// The last stream ID of the peer's GOAWAY.
    peer_goaway: Option<u32>,
    draining: DrainState,
    floods: FloodLimiter,
    /// Number of frames and DATA pieces received.
    frames: u64,
    /// The field block that is being encoded.
    scratch: Vec<u8>,
    /// Whether a field block was sent.
    block_sent: bool,
}

impl<U> Session<U> {
    /// Creates a session and queues the preface, SETTINGS and the connection's WINDOW_UPDATE.
    pub(crate) fn new(
        role: Role,
        limits: SessionLimits,
        out: &mut SendBuffer,
        now: Instant,
    ) -> Self {
        if role == Role::Client {
            out.raw(PREFACE);
        }
        settings::send(role, &limits, out);
        if limits.connection_window > DEFAULT_WINDOW {
            window_update(out, 0, limits.connection_window - DEFAULT_WINDOW);
        }
        Self {
            role,
            reader: FrameReader::new(limits.max_frame),
            decoder: Decoder::new(0),
            streams: StreamTable::new(),
            peer: PeerSettings::default(),
            send_window: i64::from(DEFAULT_WINDOW),
            recv_window: limits.connection_window.max(DEFAULT_WINDOW),
            budget: GrowthBudget::default(),
            preface: match role {
                Role::Client => PREFACE.len(),
                Role::Server => 0,
            },
            settings_seen: false,
            settings_sent: now,
            settings_acknowledged: false,
            rtt: Duration::ZERO,
            current: None,
            block: None,
            next_id: 1,
            last_peer_id: 0,
            peer_goaway: None,
            draining: DrainState::NotStarted,
            floods: FloodLimiter::new(now),
            frames: 0,
            scratch: Vec::new(),
            block_sent: false,
            limits,
        }
    }

    /// Whether a new stream may be opened: no GOAWAY was received and stream IDs remain.
    pub(crate) fn may_open(&self) -> bool {
        self.peer_goaway.is_none() && self.next_id < MAX_STREAM_ID - 2
    }

    /// The peer's SETTINGS_MAX_CONCURRENT_STREAMS.
    pub(crate) fn peer_max_streams(&self) -> usize {
        self.peer.max_streams as usize
    }

    /// Number of frames and DATA pieces received.
    pub(crate) fn frames(&self) -> u64 {
        self.frames
    }

    /// Number of streams that their owners have not released.
    pub(crate) fn allocated(&self) -> usize {
        self.streams.allocated()
    }

    /// Number of streams that are not closed.
    pub(crate) fn active(&self) -> usize {
        self.streams.active()
    }

    pub(crate) fn entry(&mut self, slot: Slot) -> &mut StreamEntry<U> {
        self.streams.get_mut(slot)
    }

    pub(crate) fn stream_data(&mut self) -> impl Iterator<Item = (Slot, &mut U)> {
        self.streams
            .iter_mut()
            .map(|(slot, entry)| (slot, &mut entry.data))
    }

    /// Sends a request. Requires [`Self::may_open`].
    pub(crate) fn open(
        &mut self,
        request: &Request<()>,
        data: U,
        out: &mut SendBuffer,
        now: Instant,
    ) -> Slot {
        let id = self.next_id;
        self.next_id += 2;
        self.begin_block();
        fields::write_request(request, &mut self.scratch);
        self.send_block(id, 0, out);
        let window = RecvWindow::new(self.limits.windows.initial, now);
        self.streams
            .insert(StreamEntry::new(id, self.peer.initial_window, window, data))
    }

    /// Sends a response. Any status other than 2xx ends the stream.
    pub(crate) fn respond(&mut self, slot: Slot, response: &Response<()>, out: &mut SendBuffer) {
        let entry = self.streams.get_mut(slot);
        if entry.reset_cause.is_some() || entry.sending != SendState::AwaitingResponse {
            return;
        }
        let id = entry.id;
        let connected = response.status().is_success();
        entry.sending = if connected {
            SendState::Open
        } else {
            SendState::Ended
        };
        let ended = entry.receiving == RecvState::Ended;
        self.begin_block();
        fields::write_response(response, &mut self.scratch);
        self.send_block(id, if connected { 0 } else { END_STREAM }, out);
        if !connected {
            if !ended {
                // The client need not send the rest (RFC 9113 §8.1).
                rst_stream(out, id, code::NO_ERROR);
                self.streams.get_mut(slot).reset_cause = Some(ResetCause::Local);
            }
            self.streams.close(id);
        }
    }

    /// Bytes that the peer's flow-control windows allow on a stream.
    pub(crate) fn send_capacity(&self, slot: Slot) -> usize {
        let entry = self.streams.get(slot);
        if entry.reset_cause.is_some() || entry.sending != SendState::Open {
            return 0;
        }
        entry.send_window.min(self.send_window).max(0) as usize
    }

    /// Sends up to `max` bytes from `read`; see [`SendBuffer::data`]. Requires a nonzero [`Self::send_capacity`].
    pub(crate) fn send(
        &mut self,
        slot: Slot,
        max: usize,
        out: &mut SendBuffer,
        read: impl FnOnce(&mut [IoSliceMut<'_>]) -> io::Result<usize>,
    ) -> io::Result<usize> {
        let max = max.min(self.send_capacity(slot));
        let entry = self.streams.get_mut(slot);
        let count = out.data(entry.id, max, self.peer.max_frame, read)?;
        entry.send_window -= count as i64;
        self.send_window -= count as i64;
        Ok(count)
    }

    /// Sends END_STREAM.
    pub(crate) fn finish(&mut self, slot: Slot, out: &mut SendBuffer) {
        let entry = self.streams.get_mut(slot);
        if entry.reset_cause.is_some() || entry.sending != SendState::Open {
            return;
        }
        entry.sending = SendState::Ended;
        let (id, closed) = (entry.id, entry.is_closed());
        out.frame(FrameHeader::new(FrameType::Data, END_STREAM, id, 0), &[]);
        if closed {
            self.streams.close(id);
        }
    }

    /// Resets a stream, unless it is already closed.
    pub(crate) fn reset(&mut self, slot: Slot, code: u32, out: &mut SendBuffer) {
        let entry = self.streams.get_mut(slot);
        if entry.is_closed() {
            return;
        }
        entry.reset_cause = Some(ResetCause::Local);
        let id = entry.id;
        rst_stream(out, id, code);
        self.streams.close(id);
    }

    /// Frees the slot of a closed stream. An open stream must be reset first.
    pub(crate) fn release(&mut self, slot: Slot) -> Option<U> {
        if let Some(current) = &mut self.current
            && current.slot == Some(slot)
        {
            // Discard the rest of the current DATA frame.
            current.slot = None;
        }
        let mut entry = self.streams.remove(slot)?;
        entry.window.close(&mut self.budget);
        Some(entry.data)
    }

    /// Records that the application consumed `count` bytes of a stream and `buffered` remain, and grants credit.
    pub(crate) fn consume(
        &mut self,
        slot: Slot,
        count: usize,
        buffered: usize,
        out: &mut SendBuffer,
        now: Instant,
    ) {
        let entry = self.streams.get_mut(slot);
        if entry.reset_cause.is_some() || entry.receiving == RecvState::Ended {
            return;
        }
        let credit = entry.window.on_consumed(
            count,
            buffered,
            now,
            self.rtt,
            &self.limits.windows,
            &mut self.budget,
        );
        if let Some(credit) = credit {
            window_update(out, entry.id, credit);
        }
    }

    /// Sends a keepalive PING.
    pub(crate) fn ping(&mut self, out: &mut SendBuffer) {
        out.frame(FrameHeader::new(FrameType::Ping, 0, 0, 8), b"culvert?");
    }

    /// Starts a graceful shutdown. Open streams continue until [`Self::drained`].
    pub(crate) fn drain(&mut self, out: &mut SendBuffer) {
        if self.draining == DrainState::NotStarted {
            self.draining = DrainState::Announced;
            go_away(out, MAX_STREAM_ID, code::NO_ERROR);
            out.frame(FrameHeader::new(FrameType::Ping, 0, 0, 8), &DRAIN_PING);
        }
    }

    /// Whether the client has acknowledged the GOAWAY and no stream is left.
    pub(crate) fn drained(&self) -> bool {
        matches!(self.draining, DrainState::RefusingAbove(_)) && self.streams.allocated() == 0
    }

    /// Sends the final GOAWAY.
    pub(crate) fn go_away(&mut self, code: u32, out: &mut SendBuffer) {
        go_away(out, self.last_peer_id, code);
    }

    fn begin_block(&mut self) {
        self.scratch.clear();
        if !std::mem::replace(&mut self.block_sent, true) {
            Encoder::first_block(&mut self.scratch);
        }
    }

    /// Queues a field block, split into frames of at most the peer's maximum size.
    fn send_block(&mut self, id: u32, flags: u8, out: &mut SendBuffer) {
        let mut kind = FrameType::Headers;
        let mut rest = &self.scratch[..];
        loop {
            let (part, tail) = rest.split_at(rest.len().min(self.peer.max_frame));
            rest = tail;
            let mut flags = if kind == FrameType::Headers { flags } else { 0 };
            if rest.is_empty() {
                flags |= END_HEADERS;
            }
            out.frame(FrameHeader::new(kind, flags, id, part.len()), part);
            if rest.is_empty() {
                break;
            }
            kind = FrameType::Continuation;
        }
    }
}

fn window_update(out: &mut SendBuffer, id: u32, credit: u32) {
    let header = FrameHeader::new(FrameType::WindowUpdate, 0, id, 4);
    out.frame(header, &credit.to_be_bytes());
}

fn rst_stream(out: &mut SendBuffer, id: u32, code: u32) {
    let header = FrameHeader::new(FrameType::RstStream, 0, id, 4);
    out.frame(header, &code.to_be_bytes());
}

fn go_away(out: &mut SendBuffer, last: u32, code: u32) {
    let mut payload = [0; 8];
    payload[..4].copy_from_slice(&last.to_be_bytes());
    payload[4..].copy_from_slice(&code.to_be_bytes());
    out.frame(FrameHeader::new(FrameType::GoAway, 0, 0, 8), &payload);
}

#[cfg(test)]
mod tests;
