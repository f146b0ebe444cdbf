// SPDX-License-Identifier: Apache-2.0
//! Calls the control plane with a valid token and raw bytes, to send malformed or invalid gRPC messages.

use std::time::Duration;

use anyhow::{Context as _, Result};
use http::uri::PathAndQuery;
use serde::{Deserialize, Serialize};
use tokio_util::bytes::{Buf as _, BufMut as _};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Request, Status};

use crate::workloads::member::MeshMember;

#[derive(Debug, Clone, clap::Args)]
pub struct GrpcArgs {
    #[command(flatten)]
    pub member: MeshMember,
    /// The method: /PACKAGE.SERVICE/METHOD
    #[arg(long)]
    pub method: PathAndQuery,
    /// The bytes of one message, in hexadecimal digits
    #[arg(long, default_value = "")]
    pub bytes: String,
    /// How many times the bytes are repeated in each message
    #[arg(long, default_value_t = 1)]
    pub times: usize,
    /// Number of messages to send
    #[arg(long, default_value_t = 1)]
    pub messages: usize,
}

/// The result of a call.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct GrpcReport {
    /// Number of messages received.
    pub messages: usize,
    /// The final gRPC status code and message, or `None` if the stream is still open.
    pub status: Option<(i32, String)>,
}

/// How long to wait for the final status. A healthy stream never ends.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(args: &GrpcArgs) -> Result<GrpcReport> {
    let message = decode_hex(&args.bytes)?.repeat(args.times);
    let channel = args.member.control_plane()?.channel().await?;
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.ok().context("not connected")?;
    let messages = tokio_stream::iter(vec![message; args.messages]);
    // Keep the request stream open, or the server could end the response for that reason.
    let messages = tokio_stream::StreamExt::chain(messages, tokio_stream::pending());
    let mut report = GrpcReport {
        messages: 0,
        status: None,
    };
    let receiving = async {
        let request = Request::new(messages);
        let response = client.streaming(request, args.method.clone(), RawCodec);
        let mut stream = response.await?.into_inner();
        while stream.message().await?.is_some() {
            report.messages += 1;
        }
        Err::<(), _>(Status::ok("the stream ended normally"))
    };
    let status = match tokio::time::timeout(STATUS_TIMEOUT, receiving).await {
        Ok(Err(status)) => Some((status.code().into(), status.message().to_owned())),
        Ok(Ok(())) | Err(_) => None,
    };
    Ok(GrpcReport { status, ..report })
}

fn decode_hex(text: &str) -> Result<Vec<u8>> {
    let pairs = text.as_bytes().chunks(2);
    pairs
        .map(|pair| {
            let pair = std::str::from_utf8(pair).context("--bytes")?;
            u8::from_str_radix(pair, 16).with_context(|| format!("--bytes: {pair}"))
        })
        .collect()
}

/// A codec that sends raw bytes and decodes only the length of each message.
#[derive(Debug, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Vec<u8>;
    type Decode = usize;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for RawCodec {
    type Item = Vec<u8>;
    type Error = Status;

    fn encode(&mut self, item: Vec<u8>, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put_slice(&item);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = usize;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<usize>, Status> {
        let length = buffer.remaining();
        buffer.advance(length);
        Ok(Some(length))
    }
}
