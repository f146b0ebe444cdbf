// SPDX-License-Identifier: Apache-2.0
//! Handles received control frames: RST_STREAM, SETTINGS, PING, GOAWAY and WINDOW_UPDATE.

use std::time::Instant;

use crate::engine::frame::{ACK, FrameHeader, FrameType, code};
use crate::engine::send_buffer::SendBuffer;
use crate::engine::session::streams::{ResetCause, SendState};
use crate::engine::session::{
    DRAIN_PING, DrainState, MAX_WINDOW, Session, SessionEvent, Violation, go_away,
};
use crate::role::Role;

impl<U: Default> Session<U> {
    pub(super) fn on_rst_stream(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        let Ok(code) = payload.try_into().map(u32::from_be_bytes) else {
            return Err(Violation::FrameSize("RST_STREAM"));
        };
        let Some(slot) = self.streams.slot(header.stream) else {
            if self.is_idle(header.stream) {
                return Err(Violation::Protocol("RST_STREAM on an idle stream"));
            }
            return self.floods.count_cheap(now);
        };
        let entry = self.streams.get_mut(slot);
        let awaiting_response = entry.sending == SendState::AwaitingResponse;
        entry.reset_cause = Some(ResetCause::Peer { code });
        self.streams.close(header.stream);
        events.push(SessionEvent::Reset { slot });
        if awaiting_response && self.role == Role::Server {
            self.floods.count_aborted(now)?;
        }
        Ok(())
    }

    pub(super) fn on_settings(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        if header.stream != 0 {
            return Err(Violation::Protocol("SETTINGS on a nonzero stream"));
        }
        if header.has(ACK) {
            if !payload.is_empty() {
                return Err(Violation::FrameSize("SETTINGS"));
            }
            if !self.settings_seen {
                return Err(Violation::Protocol("the first frame is not SETTINGS"));
            }
            if !self.settings_acknowledged {
                self.settings_acknowledged = true;
                self.rtt = now.duration_since(self.settings_sent);
                self.decoder.settings_acknowledged();
            }
            return self.floods.count_cheap(now);
        }
        self.settings_seen = true;
        let growth = self.peer.apply(self.role, payload)?;
        if growth != 0 {
            for (_, entry) in self.streams.iter_mut() {
                entry.send_window += growth;
                if entry.send_window > MAX_WINDOW {
                    return Err(Violation::FlowControl("window exceeds 2^31-1"));
                }
            }
        }
        out.frame(FrameHeader::new(FrameType::Settings, ACK, 0, 0), &[]);
        events.push(SessionEvent::AllWindowsOpened);
        self.floods.count_acked(now)
    }

    pub(super) fn on_ping(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
        out: &mut SendBuffer,
    ) -> Result<(), Violation> {
        if header.stream != 0 {
            return Err(Violation::Protocol("PING on a nonzero stream"));
        }
        if payload.len() != 8 {
            return Err(Violation::FrameSize("PING"));
        }
        if !header.has(ACK) {
            out.frame(FrameHeader::new(FrameType::Ping, ACK, 0, 8), payload);
            return self.floods.count_acked(now);
        }
        if payload == DRAIN_PING && self.draining == DrainState::Announced {
            self.draining = DrainState::RefusingAbove(self.last_peer_id);
            go_away(out, self.last_peer_id, code::NO_ERROR);
        }
        self.floods.count_cheap(now)
    }

    pub(super) fn on_goaway(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        if header.stream != 0 {
            return Err(Violation::Protocol("GOAWAY on a nonzero stream"));
        }
        let (Some(last), Some(code)) = (read_u32(payload, 0), read_u32(payload, 4)) else {
            return Err(Violation::FrameSize("GOAWAY"));
        };
        let last = last & !(1 << 31);
        if self.peer_goaway.is_some_and(|previous| last > previous) {
            return Err(Violation::Protocol("GOAWAY increases the last stream ID"));
        }
        self.peer_goaway = Some(last);
        if self.role == Role::Client {
            let mut unprocessed = Vec::new();
            for (slot, entry) in self.streams.iter_mut() {
                if entry.id > last && !entry.is_closed() {
                    entry.reset_cause = Some(ResetCause::GoAway { code });
                    unprocessed.push((slot, entry.id));
                }
            }
            for (slot, id) in unprocessed {
                self.streams.close(id);
                events.push(SessionEvent::Reset { slot });
            }
        }
        events.push(SessionEvent::GoAway);
        Ok(())
    }

    pub(super) fn on_window_update(
        &mut self,
        header: FrameHeader,
        payload: &[u8],
        now: Instant,
        out: &mut SendBuffer,
        events: &mut Vec<SessionEvent>,
    ) -> Result<(), Violation> {
        let Ok(increment) = payload.try_into().map(u32::from_be_bytes) else {
            return Err(Violation::FrameSize("WINDOW_UPDATE"));
        };
        let credit = i64::from(increment & !(1 << 31));
        if header.stream == 0 {
            if credit == 0 {
                return Err(Violation::Protocol("WINDOW_UPDATE with a zero increment"));
            }
            let blocked = self.send_window <= 0;
            self.send_window += credit;
            if self.send_window > MAX_WINDOW {
                return Err(Violation::FlowControl("window exceeds 2^31-1"));
            }
            if blocked {
                events.push(SessionEvent::AllWindowsOpened);
            }
            return self.floods.count_cheap(now);
        }
        match self.streams.slot(header.stream) {
            None if self.is_idle(header.stream) => {
                return Err(Violation::Protocol("WINDOW_UPDATE on an idle stream"));
            }
            None => {}
            Some(_) if credit == 0 => {
                self.stream_error(header.stream, code::PROTOCOL_ERROR, out, events);
            }
            Some(slot) => {
                let entry = self.streams.get_mut(slot);
                let blocked = entry.send_window <= 0;
                entry.send_window += credit;
                if entry.send_window > MAX_WINDOW {
                    self.stream_error(header.stream, code::FLOW_CONTROL_ERROR, out, events);
                } else if blocked {
                    events.push(SessionEvent::WindowOpened { slot });
                }
            }
        }
        self.floods.count_cheap(now)
    }
}

fn read_u32(bytes: &[u8], at: usize) -> Option<u32> {
    let chunk = bytes.get(at..at + 4)?.first_chunk()?;
    Some(u32::from_be_bytes(*chunk))
}
