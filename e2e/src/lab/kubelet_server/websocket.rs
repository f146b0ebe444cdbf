// SPDX-License-Identifier: Apache-2.0
//! Port forwarding over a WebSocket (RFC 6455), which Kubernetes' Rust and Python clients use instead of SPDY.
//!
//! The first byte of a message is its channel. A port has two, for data and for errors, and each starts with its number.

use anyhow::{Result, ensure};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use capture::Netns;
use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, ReadHalf, WriteHalf};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::Body;
use super::streams::connect_to_localhost;

const KEY_SUFFIX: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// The first byte of a frame with a whole binary message.
const BINARY: u8 = 0x82;
const MAX_MESSAGE_BYTES: u64 = 16 << 20;
const DATA_CHANNEL: u8 = 0;
const ERROR_CHANNEL: u8 = 1;

type Client = TokioIo<Upgraded>;

/// Accepts the upgrade, and relays one connection to a port of the pod.
pub(super) fn forward(
    request: Request<Incoming>,
    netns: Netns,
    port: u16,
) -> Result<Response<Body>> {
    let key = [
        request.headers()[header::SEC_WEBSOCKET_KEY].as_bytes(),
        KEY_SUFFIX,
    ]
    .concat();
    let accept = BASE64_STANDARD.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &key));
    tokio::task::spawn_local(async move {
        relay(
            TokioIo::new(hyper::upgrade::on(request).await?),
            &netns,
            port,
        )
        .await
    });

    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_ACCEPT, accept)
        .header(header::SEC_WEBSOCKET_PROTOCOL, "v4.channel.k8s.io");
    Ok(response.body(Body::default())?)
}

async fn relay(client: Client, netns: &Netns, port: u16) -> Result<()> {
    let (from_client, mut to_client) = tokio::io::split(client);
    for channel in [DATA_CHANNEL, ERROR_CHANNEL] {
        send(&mut to_client, channel, &port.to_le_bytes()).await?;
    }

    let (from_pod, to_pod) = match connect_to_localhost(netns, port).await {
        Ok(socket) => socket.into_split(),
        Err(error) => {
            return send(
                &mut to_client,
                ERROR_CHANNEL,
                format!("{error:#}").as_bytes(),
            )
            .await;
        }
    };
    tokio::select! {
        ended = copy_to_pod(from_client, to_pod) => ended,
        ended = copy_to_client(from_pod, to_client) => ended,
    }
}

/// These clients neither fragment messages nor send pings, so any other frame ends the connection.
async fn copy_to_pod(mut client: ReadHalf<Client>, mut pod: OwnedWriteHalf) -> Result<()> {
    while client.read_u8().await? == BINARY {
        let length = match client.read_u8().await? & 0x7f {
            126 => client.read_u16().await?.into(),
            127 => client.read_u64().await?,
            length => length.into(),
        };
        ensure!(length <= MAX_MESSAGE_BYTES, "the message is too large");

        let mask = client.read_u32().await?.to_be_bytes();
        let mut message = vec![0; length.try_into()?];
        client.read_exact(&mut message).await?;
        for (byte, mask) in message.iter_mut().zip(mask.iter().cycle()) {
            *byte ^= mask;
        }
        if let [DATA_CHANNEL, data @ ..] = &message[..] {
            pod.write_all(data).await?;
        }
    }
    Ok(())
}

async fn copy_to_client(mut pod: OwnedReadHalf, mut client: WriteHalf<Client>) -> Result<()> {
    let mut buffer = vec![0; 32 << 10];
    while let length @ 1.. = pod.read(&mut buffer).await? {
        send(&mut client, DATA_CHANNEL, &buffer[..length]).await?;
    }
    Ok(())
}

async fn send(client: &mut WriteHalf<Client>, channel: u8, data: &[u8]) -> Result<()> {
    let mut frame = match u16::try_from(1 + data.len())?.to_be_bytes() {
        [0, length @ ..126] => vec![BINARY, length, channel],
        [high, low] => vec![BINARY, 126, high, low, channel],
    };
    frame.extend_from_slice(data);
    client.write_all(&frame).await?;
    Ok(client.flush().await?)
}
