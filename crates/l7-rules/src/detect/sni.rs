// SPDX-License-Identifier: Apache-2.0
//! Extracts the SNI from a TLS ClientHello without terminating TLS.
//!
//! The caller feeds in the client's bytes as they arrive, and keeps them to forward them upstream.
//! Only the framing is checked: the TLS version and the other extensions are for whichever server ends the handshake.

const HANDSHAKE_RECORD: u8 = 22;
const CLIENT_HELLO: u8 = 1;
const RECORD_HEADER_LEN: usize = 5;
/// RFC 8446 §5.1.
const MAX_RECORD_LEN: usize = 1 << 14;
const SERVER_NAME_EXTENSION: [u8; 2] = [0, 0];
const HOST_NAME: u8 = 0;

/// Limit on the bytes that are read while waiting for a complete ClientHello.
pub const MAX_CLIENT_HELLO_BYTES: usize = 64 * 1024;

/// An incremental ClientHello parser.
#[derive(Default)]
pub struct SniParser {
    /// What has arrived of the next record's header.
    header: Vec<u8>,
    /// How much of the current record has not arrived.
    remaining: usize,
    /// The payloads of the records so far.
    message: Vec<u8>,
}

/// The client's bytes are not the start of a TLS handshake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a TLS ClientHello: {0}")]
pub struct NotTls(&'static str);

/// The result of parsing a complete ClientHello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientHelloInfo {
    /// The SNI in lower case and without a port, unless it is missing or an IP address.
    pub server_name: Option<Box<str>>,
}

impl SniParser {
    /// Consumes more bytes. Returns `None` until the ClientHello is complete.
    ///
    /// # Errors
    /// If the bytes are not a ClientHello.
    pub fn feed(&mut self, mut bytes: &[u8]) -> Result<Option<ClientHelloInfo>, NotTls> {
        while let [first, rest @ ..] = bytes {
            if self.remaining == 0 {
                self.read_header(*first)?;
                bytes = rest;
                continue;
            }

            let (payload, rest) = bytes.split_at(self.remaining.min(bytes.len()));
            self.message.extend_from_slice(payload);
            self.remaining -= payload.len();
            bytes = rest;

            if self.message[0] != CLIENT_HELLO {
                return Err(NotTls("the handshake starts with another message"));
            }
            if let Some(body) = Fields(&self.message[1..]).vector(3) {
                let name = find_server_name(body).ok_or(NotTls("it is malformed"))?;
                let server_name = name.map(host_name).transpose()?.flatten();
                return Ok(Some(ClientHelloInfo { server_name }));
            }
        }
        Ok(None)
    }

    fn read_header(&mut self, byte: u8) -> Result<(), NotTls> {
        self.header.push(byte);
        if !matches!(
            self.header[..],
            [HANDSHAKE_RECORD] | [HANDSHAKE_RECORD, 3, ..]
        ) {
            return Err(NotTls("it is not a handshake record"));
        }
        if self.header.len() == RECORD_HEADER_LEN {
            self.remaining = u16::from_be_bytes([self.header[3], byte]).into();
            self.header.clear();
            if !(1..=MAX_RECORD_LEN).contains(&self.remaining) {
                return Err(NotTls("a record is empty or too long"));
            }
        }
        Ok(())
    }
}

/// The unread fields of a TLS structure.
struct Fields<'a>(&'a [u8]);

impl<'a> Fields<'a> {
    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        self.0.split_off(..count)
    }

    /// Takes a vector whose length has this many bytes.
    fn vector(&mut self, length_bytes: usize) -> Option<Self> {
        let length = self.take(length_bytes)?.iter();
        let length = length.fold(0, |sum, byte| sum << 8 | usize::from(*byte));
        self.take(length).map(Self)
    }
}

/// `None` if the ClientHello is malformed or has several names (RFC 6066 §3).
fn find_server_name(mut hello: Fields<'_>) -> Option<Option<&[u8]>> {
    let _version_and_random = hello.take(34)?;
    let _session = hello.vector(1)?;
    let _cipher_suites = hello.vector(2)?;
    let _compression = hello.vector(1)?;
    if hello.0.is_empty() {
        return Some(None);
    }

    let mut extensions = hello.vector(2)?;
    let mut name = None;
    while !extensions.0.is_empty() {
        let kind = extensions.take(2)?;
        let mut data = extensions.vector(2)?;
        if kind == SERVER_NAME_EXTENSION {
            let mut list = data.vector(2)?;
            let is_host_name = list.take(1)? == [HOST_NAME];
            let earlier = name.replace(list.vector(2)?.0);
            if !is_host_name || earlier.is_some() || !list.0.is_empty() || !data.0.is_empty() {
                return None;
            }
        }
    }
    hello.0.is_empty().then_some(name)
}

fn host_name(bytes: &[u8]) -> Result<Option<Box<str>>, NotTls> {
    let text = String::from_utf8_lossy(bytes);
    let name = match text.split_once(':') {
        Some((name, port)) if port.parse::<u16>().is_ok() => name,
        _ => &text,
    };
    if name.parse::<std::net::IpAddr>().is_ok() {
        return Ok(None);
    }

    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let mut labels = name.strip_suffix('.').unwrap_or(name).split('.');
    if name.len() > 254 || !labels.all(|label| !label.is_empty() && label.bytes().all(is_allowed)) {
        return Err(NotTls("its server name is not a host name"));
    }
    Ok(Some(name.to_ascii_lowercase().into()))
}

/// Builds a ClientHello for tests.
#[cfg(test)]
pub(crate) fn client_hello(server_name: &str) -> Vec<u8> {
    use rustls::{ClientConfig, ClientConnection, RootCertStore};

    let provider = rustls::crypto::aws_lc_rs::default_provider();
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(RootCertStore::empty())
        .with_no_client_auth();
    let name = server_name.to_owned().try_into().unwrap();
    let mut client = ClientConnection::new(config.into(), name).unwrap();
    let mut message = Vec::new();
    client.write_tls(&mut message).unwrap();
    message
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with_sni(server_name: &str) -> Result<Option<ClientHelloInfo>, NotTls> {
        Ok(Some(ClientHelloInfo {
            server_name: Some(server_name.into()),
        }))
    }

    #[test]
    fn finds_the_sni_however_the_client_hello_is_split() {
        let whole = client_hello("Shop.example.com");
        for size in [1, 7, 100, whole.len()] {
            let mut parser = SniParser::default();
            let mut chunks = whole.chunks(size).peekable();
            while let Some(chunk) = chunks.next() {
                let result = parser.feed(chunk);
                match chunks.peek() {
                    Some(_) => assert_eq!(result, Ok(None), "in chunks of {size}"),
                    None => assert_eq!(result, with_sni("shop.example.com"), "in chunks of {size}"),
                }
            }
        }
        // Bytes after the ClientHello are ignored.
        let more = [&*whole, b"\x17\x03\x03\x00\x01x"].concat();
        assert_eq!(
            SniParser::default().feed(&more),
            with_sni("shop.example.com")
        );
    }

    #[test]
    fn sni_is_optional_and_non_tls_input_is_an_error() {
        // rustls sends no SNI for an IP address.
        let without_sni = SniParser::default().feed(&client_hello("10.0.0.1"));
        assert_eq!(without_sni, Ok(Some(ClientHelloInfo { server_name: None })));
        for bytes in [
            &b"GET / HTTP/1.1\r\n"[..],
            b"\x16\x03\x01\xff\xff\x02",
            b"\x15\x03\x01\x00\x02\x01\x00",
        ] {
            assert!(SniParser::default().feed(bytes).is_err(), "{bytes:?}");
        }
    }

    /// A ClientHello of TLS 1.0, in records of seven bytes.
    fn old_hello(names: &[&str]) -> Vec<u8> {
        let sized = |bytes: &[u8]| [&(bytes.len() as u16).to_be_bytes(), bytes].concat();
        let extensions = names.iter().flat_map(|name| {
            let entry = [vec![HOST_NAME], sized(name.as_bytes())].concat();
            [SERVER_NAME_EXTENSION.to_vec(), sized(&sized(&entry))].concat()
        });
        let mut body = [&[3, 1][..], &[7; 32], &[0, 0, 2, 0, 0x2f, 1, 0]].concat();
        if !names.is_empty() {
            body.extend(sized(&Vec::from_iter(extensions)));
        }

        let message = [vec![CLIENT_HELLO, 0], sized(&body)].concat();
        let records = message
            .chunks(7)
            .map(|part| [vec![HANDSHAKE_RECORD, 3, 1], sized(part)].concat());
        records.flatten().collect()
    }

    #[test]
    fn old_clients_and_unusual_names_are_read() {
        for (names, expected) in [
            (&["a.test"][..], Some("a.test")),
            (&["a.test:443"], Some("a.test")),
            (&["a-.test"], Some("a-.test")),
            (&["10.0.0.1"], None),
            (&["fd00::1"], None),
            (&[], None),
        ] {
            let hello = SniParser::default()
                .feed(&old_hello(names))
                .unwrap()
                .unwrap();
            assert_eq!(hello.server_name.as_deref(), expected);
        }
    }

    #[test]
    fn a_name_that_a_backend_could_read_otherwise_is_refused() {
        for names in [
            &["a.test", "b.test"][..],
            &["a.test\0.b.test"],
            &["a.test:1.b.test"],
            &[""],
            &[".a.test"],
        ] {
            assert!(
                SniParser::default().feed(&old_hello(names)).is_err(),
                "{names:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_never_panic(
            bytes in prop::collection::vec(any::<u8>(), 0..300),
            at in 0..200_usize,
        ) {
            let _ = SniParser::default().feed(&bytes);
            // Corrupt a valid ClientHello.
            let mut message = client_hello("shop.example.com");
            let end = message.len().min(at + bytes.len().min(3));
            let damaged = at.min(end)..end;
            let length = damaged.len();
            message[damaged].copy_from_slice(&bytes[..length]);
            let _ = SniParser::default().feed(&message);
        }
    }
}
