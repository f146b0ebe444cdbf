// SPDX-License-Identifier: Apache-2.0
//! Formatting of socket addresses for headers and access logs.

use std::fmt;
use std::net::SocketAddr;

/// Displays like the address itself, without padding. For IPv4 it takes a fraction of the standard library's time.
#[derive(Debug, Clone, Copy)]
pub struct DisplayAddr(pub SocketAddr);

impl fmt::Display for DisplayAddr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SocketAddr::V4(address) = self.0 else {
            return self.0.fmt(f);
        };
        // Filled from the end. The first byte is for the separator before the first number, which is not shown.
        let mut text = *b".255.255.255.255:65535";
        let mut start = text.len();
        let mut prepend = |mut number: u16, separator| {
            loop {
                start -= 1;
                text[start] = b'0' + (number % 10) as u8;
                number /= 10;
                if number == 0 {
                    break;
                }
            }
            start -= 1;
            text[start] = separator;
        };
        prepend(address.port(), b':');
        for octet in address.ip().octets().into_iter().rev() {
            prepend(octet.into(), b'.');
        }
        f.write_str(str::from_utf8(&text[start + 1..]).map_err(|_| fmt::Error)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_displayed_as_by_the_standard_library() {
        for text in [
            "0.0.0.0:0",
            "10.200.3.40:8080",
            "255.255.255.255:65535",
            "[fd00::1]:80",
        ] {
            assert_eq!(DisplayAddr(text.parse().unwrap()).to_string(), text);
        }
    }
}
