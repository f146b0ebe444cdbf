// SPDX-License-Identifier: Apache-2.0
//! Shared by the targets: splits the fuzzer's input into parts, and simulates a peer that sends it on a connection.

use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

/// Splits the input into parts, each prefixed by a one-byte kind and a two-byte big-endian length. A truncated last
/// part is returned as is.
pub(crate) fn parts(mut data: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    std::iter::from_fn(move || {
        let [kind, high, low, rest @ ..] = data else {
            return None;
        };
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(rest.len());
        let (part, rest) = rest.split_at(length);
        data = rest;
        Some((*kind, part))
    })
}

/// Runs `handler` against a peer that sends `bytes`, half-closes, and reads until EOF. The clock is paused, so timeouts
/// fire immediately.
pub(crate) fn run_with_peer<F>(bytes: &[u8], handler: impl FnOnce(DuplexStream) -> F)
where
    F: Future<Output = ()>,
{
    const BUFFER_SIZE: usize = 16 << 10;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(async {
        let (local, remote) = tokio::io::duplex(BUFFER_SIZE);
        let (mut reader, mut writer) = tokio::io::split(remote);
        let bytes = bytes.to_vec();
        let read_task = tokio::spawn(async move {
            let mut buffer = vec![0; BUFFER_SIZE];
            while matches!(reader.read(&mut buffer).await, Ok(1..)) {}
        });
        let write_task = tokio::spawn(async move {
            // Write in several chunks, to exercise partial reads.
            for chunk in bytes.chunks(bytes.len() / 3 + 1) {
                if writer.write_all(chunk).await.is_err() {
                    return;
                }
                tokio::task::yield_now().await;
            }
            let _ = writer.shutdown().await;
        });
        tokio::time::timeout(Duration::from_secs(3600), handler(local))
            .await
            .expect("the handler returns after the peer has closed");
        let _ = write_task.await;
        let _ = read_task.await;
    });
}

/// Encodes each part as an HTTP/2 frame. The part's kind and first byte give the type, stream ID and flags.
///
/// ```text
/// part kind: frame type (4 bits), stream n (4 bits; the ID is 2n - 1, as client streams are odd; 0 is the connection)
/// part bytes: flags, payload
/// ```
pub(crate) fn frames(data: &[u8], out: &mut Vec<u8>) {
    for (kind, part) in parts(data) {
        let (flags, payload) = part.split_first().unwrap_or((&0, &[]));
        let stream = match kind & 0x0f {
            0 => 0,
            nth => u32::from(nth) * 2 - 1,
        };
        let length = u32::try_from(payload.len()).unwrap_or(u32::MAX);
        out.extend_from_slice(&length.to_be_bytes()[1..]);
        out.extend_from_slice(&[kind >> 4, *flags]);
        out.extend_from_slice(&stream.to_be_bytes());
        out.extend_from_slice(payload);
    }
}

/// Encodes DER as PEM (RFC 7468).
pub(crate) fn pem(label: &str, der: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";
    let mut text = format!("-----BEGIN {label}-----");
    for (index, chunk) in der.chunks(3).enumerate() {
        if index % 16 == 0 {
            text.push('\n');
        }
        let byte = |at: usize| u32::from(chunk.get(at).copied().unwrap_or_default());
        let group = byte(0) << 16 | byte(1) << 8 | byte(2);
        for digit in 0..4 {
            text.push(match digit > chunk.len() {
                true => '=',
                false => char::from(ALPHABET[(group >> (18 - 6 * digit) & 63) as usize]),
            });
        }
    }
    text + &format!("\n-----END {label}-----\n")
}
