// SPDX-License-Identifier: Apache-2.0
//! An HBONE client on rustls that writes its own HTTP/2 frames, so that a test decides when each byte is sent.

use std::io::{self, Read as _, Write as _};
use std::net::TcpStream;

use rustls::{ClientConnection, StreamOwned};

use crate::harness::{Node, SERVER_IP};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;

const END_STREAM: u8 = 1;
const ACK: u8 = 1;
const END_HEADERS: u8 = 4;

/// A tunnel from the client's identity to the server's pod. Only one stream at a time may have data in flight, and each
/// carries less than its initial window.
pub(crate) struct RawTunnel {
    tls: StreamOwned<ClientConnection, TcpStream>,
    next_stream: u32,
    /// The unsent end of a KeyUpdate record.
    withheld: Vec<u8>,
}

impl RawTunnel {
    pub(crate) fn connect(node: &Node) -> Self {
        let identity = |name| format!("spiffe://cluster.local/ns/default/sa/{name}");
        let [client, server] = ["client", "server"].map(|name| identity(name).parse().unwrap());
        let config = identity::tls::client_config(&node.plane.issue(&client), &[server]).unwrap();
        let connection = ClientConnection::new(config, identity::tls::server_name()).unwrap();
        let socket = node.connect_direct((SERVER_IP, 15008).into()).unwrap();
        socket.set_nodelay(true).unwrap();
        let mut tls = StreamOwned::new(connection, socket);
        tls.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        let mut tunnel = Self {
            tls,
            next_stream: 1,
            withheld: Vec::new(),
        };
        tunnel.write_frame(SETTINGS, 0, 0, &[]).unwrap();
        let window = (1_u32 << 30).to_be_bytes();
        tunnel.write_frame(WINDOW_UPDATE, 0, 0, &window).unwrap();
        tunnel
    }

    /// Sends a CONNECT to a port of the server's pod, without waiting for the response. Returns the stream.
    pub(crate) fn open(&mut self, port: u16) -> u32 {
        let authority = format!("{SERVER_IP}:{port}");
        // A table size of 0, then literal fields (RFC 7541 §6.2.2, §6.3).
        let mut block = vec![0x20];
        for (name, value) in [(":method", "CONNECT"), (":authority", &authority)] {
            block.push(0);
            for text in [name, value] {
                block.push(text.len() as u8);
                block.extend(text.bytes());
            }
        }
        let stream = self.next_stream;
        self.next_stream += 2;
        (self.write_frame(HEADERS, END_HEADERS, stream, &block)).unwrap();
        stream
    }

    pub(crate) fn send(&mut self, stream: u32, bytes: &[u8]) -> io::Result<()> {
        self.write_frame(DATA, 0, stream, bytes)
    }

    pub(crate) fn end(&mut self, stream: u32) {
        self.write_frame(DATA, END_STREAM, stream, &[]).unwrap();
    }

    /// Reads `length` bytes of the stream, or fewer if it ends.
    pub(crate) fn receive(&mut self, stream: u32, length: usize) -> io::Result<Vec<u8>> {
        let mut received = Vec::new();
        while received.len() < length {
            let mut header = [0; 9];
            self.tls.read_exact(&mut header)?;
            let [a, b, c, kind, flags, id @ ..] = header;
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            self.tls.read_exact(&mut payload)?;
            match kind {
                DATA => {
                    assert_eq!(u32::from_be_bytes(id), stream);
                    received.extend(payload);
                    if flags & END_STREAM != 0 {
                        break;
                    }
                }
                HEADERS => assert_eq!(flags & END_STREAM, 0, "a CONNECT was rejected"),
                RST_STREAM => panic!("stream {id:?} was reset: {payload:?}"),
                SETTINGS if flags & ACK == 0 => self.write_frame(SETTINGS, ACK, 0, &[])?,
                PING if flags & ACK == 0 => self.write_frame(PING, ACK, 0, &payload)?,
                _ => {}
            }
        }
        Ok(received)
    }

    /// Sends `text` to the echo server and requires that it comes back.
    pub(crate) fn echoes(&mut self, stream: u32, text: &[u8]) -> io::Result<()> {
        self.send(stream, text)?;
        assert_eq!(self.receive(stream, text.len())?, text);
        Ok(())
    }

    /// Sends a KeyUpdate that requests one from the peer, except for the last `withheld` bytes of its record. They are
    /// sent before the next frame.
    pub(crate) fn request_key_update(&mut self, withheld: usize) {
        let mut record = Vec::new();
        self.tls.conn.refresh_traffic_keys().unwrap();
        self.tls.conn.write_tls(&mut record).unwrap();
        self.withheld = record.split_off(record.len() - withheld);
        assert!(!record.is_empty());
        self.tls.sock.write_all(&record).unwrap();
    }

    fn write_frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) -> io::Result<()> {
        (self.tls.sock).write_all(&std::mem::take(&mut self.withheld))?;
        let length = (payload.len() as u32).to_be_bytes();
        let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
        self.tls.write_all(&frame)?;
        self.tls.flush()
    }
}
