// SPDX-License-Identifier: Apache-2.0
//! Exports and imports a frame reader at any position within a frame.

use super::{FrameHeader, FrameReader, HEADER_LEN, MAX_BUFFERED_PAYLOAD, ReadState};
use crate::suspended::{ReaderState, ResumeError, require};

impl FrameReader {
    pub(in crate::engine) fn export(&self) -> ReaderState {
        let (expecting, header, flags, left, padding) = match self.state {
            ReadState::Header => (0, None, 0, 0, 0),
            ReadState::PadLength(header) => (1, Some(header), 0, 0, 0),
            ReadState::Data {
                flags,
                left,
                padding,
            } => (2, None, flags, left, padding),
            ReadState::Padding { flags, left } => (3, None, flags, left, 0),
            ReadState::Whole(header) => (4, Some(header), 0, 0, 0),
            ReadState::Skip { left } => (5, None, 0, left, 0),
        };
        ReaderState {
            expecting,
            header: header.map_or(Vec::new(), |header| header.encode().to_vec()),
            flags: flags.into(),
            left: left as u32,
            padding: padding as u32,
            partial: self.partial.clone(),
        }
    }

    pub(in crate::engine) fn import(
        state: &ReaderState,
        max_frame: u32,
    ) -> Result<Self, ResumeError> {
        let header = state.header.first_chunk().map(FrameHeader::decode);
        let (left, padding) = (state.left as usize, state.padding as usize);
        let flags = state.flags as u8;
        require(state.left <= max_frame, "frame length")?;
        // The second value is the length that the partial bytes must stay below.
        let (read_state, needed) = match (state.expecting, header) {
            (0, _) => (ReadState::Header, HEADER_LEN),
            (1, Some(header)) if header.length > 0 => (ReadState::PadLength(header), 1),
            (2, _) => (
                ReadState::Data {
                    flags,
                    left,
                    padding,
                },
                1,
            ),
            (3, _) => (ReadState::Padding { flags, left }, 1),
            (4, Some(header)) if header.length as usize <= MAX_BUFFERED_PAYLOAD => {
                (ReadState::Whole(header), header.length as usize)
            }
            (5, _) => (ReadState::Skip { left }, 1),
            _ => return Err(ResumeError::Invalid("frame reader")),
        };
        require(state.partial.len() < needed, "partial frame")?;
        Ok(Self {
            state: read_state,
            partial: state.partial.clone(),
            max_frame,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::{FrameEvent, FrameType, PADDED};
    use super::*;

    /// Describes the events of `input`, with one entry per byte of DATA so that piece boundaries do not matter.
    fn read(reader: &mut FrameReader, input: &[u8], events: &mut Vec<String>) {
        let mut position = 0;
        while let Some(event) = reader.next_event(input, &mut position).unwrap() {
            match event {
                FrameEvent::Data { at, length } => {
                    events.extend(input[at..at + length].iter().map(u8::to_string));
                }
                other => events.push(format!("{other:?}")),
            }
            reader.finish_frame();
        }
    }

    #[test]
    fn a_reader_continues_after_an_export_at_every_byte() {
        let input = [
            &FrameHeader::new(FrameType::Data, PADDED, 1, 6).encode()[..],
            &[2, 7, 8, 9, 0, 0],
            &[0, 0, 2, 0x77, 0, 0, 0, 0, 0, 1, 2],
            &FrameHeader::new(FrameType::Ping, 0, 0, 8).encode(),
            b"12345678",
            &FrameHeader::new(FrameType::Data, 1, 1, 0).encode(),
        ]
        .concat();
        let mut expected = Vec::new();
        read(&mut FrameReader::new(16_384), &input, &mut expected);
        assert_eq!(expected.len(), 9);
        let (mut reader, mut events) = (FrameReader::new(16_384), Vec::new());
        for byte in input.chunks(1) {
            read(&mut reader, byte, &mut events);
            reader = FrameReader::import(&reader.export(), 16_384).unwrap();
        }
        assert_eq!(events, expected);
    }
}
