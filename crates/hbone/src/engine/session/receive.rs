// SPDX-License-Identifier: Apache-2.0
//! Handles received frames: validation and errors as in RFC 9113 §5 and §6, and flood limits.

mod control;

use std::time::Instant;

use http::{Response, StatusCode};

use super::fields::{self, DecodedBlock};
use super::streams::{RecvState, ResetCause, SendState, Slot, StreamEntry};
use super::{
    CurrentData, DrainState, PartialBlock, Session, SessionEvent, Violation, rst_stream,
    window_update,
};
use crate::engine::flow_control::RecvWindow;
use crate::engine::frame::{
    self, END_HEADERS, END_STREAM, FrameEvent, FrameHeader, FrameReader, FrameType, PADDED,
    PREFACE, PRIORITY, code,
};
use crate::engine::send_buffer::SendBuffer;
use crate::role::Role;

/// Maximum HEADERS and CONTINUATION frames in one field block.
const MAX_BLOCK_FRAMES: u32 = 64;

impl<U: Default> Session<U> {
    /// Processes a chunk of plaintext that starts at offset `base` of the receive buffer.
    pub(crate) fn receive(
        &mut self,
        bytes: &[u8],
        base: usize,
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        let mut at = 0;
        if self.preface < PREFACE.len() {
            let expected = &PREFACE[self.preface..];
            let count = expected.len().min(bytes.len());
            if bytes[..count] != expected[..count] {
                return Err(Violation::Protocol("not HTTP/2"));
            }
            self.preface += count;
            at = count;
        }
        let mut reader =
            std::mem::replace(&mut self.reader, FrameReader::new(self.limits.max_frame));
        let result = loop {
            let event = match reader.next_event(bytes, &mut at) {
                Ok(Some(event)) => event,
                Ok(None) => break Ok(()),
                Err(violation) => break Err(violation),
            };
            self.frames += 1;
            let step = self.on_event(event, base, now, out, events);
            reader.finish_frame();
            if step.is_err() {
                break step;
            }
            if out.overflows() {
                break Err(Violation::Flood(
                    "the peer is not reading our control frames",
                ));
            }
        };
        self.reader = reader;
        result
    }

    fn on_event(
        &mut self,
        event: FrameEvent<'_>,
        base: usize,
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        match event {
            FrameEvent::Data { at, length } => {
                if let Some(current) = &mut self.current
                    && let Some(slot) = current.slot
                    && self.streams.get(slot).reset_cause.is_none()
                {
                    current.delivered += length as u32;
                    events.push(SessionEvent::Data {
                        slot,
                        at: base + at,
                        length,
                    });
                }
                Ok(())
            }
            FrameEvent::DataStart { stream, length } => {
                self.check_no_open_block()?;
                self.on_data_start(stream, length, now, out, events)
            }
            FrameEvent::DataEnd { flags } => {
                self.on_data_end(flags, out, events);
                Ok(())
            }
            FrameEvent::Unknown => {
                self.check_no_open_block()?;
                self.floods.count_cheap(now)
            }
            FrameEvent::Frame { header, payload } => {
                if let Some(kind) = header.kind {
                    if kind != FrameType::Continuation {
                        self.check_no_open_block()?;
                    }
                    if !self.settings_seen && kind != FrameType::Settings {
                        return Err(Violation::Protocol("the first frame is not SETTINGS"));
                    }
                    self.on_frame(kind, header, payload, now, out, events)?;
                }
                Ok(())
            }
        }
    }

    fn on_frame(
        &mut self,
        kind: FrameType,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        match kind {
            FrameType::Headers => self.on_headers(header, payload, now, out, events),
            FrameType::Continuation => self.on_continuation(header, payload, now, out, events),
            FrameType::RstStream => self.on_rst_stream(header, payload, now, events),
            FrameType::Settings => self.on_settings(header, payload, now, out, events),
            FrameType::Ping => self.on_ping(header, payload, now, out),
            FrameType::GoAway => self.on_goaway(header, payload, events),
            FrameType::WindowUpdate => self.on_window_update(header, payload, now, out, events),
            FrameType::Priority if header.stream == 0 => {
                Err(Violation::Protocol("PRIORITY on stream 0"))
            }
            FrameType::Priority => {
                if payload.len() != 5 {
                    self.stream_error(header.stream, code::FRAME_SIZE_ERROR, out, events);
                }
                self.floods.count_cheap(now)
            }
            FrameType::PushPromise => Err(Violation::Protocol("PUSH_PROMISE")),
            // The reader never returns DATA as a whole frame.
            FrameType::Data => Ok(()),
        }
    }

    fn check_no_open_block(&self) -> Result<(), Violation> {
        match self.block {
            Some(_) => Err(Violation::Protocol("a frame inside a field block")),
            None => Ok(()),
        }
    }

    /// Whether the stream with this ID was never opened, so that frames for it are an error.
    pub(super) fn is_idle(&self, id: u32) -> bool {
        match (self.role, id % 2) {
            (Role::Client, 1) => id >= self.next_id,
            (Role::Server, 1) => id > self.last_peer_id,
            // Server push is disabled, so even IDs are never opened.
            _ => true,
        }
    }

    fn on_data_start(
        &mut self,
        stream: u32,
        length: u32,
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        if !self.settings_seen {
            return Err(Violation::Protocol("the first frame is not SETTINGS"));
        }
        let Some(remaining) = self.recv_window.checked_sub(length) else {
            return Err(Violation::FlowControl(
                "more DATA than the connection's window",
            ));
        };
        self.recv_window = remaining;
        // Replenish the connection window at once: the stream windows already bound buffering.
        if self.recv_window < self.limits.connection_window / 2 {
            let credit = self.limits.connection_window - self.recv_window;
            self.recv_window += credit;
            window_update(out, 0, credit);
        }
        let mut slot = self.streams.slot(stream);
        match slot {
            None if self.is_idle(stream) => {
                return Err(Violation::Protocol("DATA on an idle stream"));
            }
            None => self.floods.count_cheap(now)?,
            Some(found) => {
                let entry = self.streams.get_mut(found);
                let error = match entry.receiving {
                    RecvState::AwaitingResponse => Some(code::PROTOCOL_ERROR),
                    RecvState::Ended => Some(code::STREAM_CLOSED),
                    RecvState::Open if !entry.window.on_received(length) => {
                        Some(code::FLOW_CONTROL_ERROR)
                    }
                    RecvState::Open => None,
                };
                if let Some(code) = error {
                    self.stream_error(stream, code, out, events);
                    slot = None;
                }
            }
        }
        if length == 0 {
            self.floods.count_cheap(now)?;
        }
        self.current = Some(CurrentData {
            slot,
            length,
            delivered: 0,
        });
        Ok(())
    }

    fn on_data_end(&mut self, flags: u8, out: &mut SendBuffer, events: &mut Vec<SessionEvent>) {
        let Some(CurrentData {
            slot: Some(slot),
            length,
            delivered,
        }) = self.current.take()
        else {
            return;
        };
        let entry = self.streams.get_mut(slot);
        if length > delivered
            && entry.reset_cause.is_none()
            && let Some(credit) = entry.window.on_padding(length - delivered)
        {
            window_update(out, entry.id, credit);
        }
        if flags & END_STREAM != 0 {
            self.on_end_stream(slot, events);
        }
    }

    fn on_end_stream(&mut self, slot: Slot, events: &mut Vec<SessionEvent>) {
        let entry = self.streams.get_mut(slot);
        entry.receiving = RecvState::Ended;
        if entry.is_closed() {
            let id = entry.id;
            self.streams.close(id);
        }
        events.push(SessionEvent::Ended { slot });
    }

    fn on_headers(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        if header.stream == 0 {
            return Err(Violation::Protocol("HEADERS on stream 0"));
        }
        let block = unpad(header, payload)?;
        let end_stream = header.has(END_STREAM);
        if header.has(END_HEADERS) {
            return self.on_field_block(header.stream, end_stream, block, now, out, events);
        }
        self.block = Some(PartialBlock {
            stream: header.stream,
            end_stream,
            bytes: block.to_vec(),
            frames: 1,
        });
        Ok(())
    }

    fn on_continuation(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        let Some(mut block) = self.block.take() else {
            return Err(Violation::Protocol("CONTINUATION without HEADERS"));
        };
        if block.stream != header.stream {
            return Err(Violation::Protocol("CONTINUATION on a different stream"));
        }
        block.frames += 1;
        if block.frames > MAX_BLOCK_FRAMES
            || block.bytes.len() + payload.len() > frame::MAX_BUFFERED_PAYLOAD
        {
            return Err(Violation::Flood(
                "field block too large or in too many frames",
            ));
        }
        block.bytes.extend_from_slice(payload);
        if header.has(END_HEADERS) {
            let (stream, end_stream) = (block.stream, block.end_stream);
            return self.on_field_block(stream, end_stream, &block.bytes, now, out, events);
        }
        self.block = Some(block);
        Ok(())
    }

    fn on_field_block(
        &mut self,
        stream: u32,
        end_stream: bool,
        block: &[u8],
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        match self.streams.slot(stream) {
            Some(slot) => self.on_response(slot, end_stream, block, out, events),
            None if self.role == Role::Server && stream % 2 == 1 && stream > self.last_peer_id => {
                self.last_peer_id = stream;
                self.on_request(stream, end_stream, block, now, out, events)
            }
            None if self.is_idle(stream) => Err(Violation::Protocol("HEADERS on an idle stream")),
            None => {
                fields::skip(&mut self.decoder, block)?;
                self.floods.count_cheap(now)
            }
        }
    }

    /// Handles the field block that opens a stream.
    fn on_request(
        &mut self,
        stream: u32,
        end_stream: bool,
        block: &[u8],
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        let draining = matches!(self.draining, DrainState::RefusingAbove(last) if stream > last);
        let max_streams = self.limits.max_streams as usize;
        // Streams that the client reset count until they are released, or rapid resets would bypass the limit.
        if draining
            || self.streams.active() >= max_streams
            || self.streams.allocated() >= max_streams * 2
        {
            fields::skip(&mut self.decoder, block)?;
            rst_stream(out, stream, code::REFUSED_STREAM);
            return self.floods.count_aborted(now);
        }
        let max_list = self.limits.max_header_list as usize;
        match fields::read_request(&mut self.decoder, block, max_list)? {
            DecodedBlock::Valid(request) => {
                let window = RecvWindow::new(self.limits.windows.initial, now);
                let mut entry =
                    StreamEntry::new(stream, self.peer.initial_window, window, U::default());
                entry.receiving = if end_stream {
                    RecvState::Ended
                } else {
                    RecvState::Open
                };
                let slot = self.streams.insert(entry);
                let request = Box::new(request);
                events.push(SessionEvent::Request { slot, request });
                if end_stream {
                    events.push(SessionEvent::Ended { slot });
                }
                Ok(())
            }
            DecodedBlock::Malformed => {
                rst_stream(out, stream, code::PROTOCOL_ERROR);
                self.floods.count_aborted(now)
            }
            DecodedBlock::TooLong => {
                let mut response = Response::new(());
                *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
                self.begin_block();
                fields::write_response(&response, &mut self.scratch);
                self.send_block(stream, END_STREAM, out);
                rst_stream(out, stream, code::NO_ERROR);
                self.floods.count_aborted(now)
            }
        }
    }

    /// Handles a field block on an existing stream. Only the response to our request, or a rejection's trailers, are
    /// valid.
    fn on_response(
        &mut self,
        slot: Slot,
        end_stream: bool,
        block: &[u8],
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        let entry = self.streams.get_mut(slot);
        let id = entry.id;
        if self.role == Role::Server || entry.receiving != RecvState::AwaitingResponse {
            let rejected =
                entry.sending == SendState::AwaitingResponse && entry.receiving == RecvState::Open;
            fields::skip(&mut self.decoder, block)?;
            if rejected && self.role == Role::Client && end_stream {
                // Trailers of a non-2xx response.
                self.on_end_stream(slot, events);
            } else {
                // Only DATA is allowed on a connected stream (RFC 9113 §8.5).
                self.stream_error(id, code::PROTOCOL_ERROR, out, events);
            }
            return Ok(());
        }
        let max_list = self.limits.max_header_list as usize;
        let response = match fields::read_response(&mut self.decoder, block, max_list)? {
            DecodedBlock::Valid(response) => response,
            DecodedBlock::Malformed | DecodedBlock::TooLong => {
                self.stream_error(id, code::PROTOCOL_ERROR, out, events);
                return Ok(());
            }
        };
        if response.status().is_informational() {
            if end_stream {
                self.stream_error(id, code::PROTOCOL_ERROR, out, events);
            }
            return Ok(());
        }
        let entry = self.streams.get_mut(slot);
        entry.receiving = RecvState::Open;
        if response.status().is_success() {
            entry.sending = SendState::Open;
        }
        let response = Box::new(response);
        events.push(SessionEvent::Response { slot, response });
        if end_stream {
            self.on_end_stream(slot, events);
        }
        Ok(())
    }

    /// Resets one stream for a stream error by the peer (RFC 9113 §5.4.2).
    pub(super) fn stream_error(
        &mut self,
        id: u32,
        code: u32,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) {
        rst_stream(out, id, code);
        if let Some(slot) = self.streams.slot(id) {
            self.streams.get_mut(slot).reset_cause = Some(ResetCause::StreamError { code });
            self.streams.close(id);
            events.push(SessionEvent::Reset { slot });
        }
    }
}

/// The field block of a HEADERS frame, without padding and priority (RFC 9113 §6.2).
fn unpad(header: FrameHeader, mut payload: &[u8]) -> Result<&[u8], Violation> {
    let mut padding = 0;
    if header.has(PADDED) {
        let (length, rest) = payload
            .split_first()
            .ok_or(Violation::FrameSize("padded frame without a pad length"))?;
        padding = usize::from(*length);
        payload = rest;
    }
    if header.has(PRIORITY) {
        payload = payload
            .get(5..)
            .ok_or(Violation::FrameSize("truncated priority fields"))?;
    }
    let end = payload
        .len()
        .checked_sub(padding)
        .ok_or(Violation::Protocol("more padding than payload"))?;
    Ok(&payload[..end])
}
