// SPDX-License-Identifier: Apache-2.0
//! Minimal DNS message parser (RFC 1035 §4, RFC 6891, RFC 9619). No I/O.
//!
//! It validates the question and EDNS record of a [`Query`], matches responses to queries, and extracts addresses and
//! TTLs. All other bytes pass through unchanged. Input is untrusted: compression pointers are skipped, never followed,
//! so parsing is linear in the message length.

use std::net::IpAddr;
use std::ops::Range;
use std::time::Duration;

/// Maximum query size on either transport: enough for a 255-byte name and any reasonable set of options.
pub const MAX_QUERY_SIZE: usize = 4096;
/// The UDP payload limit of a client without EDNS.
pub const PLAIN_UDP_PAYLOAD: u16 = 512;

pub(super) const HEADER_LEN: usize = 12;
const MAX_NAME: usize = 255;
const MAX_LABEL: usize = 63;

const RESPONSE: u8 = 0x80;
const OPCODE: u8 = 0x78;
pub(super) const AUTHORITATIVE: u8 = 0x04;
const TRUNCATED: u8 = 0x02;
const RECURSION_DESIRED: u8 = 0x01;
pub(super) const RECURSION_AVAILABLE: u8 = 0x80;
const CHECKING_DISABLED: u8 = 0x10;
const RCODE: u8 = 0x0f;
const DNSSEC_OK: u16 = 0x8000;

/// A DNS response code.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rcode(pub u8);

impl Rcode {
    pub const NO_ERROR: Self = Self(0);
    pub const FORMAT_ERROR: Self = Self(1);
    pub const SERVER_FAILURE: Self = Self(2);
    pub const NAME_ERROR: Self = Self(3);
    pub const NOT_IMPLEMENTED: Self = Self(4);
    pub const REFUSED: Self = Self(5);
    /// Needs an EDNS record, which holds its upper bits.
    pub const BAD_VERSION: Self = Self(16);

    pub fn name(self) -> &'static str {
        match self {
            Self::NO_ERROR => "NOERROR",
            Self::FORMAT_ERROR => "FORMERR",
            Self::SERVER_FAILURE => "SERVFAIL",
            Self::NAME_ERROR => "NXDOMAIN",
            Self::NOT_IMPLEMENTED => "NOTIMP",
            Self::REFUSED => "REFUSED",
            Self::BAD_VERSION => "BADVERS",
            _ => "OTHER",
        }
    }
}

/// A DNS record type.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RecordType(pub u16);

impl RecordType {
    pub const A: Self = Self(1);
    pub const CNAME: Self = Self(5);
    pub const AAAA: Self = Self(28);
    pub const OPT: Self = Self(41);
    pub const SOA: Self = Self(6);
    const IXFR: Self = Self(251);
    const AXFR: Self = Self(252);

    /// The metric label: the lower-case name, or `unknown` for rare types.
    pub fn label(self) -> &'static str {
        match self.0 {
            1 => "a",
            2 => "ns",
            5 => "cname",
            6 => "soa",
            12 => "ptr",
            15 => "mx",
            16 => "txt",
            28 => "aaaa",
            29 => "loc",
            33 => "srv",
            35 => "naptr",
            43 => "ds",
            46 => "rrsig",
            47 => "nsec",
            48 => "dnskey",
            52 => "tlsa",
            64 => "svcb",
            65 => "https",
            251 => "ixfr",
            252 => "axfr",
            255 => "any",
            257 => "caa",
            _ => "unknown",
        }
    }
}

pub(super) const CLASS_IN: u16 = 1;

/// A client's EDNS parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Edns {
    /// The advertised UDP payload size.
    pub payload: u16,
    pub version: u8,
    pub dnssec_ok: bool,
}

/// A validated query: one question, at most one EDNS record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Query {
    message: Box<[u8]>,
    /// The position of the name, type and class in the message.
    question: Range<usize>,
    pub record_type: RecordType,
    class: u16,
    pub edns: Option<Edns>,
}

/// Why a message is not a supported query.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum QueryError {
    #[error("{0} bytes are too short for a DNS message")]
    TooShort(usize),
    #[error("the message is longer than {MAX_QUERY_SIZE} bytes")]
    TooLong,
    #[error("a response was sent as a query")]
    Response,
    #[error("operation {0} is not supported, only queries are")]
    UnsupportedOpcode(u8),
    #[error("the message has {0} questions instead of one")]
    QuestionCount(u16),
    #[error("the question is malformed")]
    MalformedQuestion,
    #[error("record {0} is malformed")]
    MalformedRecord(usize),
    #[error("the message has more than one EDNS record")]
    DuplicateEdns,
    #[error("zone transfers are not supported")]
    ZoneTransfer,
}

impl QueryError {
    /// The response code, or `None` if the message is too short to respond to.
    pub fn rcode(&self) -> Option<Rcode> {
        match self {
            Self::TooShort(_) => None,
            Self::UnsupportedOpcode(_) | Self::ZoneTransfer => Some(Rcode::NOT_IMPLEMENTED),
            Self::TooLong
            | Self::Response
            | Self::QuestionCount(_)
            | Self::MalformedQuestion
            | Self::MalformedRecord(_)
            | Self::DuplicateEdns => Some(Rcode::FORMAT_ERROR),
        }
    }
}

impl Query {
    /// Parses and validates a query.
    ///
    /// # Errors
    /// The message is malformed or not supported.
    pub fn parse(message: &[u8]) -> Result<Self, QueryError> {
        if message.len() < HEADER_LEN {
            return Err(QueryError::TooShort(message.len()));
        }
        if message.len() > MAX_QUERY_SIZE {
            return Err(QueryError::TooLong);
        }
        if message[2] & RESPONSE != 0 {
            return Err(QueryError::Response);
        }
        let opcode = (message[2] & OPCODE) >> 3;
        if opcode != 0 {
            return Err(QueryError::UnsupportedOpcode(opcode));
        }
        let counts = counts(message);
        if counts[0] != 1 {
            return Err(QueryError::QuestionCount(counts[0]));
        }
        let question = question(message).ok_or(QueryError::MalformedQuestion)?;
        let fixed = question.end - 4;
        let record_type =
            RecordType(u16_at(message, fixed).expect("broken invariant: the question was read"));
        let class = u16_at(message, fixed + 2).expect("broken invariant: the question was read");
        let edns = edns(message, question.end, &counts)?;
        if matches!(record_type, RecordType::AXFR | RecordType::IXFR) {
            return Err(QueryError::ZoneTransfer);
        }
        Ok(Self {
            message: message.into(),
            question,
            record_type,
            class,
            edns,
        })
    }

    /// Builds a recursive query for `host`. Returns `None` if it is not a valid DNS name.
    pub fn for_host(host: &str, record_type: RecordType) -> Option<Self> {
        let mut message = vec![0, 0, RECURSION_DESIRED, 0, 0, 1, 0, 0, 0, 0, 0, 0];
        message.extend(encode_name(host)?);
        message.extend(record_type.0.to_be_bytes());
        message.extend(CLASS_IN.to_be_bytes());
        Self::parse(&message).ok()
    }

    pub fn id(&self) -> u16 {
        u16_at(&self.message, 0).expect("broken invariant: a query has a header")
    }

    /// The whole message, as the client sent it.
    pub fn bytes(&self) -> &[u8] {
        &self.message
    }

    /// Name, type and class as they were sent.
    pub fn question(&self) -> &[u8] {
        &self.message[self.question.clone()]
    }

    /// The address family of an A or AAAA query.
    pub fn family(&self) -> Option<Family> {
        match self.record_type {
            RecordType::A if self.class == CLASS_IN => Some(Family::V4),
            RecordType::AAAA if self.class == CLASS_IN => Some(Family::V6),
            _ => None,
        }
    }

    pub fn is_internet_class(&self) -> bool {
        self.class == CLASS_IN
    }

    /// The name in lower case and without the trailing dot. `None` if it is not a valid hostname, and so not a
    /// service's.
    pub fn host(&self) -> Option<String> {
        host_of(self.labels())
    }

    /// The name for display, with special bytes escaped.
    pub fn display_name(&self) -> String {
        let labels: Vec<String> = self
            .labels()
            .map(|label| {
                let escape = |byte: &u8| match byte {
                    b'.' => "\\.".to_owned(),
                    byte => byte.escape_ascii().to_string(),
                };
                label.iter().map(escape).collect()
            })
            .collect();
        format!("{}.", labels.join("."))
    }

    /// The labels of the name, without the root.
    fn labels(&self) -> impl Iterator<Item = &[u8]> {
        let mut rest = &self.message[self.question.clone()];
        std::iter::from_fn(move || {
            let (length, after) = rest.split_first()?;
            let (label, after) = after.split_at_checked(usize::from(*length))?;
            rest = after;
            (!label.is_empty()).then_some(label)
        })
    }

    pub(super) fn response_header(&self) -> [u8; HEADER_LEN] {
        let mut header = response_header(&self.message, Rcode::NO_ERROR);
        header[5] = 1;
        header
    }
}

/// Builds a header-only error response to an unparsable message. `None` if the message has no complete header.
pub fn header_only_response(message: &[u8], rcode: Rcode) -> Option<Vec<u8>> {
    (message.len() >= HEADER_LEN).then(|| response_header(message, rcode).to_vec())
}

/// Builds a response header that echoes the ID, the opcode and the RD and CD flags.
fn response_header(message: &[u8], rcode: Rcode) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[..2].copy_from_slice(&message[..2]);
    header[2] = RESPONSE | message[2] & (OPCODE | RECURSION_DESIRED);
    header[3] = message[3] & CHECKING_DISABLED | rcode.0 & RCODE;
    header
}

/// Sets the TC flag.
pub(super) fn mark_truncated(message: &mut [u8]) {
    message[2] |= TRUNCATED;
}

pub(super) fn set_flags(message: &mut [u8], first: u8, second: u8) {
    message[2] |= first;
    message[3] |= second;
}

pub(super) fn set_rcode(message: &mut [u8], rcode: Rcode) {
    message[3] = message[3] & !RCODE | rcode.0 & RCODE;
}

/// Overwrites the message ID.
pub fn set_id(message: &mut [u8], id: u16) {
    message[..2].copy_from_slice(&id.to_be_bytes());
}

/// The response code of a response that [`is_response_to`] has accepted.
pub fn rcode_of(response: &[u8]) -> Rcode {
    Rcode(response.get(3).map_or(0, |byte| byte & RCODE))
}

/// Whether `message` is the response to `query` as sent with `id`. An error response may omit the question.
pub fn is_response_to(query: &Query, id: u16, message: &[u8]) -> bool {
    if message.len() < HEADER_LEN
        || u16_at(message, 0) != Some(id)
        || message[2] & RESPONSE == 0
        || message[2] & OPCODE != 0
    {
        return false;
    }
    match counts(message)[0] {
        0 => rcode_of(message) != Rcode::NO_ERROR,
        1 => {
            let expected = query.question();
            let Some(echoed) = message.get(HEADER_LEN..HEADER_LEN + expected.len()) else {
                return false;
            };
            let (name, fixed) = expected.split_at(expected.len() - 4);
            // Label lengths are never ASCII letters, so they are compared exactly.
            echoed[..name.len()].eq_ignore_ascii_case(name) && echoed[name.len()..] == *fixed
        }
        _ => false,
    }
}

/// How many bytes of a message [`is_for_zone_server`] needs at most.
pub const ZONE_CHECK_LEN: usize = HEADER_LEN + MAX_NAME + 4;

/// Whether a message is for a zone's own server rather than for a resolver: an update, a notification or a zone transfer.
pub fn is_for_zone_server(message: &[u8]) -> bool {
    if message.len() < HEADER_LEN || message[2] & RESPONSE != 0 {
        return false;
    }
    let record_type = question(message).and_then(|question| u16_at(message, question.end - 4));
    message[2] & OPCODE != 0
        || matches!(
            record_type.map(RecordType),
            Some(RecordType::AXFR | RecordType::IXFR)
        )
}

/// Whether `response` has the ID and the opcode of `request`, which has a whole header.
pub fn is_reply_to(request: &[u8], response: &[u8]) -> bool {
    response.len() >= HEADER_LEN
        && response[..2] == request[..2]
        && response[2] & (RESPONSE | OPCODE) == RESPONSE | request[2] & OPCODE
}

/// Whether the TC flag is set.
pub fn is_truncated(response: &[u8]) -> bool {
    response.get(2).is_some_and(|byte| byte & TRUNCATED != 0)
}

/// Turns NXDOMAIN into NODATA, for a name that is known to exist. Nothing else changes.
pub fn nxdomain_to_nodata(response: &mut [u8]) {
    if rcode_of(response) == Rcode::NAME_ERROR {
        set_rcode(response, Rcode::NO_ERROR);
    }
}

/// How many records a response has in its answer section.
pub fn answer_count(response: &[u8]) -> u16 {
    u16_at(response, 6).unwrap_or_default()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub fn of(address: IpAddr) -> Self {
        match address {
            IpAddr::V4(_) => Self::V4,
            IpAddr::V6(_) => Self::V6,
        }
    }

    pub fn record_type(self) -> RecordType {
        match self {
            Self::V4 => RecordType::A,
            Self::V6 => RecordType::AAAA,
        }
    }
}

/// The addresses of one family in the answer section, up to the first malformed record.
pub fn addresses_in(response: &[u8], family: Family) -> Vec<IpAddr> {
    let records = records_in(response, family);
    records.into_iter().map(|(address, _)| address).collect()
}

/// Like [`addresses_in`], with the TTL of each address.
pub fn records_in(response: &[u8], family: Family) -> Vec<(IpAddr, Duration)> {
    let records = answers_of_type(response, family.record_type()).filter_map(|record| {
        let ttl = Duration::from_secs(record.seconds().into());
        let data = &response[record.data];
        let address = match family {
            Family::V4 => <[u8; 4]>::try_from(data).ok().map(IpAddr::from),
            Family::V6 => <[u8; 16]>::try_from(data).ok().map(IpAddr::from),
        };
        Some((address?, ttl))
    });
    records.collect()
}

/// The targets of the answer's CNAME records that are valid host names, in lower case.
pub fn aliases_in(response: &[u8]) -> impl Iterator<Item = String> {
    answers_of_type(response, RecordType::CNAME)
        .filter_map(|record| host_of(labels_at(response, record.data.start)?))
}

/// Ends at the first malformed record.
fn answers_of_type(response: &[u8], wanted: RecordType) -> impl Iterator<Item = RawRecord> {
    let [questions, answers, ..] = counts(response);
    let mut offset = (0..questions).try_fold(HEADER_LEN, |offset, _| {
        Some(skip_name(response, offset)? + 4)
    });
    let records = (0..answers).map_while(move |_| {
        let record = record_at(response, offset?)?;
        offset = Some(record.data.end);
        Some(record)
    });
    records.filter(move |record| record.class == CLASS_IN && record.record_type == wanted)
}

/// The labels of a name, with its compression pointers followed. `None` if it is malformed or too long.
fn labels_at(message: &[u8], mut offset: usize) -> Option<Vec<&[u8]>> {
    let mut labels = Vec::new();
    let mut length = 1;
    // Pointers can form a loop.
    for _ in 0..MAX_NAME {
        match usize::from(*message.get(offset)?) {
            0 => return (length <= MAX_NAME).then_some(labels),
            label if label <= MAX_LABEL => {
                labels.push(message.get(offset + 1..=offset + label)?);
                length += 1 + label;
                offset += 1 + label;
            }
            0xc0.. => offset = usize::from(u16_at(message, offset)? & 0x3fff),
            _ => return None,
        }
    }
    None
}

/// A name in lower case and without the trailing dot. `None` if it is not a valid host name.
fn host_of<'a>(labels: impl IntoIterator<Item = &'a [u8]>) -> Option<String> {
    let is_valid = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'*');
    let mut host = String::with_capacity(MAX_LABEL);
    for label in labels {
        if !label.iter().all(is_valid) {
            return None;
        }
        if !host.is_empty() {
            host.push('.');
        }
        host.extend(label.iter().copied().map(char::from));
    }
    host.make_ascii_lowercase();
    Some(host).filter(|host| !host.is_empty())
}

/// All records except OPT; `None` unless the whole message parses.
fn records_with_ttl(response: &[u8]) -> Option<Vec<RawRecord>> {
    let counts = counts(response);
    let mut offset = HEADER_LEN;
    for _question in 0..counts[0] {
        offset = skip_name(response, offset)? + 4;
    }
    let mut found = Vec::new();
    for _record in 0..counts[1..].iter().map(|count| u32::from(*count)).sum() {
        let record = record_at(response, offset)?;
        offset = record.data.end;
        if record.record_type != RecordType::OPT {
            found.push(record);
        }
    }
    (offset == response.len()).then_some(found)
}

/// The minimum TTL of a response's records, in seconds. `None` if it has no records or is malformed.
pub fn min_ttl(response: &[u8]) -> Option<u32> {
    let records = records_with_ttl(response)?;
    records.iter().map(RawRecord::seconds).min()
}

/// The negative caching TTL in seconds, from the zone's SOA record (RFC 2308 §5).
pub fn negative_ttl(response: &[u8]) -> Option<u32> {
    const MINIMUM: usize = 4;
    let records = records_with_ttl(response)?;
    let soa = records
        .iter()
        .find(|record| record.record_type == RecordType::SOA)?;
    let data = &response[soa.data.clone()];
    let minimum = data.last_chunk::<MINIMUM>()?;
    let min = records.iter().map(RawRecord::seconds).min()?;
    Some(u32::from_be_bytes(*minimum).min(min))
}

/// Subtracts `seconds` from the TTL of each record. A malformed response is left unchanged.
pub fn reduce_ttls(response: &mut [u8], seconds: u32) {
    for record in records_with_ttl(response).unwrap_or_default() {
        let remaining = record.seconds().saturating_sub(seconds);
        let offset = record.data.start - 6;
        response[offset..offset + 4].copy_from_slice(&remaining.to_be_bytes());
    }
}

/// The header's counts: questions, answers, authorities, additional records.
fn counts(message: &[u8]) -> [u16; 4] {
    [4, 6, 8, 10].map(|offset| u16_at(message, offset).unwrap_or_default())
}

fn u16_at(message: &[u8], offset: usize) -> Option<u16> {
    let bytes = message.get(offset..offset + 2)?;
    Some(u16::from_be_bytes([bytes[0], bytes[1]]))
}

/// Locates the first question. Its name cannot contain a compression pointer, since no name precedes it.
fn question(message: &[u8]) -> Option<Range<usize>> {
    let mut offset = HEADER_LEN;
    loop {
        let length = usize::from(*message.get(offset)?);
        if length > MAX_LABEL {
            return None;
        }
        offset += 1 + length;
        if offset - HEADER_LEN > MAX_NAME {
            return None;
        }
        if length == 0 {
            break;
        }
    }
    let end = offset + 4;
    (end <= message.len()).then_some(HEADER_LEN..end)
}

/// Returns the end of a name, which may end in a compression pointer.
fn skip_name(message: &[u8], mut offset: usize) -> Option<usize> {
    loop {
        match *message.get(offset)? {
            0 => return Some(offset + 1),
            length if usize::from(length) <= MAX_LABEL => offset += 1 + usize::from(length),
            pointer if pointer & 0xc0 == 0xc0 => {
                return (offset + 2 <= message.len()).then_some(offset + 2);
            }
            _ => return None,
        }
    }
}

struct RawRecord {
    owner_is_root: bool,
    record_type: RecordType,
    class: u16,
    ttl: [u8; 4],
    data: Range<usize>,
}

impl RawRecord {
    fn seconds(&self) -> u32 {
        u32::from_be_bytes(self.ttl)
    }
}

fn record_at(message: &[u8], offset: usize) -> Option<RawRecord> {
    let fixed = skip_name(message, offset)?;
    let ttl = message.get(fixed + 4..fixed + 8)?;
    let start = fixed + 10;
    let end = start + usize::from(u16_at(message, fixed + 8)?);
    (end <= message.len()).then_some(RawRecord {
        owner_is_root: fixed == offset + 1,
        record_type: RecordType(u16_at(message, fixed)?),
        class: u16_at(message, fixed + 2)?,
        ttl: [ttl[0], ttl[1], ttl[2], ttl[3]],
        data: start..end,
    })
}

fn edns(message: &[u8], mut offset: usize, counts: &[u16; 4]) -> Result<Option<Edns>, QueryError> {
    let records = counts[1..].iter().map(|count| usize::from(*count)).sum();
    let mut found = None;
    for number in 1..=records {
        let record = record_at(message, offset).ok_or(QueryError::MalformedRecord(number))?;
        offset = record.data.end;
        if record.record_type != RecordType::OPT {
            continue;
        }
        if found.is_some() {
            return Err(QueryError::DuplicateEdns);
        }
        if !record.owner_is_root {
            return Err(QueryError::MalformedRecord(number));
        }
        found = Some(Edns {
            payload: record.class,
            version: record.ttl[1],
            dnssec_ok: u16::from_be_bytes([record.ttl[2], record.ttl[3]]) & DNSSEC_OK != 0,
        });
    }
    Ok(found)
}

/// A name in wire format, with the terminating root label. `None` if it is not a valid name.
pub(super) fn encode_name(host: &str) -> Option<Vec<u8>> {
    let mut name = Vec::new();
    for label in host.trim_end_matches('.').split('.') {
        let length = u8::try_from(label.len())
            .ok()
            .filter(|length| (1..=MAX_LABEL).contains(&usize::from(*length)))?;
        name.push(length);
        name.extend(label.as_bytes());
    }
    name.push(0);
    (name.len() <= MAX_NAME).then_some(name)
}

#[cfg(test)]
mod tests;
