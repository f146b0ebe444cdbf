// SPDX-License-Identifier: Apache-2.0
//! Encodes the responses that ztunnel generates itself: mesh addresses, NODATA and errors. No I/O.
//!
//! The question is echoed as sent. Records beyond the client's size limit are omitted and TC is set, so that the client
//! retries over TCP (RFC 2181 §9). An EDNS client gets an OPT record, which for errors includes an Extended DNS Error
//! (RFC 8914).

use std::net::IpAddr;

use super::message::{
    self, AUTHORITATIVE, CLASS_IN, HEADER_LEN, PLAIN_UDP_PAYLOAD, Query, RECURSION_AVAILABLE,
    Rcode, RecordType,
};

/// TTL of mesh records, in seconds.
const TTL: u32 = 30;
/// The largest UDP datagram. Caps the payload size that a client advertises.
const MAX_UDP_RESPONSE: usize = 65_507;
const MAX_TCP_RESPONSE: usize = 65_535;
/// A compression pointer to the question's name.
const QUESTION_POINTER: u16 = 0xc000 | HEADER_LEN as u16;
const EDE_OPTION_CODE: u16 = 15;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Transport {
    Udp,
    Tcp,
}

impl Transport {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Udp => "udp",
            Self::Tcp => "tcp",
        }
    }
}

/// The mesh's answer to an address query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// If set, the queried name is a CNAME for this one, which owns the addresses.
    pub alias_of: Option<String>,
    /// All addresses of the queried family. Empty means NODATA.
    pub addresses: Vec<IpAddr>,
}

/// Codes of RFC 8914 §4.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExtendedError {
    Other = 0,
    NotReady = 14,
    Prohibited = 18,
    NotSupported = 21,
    NoReachableAuthority = 22,
}

/// Encodes the response for `answer`.
pub fn answer(query: &Query, transport: Transport, answer: &Answer) -> Vec<u8> {
    if query.edns.is_some_and(|edns| edns.version > 0) {
        return ResponseWriter::new(query, transport, Rcode::BAD_VERSION).finish(None);
    }
    let mut writer = ResponseWriter::new(query, transport, Rcode::NO_ERROR);
    message::set_flags(&mut writer.bytes, AUTHORITATIVE, RECURSION_AVAILABLE);
    let mut owner = QUESTION_POINTER;
    if !answer.addresses.is_empty()
        && let Some(target) = answer.alias_of.as_deref().and_then(message::encode_name)
    {
        match writer.record(QUESTION_POINTER, RecordType::CNAME, &target) {
            Some(data_at) => owner = 0xc000 | data_at,
            None => return writer.finish(None),
        }
    }
    for address in &answer.addresses {
        let written = match address {
            IpAddr::V4(v4) => writer.record(owner, RecordType::A, &v4.octets()),
            IpAddr::V6(v6) => writer.record(owner, RecordType::AAAA, &v6.octets()),
        };
        if written.is_none() {
            break;
        }
    }
    writer.finish(None)
}

/// Encodes an error response. Only EDNS clients receive the reason.
pub fn error_response(
    query: &Query,
    transport: Transport,
    rcode: Rcode,
    error: ExtendedError,
    reason: &str,
) -> Vec<u8> {
    let mut writer = ResponseWriter::new(query, transport, rcode);
    message::set_flags(&mut writer.bytes, 0, RECURSION_AVAILABLE);
    writer.finish(Some((error, reason)))
}

struct ResponseWriter<'a> {
    query: &'a Query,
    transport: Transport,
    bytes: Vec<u8>,
    /// The offset at which the records must end.
    limit: usize,
    answers: u16,
    rcode: Rcode,
}

impl<'a> ResponseWriter<'a> {
    fn new(query: &'a Query, transport: Transport, rcode: Rcode) -> Self {
        let mut bytes = query.response_header().to_vec();
        bytes.extend(query.question());
        message::set_rcode(&mut bytes, rcode);
        let max_size = match transport {
            Transport::Tcp => MAX_TCP_RESPONSE,
            Transport::Udp => usize::from(udp_payload_size(query)).min(MAX_UDP_RESPONSE),
        };
        let edns = query.edns.map_or(0, |_| OPT_RECORD_LEN);
        Self {
            query,
            transport,
            bytes,
            limit: max_size - edns,
            answers: 0,
            rcode,
        }
    }

    /// Appends a record if it fits, and returns the offset of its data.
    fn record(&mut self, owner: u16, record_type: RecordType, data: &[u8]) -> Option<u16> {
        const RECORD_HEADER_LEN: usize = 12;
        let data_at = self.bytes.len() + RECORD_HEADER_LEN;
        if data_at + data.len() > self.limit {
            // TC is only useful over UDP, where the client can retry over TCP.
            if self.transport == Transport::Udp {
                message::mark_truncated(&mut self.bytes);
            }
            return None;
        }
        let length = u16::try_from(data.len()).ok()?;
        self.bytes.extend(owner.to_be_bytes());
        self.bytes.extend(record_type.0.to_be_bytes());
        self.bytes.extend(CLASS_IN.to_be_bytes());
        self.bytes.extend(TTL.to_be_bytes());
        self.bytes.extend(length.to_be_bytes());
        self.bytes.extend(data);
        self.answers += 1;
        u16::try_from(data_at).ok()
    }

    fn finish(mut self, reason: Option<(ExtendedError, &str)>) -> Vec<u8> {
        self.bytes[6..8].copy_from_slice(&self.answers.to_be_bytes());
        let Some(edns) = self.query.edns else {
            return self.bytes;
        };
        let option = reason
            .map(|(error, text)| extended_error(error, text))
            .filter(|option| self.bytes.len() + option.len() <= self.limit)
            .unwrap_or_default();
        self.bytes[10..12].copy_from_slice(&1u16.to_be_bytes());
        self.bytes.push(0);
        self.bytes.extend(RecordType::OPT.0.to_be_bytes());
        self.bytes
            .extend(udp_payload_size(self.query).to_be_bytes());
        let dnssec_ok = if edns.dnssec_ok { 0x80 } else { 0 };
        // The only supported EDNS version is 0.
        self.bytes.extend([self.rcode.0 >> 4, 0, dnssec_ok, 0]);
        let length = u16::try_from(option.len()).expect("broken invariant: a reason is short");
        self.bytes.extend(length.to_be_bytes());
        self.bytes.extend(option);
        self.bytes
    }
}

const OPT_RECORD_LEN: usize = 11;

fn udp_payload_size(query: &Query) -> u16 {
    query.edns.map_or(PLAIN_UDP_PAYLOAD, |edns| {
        edns.payload.max(PLAIN_UDP_PAYLOAD)
    })
}

fn extended_error(error: ExtendedError, text: &str) -> Vec<u8> {
    const MAX_TEXT_LEN: usize = 200;
    let text = &text[..text.floor_char_boundary(MAX_TEXT_LEN)];
    let length = u16::try_from(text.len() + 2).expect("broken invariant: a reason is short");
    let mut option = EDE_OPTION_CODE.to_be_bytes().to_vec();
    option.extend(length.to_be_bytes());
    option.extend((error as u16).to_be_bytes());
    option.extend(text.as_bytes());
    option
}

#[cfg(test)]
mod tests;
