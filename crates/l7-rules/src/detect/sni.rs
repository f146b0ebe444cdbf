// SPDX-License-Identifier: Apache-2.0
//! Extracts the SNI from a TLS ClientHello without terminating TLS.
//!
//! The caller feeds in the client's bytes as they arrive, and keeps them to forward them upstream.

use std::io::{self, Read};

use rustls::server::Acceptor;

/// Limit on the bytes that are read while waiting for a complete ClientHello.
pub const MAX_CLIENT_HELLO_BYTES: usize = 64 * 1024;

/// An incremental ClientHello parser.
#[derive(Default)]
pub struct SniParser(Acceptor);

/// The client's bytes are not the start of a TLS handshake.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("not a TLS ClientHello: {0}")]
pub struct NotTls(pub String);

/// The result of parsing a complete ClientHello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientHelloInfo {
    /// The SNI in lower case, if the client sent one.
    pub server_name: Option<Box<str>>,
}

impl SniParser {
    /// Consumes more bytes. Returns `None` until the ClientHello is complete.
    ///
    /// # Errors
    /// If the bytes are not a ClientHello.
    pub fn feed(&mut self, mut bytes: &[u8]) -> Result<Option<ClientHelloInfo>, NotTls> {
        while !bytes.is_empty() {
            match self.0.read_tls(&mut (&mut bytes as &mut dyn Read)) {
                Ok(0) => break,
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(NotTls(error.to_string())),
            }
            match self.0.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let hello = accepted.client_hello();
                    let server_name = hello.server_name();
                    return Ok(Some(ClientHelloInfo {
                        server_name: server_name.map(|name| name.to_ascii_lowercase().into()),
                    }));
                }
                Err((error, _alert)) => return Err(NotTls(error.to_string())),
            }
        }
        Ok(None)
    }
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
