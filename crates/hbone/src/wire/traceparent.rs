// SPDX-License-Identifier: Apache-2.0
//! The `traceparent` header (W3C Trace Context): which trace a connection belongs to.

use std::fmt::{self, Write as _};

use http::HeaderValue;

const ENCODED_LEN: usize = 55;

/// A trace and the span in it that a tunnel was opened for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceParent {
    trace: u128,
    parent: u64,
    flags: u8,
}

impl TraceParent {
    /// Creates an unsampled value from random IDs. Zero is not a valid ID and is replaced with 1.
    pub fn new(trace: u128, parent: u64) -> Self {
        Self {
            trace: trace.max(1),
            parent: parent.max(1),
            flags: 0,
        }
    }

    /// Sets the sampled flag.
    pub fn sampled(self, sampled: bool) -> Self {
        Self {
            flags: self.flags & !1 | u8::from(sampled),
            ..self
        }
    }

    /// Whether the sampled flag is set.
    pub fn is_sampled(&self) -> bool {
        self.flags & 1 == 1
    }

    /// The trace's id.
    pub fn trace(&self) -> u128 {
        self.trace
    }

    /// The span's id.
    pub fn parent(&self) -> u64 {
        self.parent
    }

    /// Parses `<version>-<trace>-<parent>-<flags>`. Versions after 00 may append more fields.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('-');
        let version = hex(parts.next()?, 2)?;
        let trace = hex(parts.next()?, 32)?;
        let parent = hex(parts.next()?, 16)?;
        let flags = hex(parts.next()?, 2)?;
        let valid = match version {
            0 => parts.next().is_none(),
            0xff => false,
            _ => true,
        };
        (valid && trace != 0 && parent != 0).then_some(Self {
            trace,
            parent: u64::try_from(parent).ok()?,
            flags: u8::try_from(flags).ok()?,
        })
    }

    pub(super) fn to_header(self) -> HeaderValue {
        let mut text = String::with_capacity(ENCODED_LEN);
        let _ = write!(text, "{self}");
        HeaderValue::try_from(text).expect("broken invariant: hexadecimal digits are visible ASCII")
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "00-{:032x}-{:016x}-{:02x}",
            self.trace, self.parent, self.flags
        )
    }
}

fn hex(text: &str, digits: usize) -> Option<u128> {
    let valid =
        text.len() == digits && text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    valid.then(|| u128::from_str_radix(text, 16).ok()).flatten()
}
