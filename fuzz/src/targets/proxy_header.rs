// SPDX-License-Identifier: Apache-2.0
//! Fuzzes a gateway's parser of PROXY protocol headers with the first bytes of a connection.

use proxy_core::proxy_protocol::{MAX_HEADER_BYTES, parse};

pub(crate) fn run(data: &[u8]) {
    match parse(data) {
        Ok(None) => assert!(data.len() < MAX_HEADER_BYTES, "unbounded buffering"),
        Ok(Some(header)) => {
            // The result depends neither on the payload nor on how the bytes arrive.
            assert_eq!(parse(&data[..header.length]), Ok(Some(header)));
            assert!((0..header.length).all(|end| parse(&data[..end]) == Ok(None)));
        }
        Err(error) => assert_eq!(parse(&[data, b"\r\n"].concat()), Err(error)),
    }
}
