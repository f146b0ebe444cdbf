// SPDX-License-Identifier: Apache-2.0
//! Compresses a response body as it streams.
//!
//! Whenever the backend pauses, what it has sent is flushed, so a slow stream is not delayed.

use std::io::{self, Write};
use std::mem;
use std::pin::Pin;
use std::task::{Context, Poll};

use brotli::CompressorWriter;
use bytes::Bytes;
use flate2::write::GzEncoder;
use http::HeaderMap;
use hyper::body::{Body, Frame};
use l7_rules::gateway_policy::Encoding;
use ops::quota::QuotaPermit;

use super::{AnyBody, Error, PollFrame};

/// Levels for content that is compressed for each request: higher ones cost far more CPU than they save bytes.
const GZIP_LEVEL: u32 = 4;
const BROTLI_QUALITY: u32 = 4;
/// 256 KiB. The encoder's memory grows with it.
const BROTLI_WINDOW_BITS: u32 = 18;
const BROTLI_BUFFER_BYTES: usize = 16 << 10;

/// About how much memory an encoder holds.
pub(crate) fn encoder_bytes(encoding: Encoding) -> usize {
    match encoding {
        Encoding::Gzip => 384 << 10,
        Encoding::Brotli => 2 << 20,
    }
}

pub(crate) struct CompressedBody {
    inner: AnyBody,
    /// `None` once the backend's data has ended.
    encoder: Option<Encoder>,
    has_unflushed_input: bool,
    trailers: Option<HeaderMap>,
    _memory: QuotaPermit,
}

enum Encoder {
    Gzip(GzEncoder<Vec<u8>>),
    Brotli(Box<CompressorWriter<Vec<u8>>>),
}

impl Encoder {
    fn writer(&mut self) -> &mut dyn Write {
        match self {
            Self::Gzip(encoder) => encoder,
            Self::Brotli(encoder) => encoder,
        }
    }

    fn take_output(&mut self) -> Vec<u8> {
        mem::take(match self {
            Self::Gzip(encoder) => encoder.get_mut(),
            Self::Brotli(encoder) => encoder.get_mut(),
        })
    }

    fn finish(self) -> io::Result<Vec<u8>> {
        match self {
            Self::Gzip(encoder) => encoder.finish(),
            Self::Brotli(encoder) => Ok(encoder.into_inner()),
        }
    }
}

impl CompressedBody {
    /// `memory` is held until the body is dropped.
    pub(crate) fn new(inner: AnyBody, encoding: Encoding, memory: QuotaPermit) -> Self {
        let encoder = match encoding {
            Encoding::Gzip => Encoder::Gzip(GzEncoder::new(
                Vec::new(),
                flate2::Compression::new(GZIP_LEVEL),
            )),
            Encoding::Brotli => Encoder::Brotli(Box::new(CompressorWriter::new(
                Vec::new(),
                BROTLI_BUFFER_BYTES,
                BROTLI_QUALITY,
                BROTLI_WINDOW_BITS,
            ))),
        };
        Self {
            inner,
            encoder: Some(encoder),
            has_unflushed_input: false,
            trailers: None,
            _memory: memory,
        }
    }
}

impl Body for CompressedBody {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> PollFrame {
        let this = self.get_mut();
        while let Some(encoder) = &mut this.encoder {
            let output = match Pin::new(&mut this.inner).poll_frame(cx)? {
                Poll::Pending if !this.has_unflushed_input => return Poll::Pending,
                Poll::Pending => {
                    this.has_unflushed_input = false;
                    encoder.writer().flush()?;
                    encoder.take_output()
                }
                Poll::Ready(Some(frame)) if frame.is_data() => {
                    this.has_unflushed_input = true;
                    encoder
                        .writer()
                        .write_all(&frame.into_data().unwrap_or_default())?;
                    encoder.take_output()
                }
                Poll::Ready(last) => {
                    this.trailers = last.and_then(|frame| frame.into_trailers().ok());
                    this.encoder
                        .take()
                        .map(Encoder::finish)
                        .transpose()?
                        .unwrap_or_default()
                }
            };
            if !output.is_empty() {
                return Poll::Ready(Some(Ok(Frame::data(output.into()))));
            }
        }
        Poll::Ready(
            this.trailers
                .take()
                .map(|trailers| Ok(Frame::trailers(trailers))),
        )
    }

    fn is_end_stream(&self) -> bool {
        self.encoder.is_none() && self.trailers.is_none()
    }
}
