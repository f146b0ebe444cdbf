// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the reader of Linkerd's transport header with the first bytes after a handshake.

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use linkerd_bridge::header::Header;

/// Returns the header and the bytes after it.
fn read(mut data: &[u8]) -> Option<(Header, &[u8])> {
    let polled = pin!(Header::read(&mut data)).poll(&mut Context::from_waker(Waker::noop()));
    let Poll::Ready(header) = polled else {
        panic!("a slice is always ready");
    };
    Some((header.ok()?, data))
}

pub(crate) fn run(data: &[u8]) {
    let Some((header, rest)) = read(data) else {
        return;
    };
    let consumed = &data[..data.len() - rest.len()];
    assert!(header.port != 0 && consumed.len() < 2048, "{header:?}");
    assert_eq!(read(consumed), Some((header.clone(), &[][..])));
    assert_eq!(read(&header.encode()), Some((header, &[][..])));
}
