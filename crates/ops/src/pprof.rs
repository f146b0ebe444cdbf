// SPDX-License-Identifier: Apache-2.0
//! The subset of the pprof format (`go tool pprof`) that a CPU profile needs.
//!
//! The schema and field numbers are those of profile.proto in <https://github.com/google/pprof/tree/main/proto>.
//! Strings are indexes into one string table; index 0 is the empty string.
//!
//! The `pprof` crate can encode profiles too, but that feature adds a code generator to the build.

use std::collections::HashMap;

use prost::Message;

#[derive(Clone, PartialEq, Message)]
pub struct Profile {
    #[prost(message, repeated, tag = "1")]
    pub sample_type: Vec<ValueType>,
    #[prost(message, repeated, tag = "2")]
    pub sample: Vec<Sample>,
    #[prost(message, repeated, tag = "4")]
    pub location: Vec<Location>,
    #[prost(message, repeated, tag = "5")]
    pub function: Vec<Function>,
    #[prost(string, repeated, tag = "6")]
    pub string_table: Vec<String>,
    #[prost(int64, tag = "9")]
    pub time_nanos: i64,
    #[prost(int64, tag = "10")]
    pub duration_nanos: i64,
    #[prost(message, optional, tag = "11")]
    pub period_type: Option<ValueType>,
    #[prost(int64, tag = "12")]
    pub period: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct ValueType {
    #[prost(int64, tag = "1")]
    pub r#type: i64,
    #[prost(int64, tag = "2")]
    pub unit: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Sample {
    /// The leaf first.
    #[prost(uint64, repeated, tag = "1")]
    pub location_id: Vec<u64>,
    #[prost(int64, repeated, tag = "2")]
    pub value: Vec<i64>,
    #[prost(message, repeated, tag = "3")]
    pub label: Vec<Label>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Label {
    #[prost(int64, tag = "1")]
    pub key: i64,
    #[prost(int64, tag = "2")]
    pub str: i64,
}

#[derive(Clone, PartialEq, Message)]
pub struct Location {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(message, repeated, tag = "4")]
    pub line: Vec<Line>,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Line {
    #[prost(uint64, tag = "1")]
    pub function_id: u64,
    #[prost(int64, tag = "2")]
    pub line: i64,
}

#[derive(Clone, Copy, PartialEq, Message)]
pub struct Function {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    #[prost(int64, tag = "2")]
    pub name: i64,
    #[prost(int64, tag = "3")]
    pub system_name: i64,
    #[prost(int64, tag = "4")]
    pub filename: i64,
}

/// One stack frame.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Frame {
    pub function: String,
    pub file: String,
    pub line: u32,
}

/// Builds a profile sample by sample.
pub struct ProfileBuilder {
    profile: Profile,
    strings: HashMap<String, i64>,
    functions: HashMap<(i64, i64), u64>,
    locations: HashMap<Vec<Frame>, u64>,
    period: i64,
}

impl ProfileBuilder {
    /// Creates a builder for samples taken every `period` nanoseconds of CPU time.
    pub fn cpu(period: i64) -> Self {
        let mut builder = Self {
            profile: Profile::default(),
            strings: HashMap::new(),
            functions: HashMap::new(),
            locations: HashMap::new(),
            period,
        };
        builder.intern("");
        let mut kind = |name, unit| ValueType {
            r#type: builder.intern(name),
            unit: builder.intern(unit),
        };
        let (samples, cpu) = (kind("samples", "count"), kind("cpu", "nanoseconds"));
        builder.profile.sample_type = vec![samples, cpu];
        builder.profile.period_type = Some(cpu);
        builder.profile.period = period;
        builder
    }

    /// Adds a stack that was sampled `count` times in a thread, leaf first. Inlined frames are grouped, innermost
    /// first.
    pub fn add(&mut self, thread: &str, stack: Vec<Vec<Frame>>, count: i64) {
        let label = Label {
            key: self.intern("thread"),
            str: self.intern(thread),
        };
        let location_id = stack
            .into_iter()
            .map(|frames| self.location(frames))
            .collect();
        self.profile.sample.push(Sample {
            location_id,
            value: vec![count, count.saturating_mul(self.period)],
            label: vec![label],
        });
    }

    /// Sets the start time (nanoseconds since the Unix epoch) and the duration, and returns the profile.
    pub fn finish(mut self, time_nanos: i64, duration_nanos: i64) -> Profile {
        self.profile.time_nanos = time_nanos;
        self.profile.duration_nanos = duration_nanos;
        self.profile
    }

    fn intern(&mut self, text: &str) -> i64 {
        if let Some(index) = self.strings.get(text) {
            return *index;
        }
        let index = i64::try_from(self.profile.string_table.len()).unwrap_or(i64::MAX);
        self.profile.string_table.push(text.to_owned());
        self.strings.insert(text.to_owned(), index);
        index
    }

    fn location(&mut self, frames: Vec<Frame>) -> u64 {
        if let Some(id) = self.locations.get(&frames) {
            return *id;
        }
        let line = frames
            .iter()
            .map(|frame| Line {
                function_id: self.function(frame),
                line: frame.line.into(),
            })
            .collect();
        let id = self.locations.len() as u64 + 1;
        self.profile.location.push(Location { id, line });
        self.locations.insert(frames, id);
        id
    }

    fn function(&mut self, frame: &Frame) -> u64 {
        let (name, filename) = (self.intern(&frame.function), self.intern(&frame.file));
        let next = self.functions.len() as u64 + 1;
        let id = *self.functions.entry((name, filename)).or_insert(next);
        if id == next {
            self.profile.function.push(Function {
                id,
                name,
                system_name: name,
                filename,
            });
        }
        id
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(function: &str, line: u32) -> Vec<Frame> {
        vec![Frame {
            function: function.into(),
            file: "a.rs".into(),
            line,
        }]
    }

    #[test]
    fn functions_and_locations_are_deduplicated_and_ids_start_at_one() {
        let mut builder = ProfileBuilder::cpu(10);
        builder.add("proxy-0", vec![frame("leaf", 1), frame("root", 9)], 3);
        builder.add("proxy-1", vec![frame("leaf", 2), frame("root", 9)], 1);
        let profile = builder.finish(5, 7);
        assert_eq!(profile.function.len(), 2);
        assert_eq!(profile.location.len(), 3);
        assert!(profile.location.iter().all(|location| location.id > 0));
        assert_eq!(profile.sample[0].value, [3, 30]);
        assert_eq!(
            profile.sample[0].location_id[1],
            profile.sample[1].location_id[1]
        );
        assert_eq!(profile.string_table[0], "");
        let decoded = Profile::decode(&*profile.encode_to_vec()).unwrap();
        assert_eq!(decoded, profile);
    }

    #[test]
    fn the_encoding_matches_the_public_schema() {
        let mut builder = ProfileBuilder::cpu(10);
        builder.add("t", vec![frame("f", 4)], 1);
        let bytes = builder.finish(0, 0).encode_to_vec();
        // Field 1: two value types with strings 1/2 and 3/4. Field 2: a sample at location 1 with values 1 and 10.
        assert!(bytes.starts_with(&[
            0x0a, 4, 8, 1, 16, 2, 0x0a, 4, 8, 3, 16, 4, 0x12, 13, 0x0a, 1, 1, 0x12, 2, 1, 10, 0x1a,
            4, 8, 5, 16, 6
        ]));
    }
}
