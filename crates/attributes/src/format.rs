// SPDX-License-Identifier: Apache-2.0
//! Parses Envoy's format strings: text with `%NAME%`, `%NAME(argument)%`, or either with `:length` before the last `%`.
//!
//! Access logs, route headers and authorizer headers share them. The control plane reports what is unsupported, and the
//! proxy fills in the values. `%%` is a percent sign, and so is a `%` that begins no variable, as in `caf%C3%A9`.

mod time;

use proto::waypoint as wire;

pub use self::time::TimePart;
use crate::cel::{self, RegexCheck};
use crate::{Attribute, DOWNSTREAM_PEER, LOCAL_PRINCIPAL, PEER_PRINCIPAL};

/// Where the formatted text goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Use {
    /// It is formatted when the request has ended.
    Log,
    /// It is formatted before the request is forwarded.
    Header,
}

#[derive(Debug, Clone, PartialEq)]
pub enum Piece<'t> {
    Text(String),
    Variable {
        /// As written, without the percent signs.
        text: &'t str,
        value: Value,
        /// In bytes.
        max_len: Option<usize>,
    },
    /// A variable that never has a value.
    Unsupported(Unsupported),
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("the variable %{variable}% {reason}")]
pub struct Unsupported {
    variable: String,
    reason: Reason,
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum Reason {
    #[error("is not supported")]
    Unknown,
    #[error("is not of the form %NAME%, %NAME(argument)% or %NAME(argument):length%")]
    Malformed,
    #[error("is supported only in access logs")]
    OnlyInLogs,
    #[error("is not supported: {0}")]
    Argument(String),
}

/// What a variable stands for.
#[derive(Debug, Clone, PartialEq)]
pub enum Value {
    /// The first of these attributes that is not empty. Each is a path that [`crate::resolve`] accepts.
    Attributes(Vec<Vec<String>>),
    /// The same, up to the first `?`.
    WithoutQuery(Vec<Vec<String>>),
    Expression(wire::Expression),
    StartTime(Vec<TimePart>),
    Address(Socket, AddressPart),
    PeerCertificate(CertificatePart),
    Outcome(Outcome),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Socket {
    /// The client, as trusted proxies report it.
    Remote,
    /// The peer of the downstream connection.
    DirectRemote,
    /// What the client has connected to.
    Local,
    Upstream,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressPart {
    Whole,
    Ip,
    Port,
}

/// A part of the client's certificate that no attribute has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificatePart {
    UrlEncodedPem,
    Uris,
    DnsNames,
    Issuer,
    Serial,
}

/// What an access log knows of a request that has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Status,
    GrpcStatus,
    Flags,
    BytesReceived,
    BytesSent,
    Duration,
    UpstreamCluster,
    Route,
}

/// The variables without an argument that stand for an attribute, with its path.
#[rustfmt::skip]
const ATTRIBUTES: [(&str, &str); 23] = [
    ("PATH", "request.path"),
    ("PROTOCOL", "request.protocol"),
    ("STREAM_ID", "request.id"),
    ("HOSTNAME", "xds.node.metadata.NAME"),
    ("CONNECTION_ID", "connection.id"),
    ("REQUESTED_SERVER_NAME", "connection.requested_server_name"),
    ("FILTER_CHAIN_NAME", "xds.filter_chain_name"),
    ("DOWNSTREAM_TLS_VERSION", "connection.tls_version"),
    ("DOWNSTREAM_PEER_SUBJECT", "connection.subject_peer_certificate"),
    ("DOWNSTREAM_PEER_FINGERPRINT_256", "connection.sha256_peer_certificate_digest"),
    ("DOWNSTREAM_LOCAL_URI_SAN", "connection.uri_san_local_certificate"),
    ("DOWNSTREAM_LOCAL_DNS_SAN", "connection.dns_san_local_certificate"),
    ("DOWNSTREAM_LOCAL_SUBJECT", "connection.subject_local_certificate"),
    ("RESPONSE_CODE_DETAILS", "response.code_details"),
    ("GRPC_STATUS_NUMBER", "response.grpc_status"),
    ("CONNECTION_TERMINATION_DETAILS", "connection.termination_details"),
    ("UPSTREAM_HOST", "upstream.address"),
    ("UPSTREAM_LOCAL_ADDRESS", "upstream.local_address"),
    ("UPSTREAM_REQUEST_ATTEMPT_COUNT", "upstream.request_attempt_count"),
    ("UPSTREAM_TRANSPORT_FAILURE_REASON", "upstream.transport_failure_reason"),
    ("UPSTREAM_TLS_VERSION", "upstream.tls_version"),
    ("UPSTREAM_PEER_URI_SAN", "upstream.uri_san_peer_certificate"),
    ("UPSTREAM_PEER_SUBJECT", "upstream.subject_peer_certificate"),
];

/// Splits a format string into text and variables. Adjacent text is one piece.
pub fn parse(format: &str, usage: Use, check_regex: RegexCheck) -> Vec<Piece<'_>> {
    let mut pieces = Vec::new();
    let mut text = String::new();
    let mut rest = format;
    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(before);
        let Some((piece, length)) = variable(after, usage, check_regex) else {
            text.push('%');
            rest = after.strip_prefix('%').unwrap_or(after);
            continue;
        };
        if !text.is_empty() {
            pieces.push(Piece::Text(std::mem::take(&mut text)));
        }
        pieces.push(piece);
        rest = &after[length..];
    }

    text.push_str(rest);
    if !text.is_empty() {
        pieces.push(Piece::Text(text));
    }
    pieces
}

/// The variables of these pieces that never have a value.
pub fn unsupported<'p>(pieces: &'p [Piece<'_>]) -> impl Iterator<Item = &'p Unsupported> {
    pieces.iter().filter_map(|piece| match piece {
        Piece::Unsupported(unsupported) => Some(unsupported),
        Piece::Text(_) | Piece::Variable { .. } => None,
    })
}

/// The variable that follows a `%`, and its length. `None` if that `%` is text.
fn variable(after: &str, usage: Use, check_regex: RegexCheck) -> Option<(Piece<'_>, usize)> {
    /// Longer variables are cut in messages.
    const MAX_QUOTED_BYTES: usize = 128;

    let is_name = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    let name = &after[..after.bytes().take_while(is_name).count()];
    let refuse = |text: &str, reason| {
        let variable = text[..text.floor_char_boundary(MAX_QUOTED_BYTES)].to_owned();
        Piece::Unsupported(Unsupported { variable, reason })
    };

    let Some(Written {
        argument,
        max_len,
        length,
    }) = Written::after_name(name, &after[name.len()..])
    else {
        // A mistake in a known variable must not be sent as text.
        let is_known = is_known_name(&name.to_ascii_uppercase());
        return is_known.then(|| (refuse(name, Reason::Malformed), name.len()));
    };

    let text = &after[..name.len() + length];
    let piece = match lookup(name, argument, check_regex) {
        Ok(value) if usage == Use::Header && !value.is_known_before_forwarding() => {
            refuse(text, Reason::OnlyInLogs)
        }
        Ok(value) => Piece::Variable {
            text,
            value,
            max_len,
        },
        Err(reason) => refuse(text, reason),
    };
    Some((piece, text.len() + 1))
}

/// What stands between a variable's name and its closing `%`.
struct Written<'t> {
    argument: Option<&'t str>,
    max_len: Option<usize>,
    length: usize,
}

impl<'t> Written<'t> {
    fn after_name(name: &str, rest: &'t str) -> Option<Self> {
        /// Bounds the search for the end of an argument, which is repeated for each `%`.
        const MAX_ARGUMENT_BYTES: usize = 4096;

        // Shorter names are percent-encoded bytes.
        let is_name = name.len() > 2
            && name.starts_with(|first: char| first.is_ascii_uppercase())
            && !name.contains(|letter: char| letter.is_ascii_lowercase());
        if !is_name {
            return None;
        }

        let ending_at = |end: usize, argument| {
            let digits = rest[end..]
                .strip_prefix(':')
                .map(|text| &text[..text.bytes().take_while(u8::is_ascii_digit).count()]);
            let length = end + digits.map_or(0, |digits| 1 + digits.len());
            let max_len = digits.map(str::parse).transpose().ok()?;
            rest[length..].starts_with('%').then_some(Self {
                argument,
                max_len,
                length,
            })
        };
        if !rest.starts_with('(') {
            return ending_at(0, None);
        }

        // An argument may contain `)` and `%`.
        let searched = &rest[..rest.floor_char_boundary(MAX_ARGUMENT_BYTES)];
        let mut closing = searched.match_indices(')');
        closing.find_map(|(at, _)| ending_at(at + 1, Some(&rest[1..at])))
    }
}

fn is_known_name(name: &str) -> bool {
    let is_known = |argument| lookup(name, argument, |_| Ok(())) != Err(Reason::Unknown);
    is_known(None) || is_known(Some(""))
}

fn lookup(name: &str, argument: Option<&str>, check_regex: RegexCheck) -> Result<Value, Reason> {
    let Some(argument) = argument else {
        return without_argument(name).ok_or(Reason::Unknown);
    };
    let keys = Vec::from_iter(argument.split(':'));
    let attribute = |path: &[&str]| Ok(Value::Attributes(vec![attribute_path(path)?]));

    match name {
        "REQ" | "REQUEST_HEADER" => {
            headers(["request", "headers"], argument).map(Value::Attributes)
        }
        "REQ_WITHOUT_QUERY" => headers(["request", "headers"], argument).map(Value::WithoutQuery),
        "RESP" | "RESPONSE_HEADER" => {
            headers(["response", "headers"], argument).map(Value::Attributes)
        }
        "TRAILER" | "RESPONSE_TRAILER" => {
            headers(["response", "trailers"], argument).map(Value::Attributes)
        }
        "PATH" => {
            let (query, source) = argument.split_once(':').unwrap_or((argument, ""));
            let path = headers(["request", "headers"], ":path")?;
            match (query, source) {
                ("" | "WQ", "" | "ORIG" | "PATH" | "ORIG_OR_PATH") => Ok(Value::Attributes(path)),
                ("NQ", "" | "ORIG" | "PATH" | "ORIG_OR_PATH") => Ok(Value::WithoutQuery(path)),
                _ => Err(Reason::Argument(
                    "its options are WQ or NQ, and then ORIG, PATH or ORIG_OR_PATH".to_owned(),
                )),
            }
        }
        "START_TIME" => time::parse(argument)
            .map(Value::StartTime)
            .map_err(Reason::Argument),
        "CEL" => cel::parse(argument, check_regex)
            .map(Value::Expression)
            .map_err(Reason::Argument),
        "DYNAMIC_METADATA" => attribute(&[&["metadata", "filter_metadata"], &*keys].concat()),
        "FILTER_STATE" => match *keys {
            [key] | [key, "PLAIN" | "TYPED"] => attribute(&["filter_state", key]),
            [key, "FIELD", field] => attribute(&["filter_state", key, field]),
            _ => Err(Reason::Malformed),
        },
        _ => Err(Reason::Unknown),
    }
}

fn without_argument(name: &str) -> Option<Value> {
    if let Some((_, path)) = ATTRIBUTES.iter().find(|(other, _)| *other == name) {
        let path = path.split('.').map(str::to_owned).collect();
        return Some(Value::Attributes(vec![path]));
    }

    Some(match name {
        "START_TIME" => Value::StartTime(time::parse("").ok()?),
        "DOWNSTREAM_PEER_CERT" => Value::PeerCertificate(CertificatePart::UrlEncodedPem),
        "DOWNSTREAM_PEER_URI_SAN" => Value::PeerCertificate(CertificatePart::Uris),
        "DOWNSTREAM_PEER_DNS_SAN" => Value::PeerCertificate(CertificatePart::DnsNames),
        "DOWNSTREAM_PEER_ISSUER" => Value::PeerCertificate(CertificatePart::Issuer),
        "DOWNSTREAM_PEER_SERIAL" => Value::PeerCertificate(CertificatePart::Serial),
        "RESPONSE_CODE" => Value::Outcome(Outcome::Status),
        "GRPC_STATUS" => Value::Outcome(Outcome::GrpcStatus),
        "RESPONSE_FLAGS" => Value::Outcome(Outcome::Flags),
        "BYTES_RECEIVED" => Value::Outcome(Outcome::BytesReceived),
        "BYTES_SENT" => Value::Outcome(Outcome::BytesSent),
        "DURATION" => Value::Outcome(Outcome::Duration),
        "UPSTREAM_CLUSTER" | "UPSTREAM_CLUSTER_RAW" => Value::Outcome(Outcome::UpstreamCluster),
        "ROUTE_NAME" => Value::Outcome(Outcome::Route),
        _ => return address(name),
    })
}

fn address(name: &str) -> Option<Value> {
    let parts = [
        ("_ADDRESS_WITHOUT_PORT", AddressPart::Ip),
        ("_ADDRESS", AddressPart::Whole),
        ("_PORT", AddressPart::Port),
    ];
    let (socket, part) = parts
        .into_iter()
        .find_map(|(suffix, part)| Some((name.strip_suffix(suffix)?, part)))?;
    let socket = match socket {
        "DOWNSTREAM_REMOTE" => Socket::Remote,
        "DOWNSTREAM_DIRECT_REMOTE" => Socket::DirectRemote,
        "DOWNSTREAM_LOCAL" | "DOWNSTREAM_DIRECT_LOCAL" => Socket::Local,
        "UPSTREAM_REMOTE" => Socket::Upstream,
        _ => return None,
    };
    Some(Value::Address(socket, part))
}

/// `names` is `NAME` or `NAME?ALTERNATIVE`.
fn headers([message, map]: [&str; 2], names: &str) -> Result<Vec<Vec<String>>, Reason> {
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&byte);
    let path = |name: &str| {
        let bare = name.strip_prefix(':').unwrap_or(name);
        if bare.is_empty() || !bare.bytes().all(is_token) {
            let reason = format!("{name:?} is not a valid header name");
            return Err(Reason::Argument(reason));
        }
        attribute_path(&[message, map, &name.to_ascii_lowercase()])
    };
    names.split('?').map(path).collect()
}

fn attribute_path(path: &[&str]) -> Result<Vec<String>, Reason> {
    match crate::resolve(path) {
        Some(_) => Ok(path.iter().map(|key| (*key).to_owned()).collect()),
        None => Err(Reason::Argument("the proxy has no such key".to_owned())),
    }
}

impl Value {
    fn is_known_before_forwarding(&self) -> bool {
        let is_early = |path: &Vec<String>| {
            let path = Vec::from_iter(path.iter().map(String::as_str));
            let Some((found, keys)) = crate::resolve(&path) else {
                return false;
            };
            match found.attribute {
                Attribute::FilterState => {
                    matches!(
                        keys,
                        [PEER_PRINCIPAL | LOCAL_PRINCIPAL | DOWNSTREAM_PEER, ..]
                    )
                }
                Attribute::ConnectionTerminationDetails => false,
                _ => !matches!(path[0], "response" | "upstream"),
            }
        };
        match self {
            Self::Attributes(paths) | Self::WithoutQuery(paths) => paths.iter().all(is_early),
            Self::Address(socket, _) => *socket != Socket::Upstream,
            Self::StartTime(_) | Self::PeerCertificate(_) => true,
            Self::Expression(_) | Self::Outcome(_) => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Shows a variable as `<text>`, and an unsupported one as `!reason!`.
    fn show(format: &str, usage: Use) -> String {
        let pieces = parse(format, usage, |_| Ok(())).into_iter();
        let shown = pieces.map(|piece| match piece {
            Piece::Text(text) => text,
            Piece::Variable { text, .. } => format!("<{text}>"),
            Piece::Unsupported(unsupported) => format!("!{}!", unsupported.reason),
        });
        shown.collect()
    }

    #[test]
    fn a_format_is_split_into_text_and_variables() {
        for (format, expected) in [
            ("100%", "100%"),
            ("50%off", "50%off"),
            ("100%% of %%PROTOCOL%%", "100% of %PROTOCOL%"),
            ("caf%C3%A9", "caf%C3%A9"),
            ("a%PROTOCOL%%REQ(:PATH)%b", "a<PROTOCOL><REQ(:PATH)>b"),
            ("t=%START_TIME(%s.%3f)%", "t=<START_TIME(%s.%3f)>"),
            ("%REQ(a?b):10% %HOSTNAME:3%", "<REQ(a?b):10> <HOSTNAME:3>"),
            (
                "%CEL(has(request.id))% (%DURATION%)",
                "<CEL(has(request.id))> (<DURATION>)",
            ),
        ] {
            assert_eq!(show(format, Use::Log), expected, "{format}");
        }
    }

    #[test]
    fn an_unknown_or_malformed_variable_is_never_text() {
        for format in [
            "%NOPE%",
            "%PATH(NQ:NEW)%",
            "%REQ(a b)%",
            "%REQ%",
            "%RESPONSE_CODE(x)%",
            "%REQ(X):y%",
            "%REQ(X",
            "%req(x)%",
            "%PROTOCOL",
            "%START_TIME(%Q)%",
            "%FILTER_STATE(other)%",
            "%CEL(1 +)%",
        ] {
            assert!(show(format, Use::Log).starts_with('!'), "{format}");
        }

        let pieces = parse("a %NOPE% b", Use::Log, |_| Ok(()));
        let messages = Vec::from_iter(unsupported(&pieces).map(Unsupported::to_string));
        assert_eq!(messages, ["the variable %NOPE% is not supported"]);
    }

    #[test]
    fn a_header_has_only_what_is_known_before_the_request_is_forwarded() {
        for variable in [
            "RESP(server)",
            "UPSTREAM_HOST",
            "UPSTREAM_REMOTE_PORT",
            "DURATION",
            "FILTER_STATE(upstream_peer:FIELD:app)",
            "CEL(request.id)",
        ] {
            let shown = show(&format!("%{variable}%"), Use::Header);
            assert_eq!(shown, "!is supported only in access logs!", "{variable}");
        }
        for variable in [
            "DOWNSTREAM_PEER_CERT",
            "HOSTNAME",
            "FILTER_STATE(io.istio.peer_principal)",
        ] {
            let shown = show(&format!("%{variable}%"), Use::Header);
            assert_eq!(shown, format!("<{variable}>"));
        }
    }

    #[test]
    fn each_listed_attribute_exists() {
        for (name, path) in ATTRIBUTES {
            let path = Vec::from_iter(path.split('.'));
            assert!(crate::resolve(&path).is_some(), "{name}");
        }
    }

    proptest! {
        #[test]
        fn doubled_percent_signs_make_any_format_text(text in "(%|REQ|START_TIME|[():?a1é ]){1,12}") {
            let escaped = text.replace('%', "%%");
            prop_assert_eq!(show(&escaped, Use::Log), text);
        }
    }
}
