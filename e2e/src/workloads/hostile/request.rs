// SPDX-License-Identifier: Apache-2.0
//! Sends one hand-built request through an otherwise valid tunnel.

use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::io::AsyncWriteExt as _;

use super::handshake::{self, ClientArgs};
use super::http2::{END_HEADERS, PREFACE, ReceivedFrames, frame, header_block, kind};

#[derive(Debug, Clone, clap::Args)]
pub struct RequestArgs {
    #[command(flatten)]
    pub caller: ClientArgs,
    #[arg(long, default_value = "CONNECT")]
    pub method: String,
    /// The request's `:authority`
    #[arg(long)]
    pub authority: String,
    /// Number of extra header fields, 1 kB each
    #[arg(long, default_value_t = 0)]
    pub padding: usize,
    /// Send these bytes instead of HTTP/2
    #[arg(long)]
    pub instead: Option<String>,
}

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) async fn run(args: &RequestArgs) -> Result<ReceivedFrames> {
    let mut tunnel = handshake::tunnel(&args.caller).await?;
    let bytes = match &args.instead {
        Some(text) => text.repeat(64).into_bytes(),
        None => encode_request(args),
    };
    tunnel
        .write_all(&bytes)
        .await
        .context("cannot send the request")?;
    tunnel.flush().await.context("cannot send the request")?;
    let mut received = ReceivedFrames::default();
    let response = async {
        while received.status.is_none() && received.reset.is_none() && !received.closed {
            received.read_one(&mut tunnel).await;
        }
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, response)
        .await
        .context("timed out waiting for the response")?;
    Ok(received)
}

fn encode_request(args: &RequestArgs) -> Vec<u8> {
    let value = "x".repeat(1000);
    let mut fields = vec![(":method", args.method.as_str())];
    if args.method != "CONNECT" {
        fields.extend([(":scheme", "https"), (":path", "/")]);
    }
    fields.push((":authority", &args.authority));
    fields.extend((0..args.padding).map(|_| ("x-padding", value.as_str())));
    let block = header_block(fields);
    let mut bytes = PREFACE.to_vec();
    bytes.extend(frame(kind::SETTINGS, 0, 0, &[]));
    // Split the block into frames below the default maximum frame size.
    let mut pieces = block.chunks(16_000).peekable();
    let mut kind = kind::HEADERS;
    while let Some(piece) = pieces.next() {
        let flags = if pieces.peek().is_none() {
            END_HEADERS
        } else {
            0
        };
        bytes.extend(frame(kind, flags, 1, piece));
        kind = kind::CONTINUATION;
    }
    bytes
}
