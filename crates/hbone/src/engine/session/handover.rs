// SPDX-License-Identifier: Apache-2.0
//! Exports and imports the state of an HTTP/2 connection and its streams.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use super::floods::FloodLimiter;
use super::settings::{FRAME_SIZE_RANGE, PeerSettings};
use super::streams::StreamTable;
use super::{
    CurrentData, DrainState, MAX_STREAM_ID, MAX_WINDOW, RecvState, ResetCause, SendState, Session,
    SessionLimits, Slot, StreamEntry,
};
use crate::engine::flow_control::{GrowthBudget, RecvWindow};
use crate::engine::frame::{FrameReader, PREFACE};
use crate::engine::hpack::Decoder;
use crate::role::Role;
use crate::suspended::{
    CurrentDataState, ResumeError, SessionState, SettingsState, StreamState, require,
};

impl<U> StreamEntry<U> {
    /// The protocol state of a stream that this side has not reset.
    pub(in crate::engine) fn export(&self) -> StreamState {
        StreamState {
            id: self.id,
            send_ended: self.sending == SendState::Ended,
            receive_ended: self.receiving == RecvState::Ended,
            peer_reset: match self.reset_cause {
                Some(ResetCause::Peer { code }) => Some(code),
                _ => None,
            },
            send_window: self.send_window,
            receive_window: self.window.export(),
            ..StreamState::default()
        }
    }
}

impl<U: Default> Session<U> {
    /// Whether SETTINGS were exchanged and no field block is incomplete, so that HPACK has no state.
    pub(in crate::engine) fn is_exportable(&self) -> bool {
        self.settings_seen && self.settings_acknowledged && self.block.is_none()
    }

    /// The state apart from the streams. Requires [`Self::is_exportable`].
    pub(in crate::engine) fn export(&self) -> SessionState {
        SessionState {
            local: SettingsState {
                initial_window: self.limits.windows.initial,
                max_frame: self.limits.max_frame,
                max_streams: self.limits.max_streams,
            },
            peer: SettingsState {
                initial_window: self.peer.initial_window as u32,
                max_frame: self.peer.max_frame as u32,
                max_streams: self.peer.max_streams,
            },
            max_header_list: self.limits.max_header_list,
            send_window: self.send_window,
            receive_window: self.recv_window,
            rtt_micros: self.rtt.as_micros() as u64,
            next_id: self.next_id,
            last_peer_id: self.last_peer_id,
            peer_goaway: self.peer_goaway,
            goaway_announced: self.draining != DrainState::NotStarted,
            refusing_above: match self.draining {
                DrainState::RefusingAbove(last) => Some(last),
                DrainState::NotStarted | DrainState::Announced => None,
            },
            block_sent: self.block_sent,
            reader: self.reader.export(),
            current_data: self.current.as_ref().map(|current| CurrentDataState {
                stream: current.slot.map_or(0, |slot| self.streams.get(slot).id),
                length: current.length,
                delivered: current.delivered,
            }),
        }
    }

    /// Returns the session and the slot of each stream. What the exported session advertised overrides `limits`.
    pub(in crate::engine) fn import(
        role: Role,
        mut limits: SessionLimits,
        state: &SessionState,
        streams: &[StreamState],
    ) -> Result<(Self, Vec<Slot>), ResumeError> {
        check(state)?;
        limits.windows.initial = state.local.initial_window;
        limits.max_frame = state.local.max_frame;
        limits.max_streams = state.local.max_streams;
        limits.max_header_list = state.max_header_list;
        let now = Instant::now();
        let mut decoder = Decoder::new(0);
        decoder.settings_acknowledged();
        let mut session = Self {
            role,
            reader: FrameReader::import(&state.reader, limits.max_frame)?,
            decoder,
            streams: StreamTable::new(),
            peer: PeerSettings {
                initial_window: state.peer.initial_window.into(),
                max_frame: state.peer.max_frame as usize,
                max_streams: state.peer.max_streams,
            },
            send_window: state.send_window,
            recv_window: state.receive_window,
            budget: GrowthBudget::default(),
            preface: PREFACE.len(),
            settings_seen: true,
            settings_sent: now,
            settings_acknowledged: true,
            rtt: Duration::from_micros(state.rtt_micros),
            current: None,
            block: None,
            next_id: state.next_id,
            last_peer_id: state.last_peer_id,
            peer_goaway: state.peer_goaway,
            draining: match (state.goaway_announced, state.refusing_above) {
                (_, Some(last)) => DrainState::RefusingAbove(last),
                (true, None) => DrainState::Announced,
                (false, None) => DrainState::NotStarted,
            },
            floods: FloodLimiter::new(now),
            frames: 0,
            scratch: Vec::new(),
            block_sent: state.block_sent,
            limits,
        };
        let (mut ids, mut slots) = (HashSet::new(), Vec::with_capacity(streams.len()));
        for stream in streams {
            let is_valid = !session.is_idle(stream.id) && ids.insert(stream.id);
            require(is_valid, "stream ID")?;
            slots.push(session.import_stream(stream, now)?);
        }
        session.current = state.current_data.as_ref().map(|current| {
            let index = (streams.iter()).position(|stream| stream.id == current.stream);
            CurrentData {
                slot: index.map(|index| slots[index]),
                length: current.length,
                delivered: current.delivered,
            }
        });
        Ok((session, slots))
    }

    fn import_stream(&mut self, state: &StreamState, now: Instant) -> Result<Slot, ResumeError> {
        require(is_window(state.send_window), "stream send window")?;
        let window = RecvWindow::import(&state.receive_window, &mut self.budget, now)?;
        let mut entry = StreamEntry::new(state.id, state.send_window, window, U::default());
        entry.sending = match (&state.request, state.send_ended) {
            (Some(_), _) => SendState::AwaitingResponse,
            (None, false) => SendState::Open,
            (None, true) => SendState::Ended,
        };
        entry.receiving = match state.receive_ended {
            false => RecvState::Open,
            true => RecvState::Ended,
        };
        entry.reset_cause = state.peer_reset.map(|code| ResetCause::Peer { code });
        let is_closed = entry.is_closed();
        let slot = self.streams.insert(entry);
        if is_closed {
            self.streams.close(state.id);
        }
        Ok(slot)
    }
}

fn check(state: &SessionState) -> Result<(), ResumeError> {
    for settings in [&state.local, &state.peer] {
        require(is_window(settings.initial_window.into()), "initial window")?;
        require(FRAME_SIZE_RANGE.contains(&settings.max_frame), "frame size")?;
    }
    require(is_window(state.send_window), "send window")?;
    let next_id = state.next_id;
    require(next_id % 2 == 1 && next_id <= MAX_STREAM_ID, "next ID")?;
    let current = state.current_data.as_ref();
    require(
        current.is_none_or(|data| data.length.max(data.delivered) <= state.local.max_frame),
        "current DATA frame",
    )
}

fn is_window(window: i64) -> bool {
    (-MAX_WINDOW..=MAX_WINDOW).contains(&window)
}
