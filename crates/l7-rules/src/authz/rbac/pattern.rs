// SPDX-License-Identifier: Apache-2.0
//! String patterns and CIDR blocks for policy conditions.

use std::net::IpAddr;

use proto::waypoint as wire;
use wire::pattern::Kind;

use super::template::Template;
use crate::validate::path;

/// A string matcher.
#[derive(Debug)]
pub(crate) enum Pattern {
    Exact(Box<str>),
    Prefix(Box<str>),
    Suffix(Box<str>),
    /// Any non-empty string.
    Present,
    /// A path template.
    Template(Template),
}

/// Case sensitivity of a match.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Case {
    Sensitive,
    Insensitive,
}

impl Pattern {
    pub(crate) fn compile(pattern: &wire::Pattern, case: Case) -> Result<Self, String> {
        let text = |text: &str| match text {
            "" => Err("empty prefix or suffix".to_owned()),
            text => Ok(exact_text(text, case)),
        };
        Ok(match &pattern.kind {
            Some(Kind::Exact(exact)) => Self::Exact(exact_text(exact, case)),
            Some(Kind::Prefix(prefix)) => Self::Prefix(text(prefix)?),
            Some(Kind::Suffix(suffix)) => Self::Suffix(text(suffix)?),
            Some(Kind::Present(())) => Self::Present,
            Some(Kind::Template(template)) => Template::parse(template)
                .map(Self::Template)
                .map_err(|error| format!("template {template:?}: {error}"))?,
            None => return Err("unsupported pattern type".to_owned()),
        })
    }

    /// A path pattern with its escapes decoded, except those of slashes; none if it has no escape.
    pub(super) fn percent_decoded(pattern: &wire::Pattern) -> Option<Self> {
        let mut pattern = pattern.clone();
        let (Kind::Exact(text) | Kind::Prefix(text) | Kind::Suffix(text) | Kind::Template(text)) =
            pattern.kind.as_mut()?
        else {
            return None;
        };
        let decoded = path::decode(text, |byte| !path::is_slash(byte));
        if decoded == *text {
            return None;
        }
        *text = decoded;
        Self::compile(&pattern, Case::Sensitive).ok()
    }

    pub(crate) fn matches(&self, text: &str, case: Case) -> bool {
        let equal = |a: &[u8], b: &str| match case {
            Case::Sensitive => a == b.as_bytes(),
            Case::Insensitive => a.eq_ignore_ascii_case(b.as_bytes()),
        };
        let bytes = text.as_bytes();
        match self {
            Self::Exact(exact) => equal(bytes, exact),
            Self::Prefix(prefix) => bytes
                .get(..prefix.len())
                .is_some_and(|start| equal(start, prefix)),
            Self::Suffix(suffix) => bytes
                .len()
                .checked_sub(suffix.len())
                .is_some_and(|at| equal(&bytes[at..], suffix)),
            Self::Present => !text.is_empty(),
            Self::Template(template) => template.matches(text),
        }
    }

    /// The string of an exact match.
    pub(super) fn exact(&self) -> Option<&str> {
        match self {
            Self::Exact(exact) => Some(exact),
            _ => None,
        }
    }
}

/// Unlike a prefix or suffix, an exact value may be empty, because a JWT's subject may be.
fn exact_text(text: &str, case: Case) -> Box<str> {
    match case {
        Case::Sensitive => text.into(),
        Case::Insensitive => text.to_ascii_lowercase().into(),
    }
}

/// A CIDR block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Cidr {
    network: IpAddr,
    prefix_len: u8,
}

impl Cidr {
    pub(crate) fn compile(cidr: &wire::IpBlock) -> Result<Self, String> {
        let invalid = || {
            format!(
                "{:?}/{} is not a valid CIDR block",
                cidr.address, cidr.length
            )
        };
        let network: IpAddr = match *cidr.address {
            [a, b, c, d] => [a, b, c, d].into(),
            _ => <[u8; 16]>::try_from(&*cidr.address)
                .map_err(|_| invalid())?
                .into(),
        };
        let max_len = if network.is_ipv4() { 32 } else { 128 };
        let prefix_len = u8::try_from(cidr.length)
            .ok()
            .filter(|prefix_len| *prefix_len <= max_len);
        let prefix_len = prefix_len.ok_or_else(invalid)?;
        Ok(Self {
            network,
            prefix_len,
        })
    }

    pub(crate) fn contains(&self, ip: IpAddr) -> bool {
        fn same_prefix(a: u128, b: u128, host_bits: u32) -> bool {
            (a ^ b).checked_shr(host_bits).unwrap_or(0) == 0
        }
        match (self.network, ip) {
            (IpAddr::V4(network), IpAddr::V4(ip)) => {
                let (network, ip) = (u32::from(network).into(), u32::from(ip).into());
                same_prefix(network, ip, 32 - u32::from(self.prefix_len))
            }
            (IpAddr::V6(network), IpAddr::V6(ip)) => {
                same_prefix(network.into(), ip.into(), 128 - u32::from(self.prefix_len))
            }
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_contains_addresses_with_its_prefix() {
        let cidr = |network: &str, length: u32| {
            let network: IpAddr = network.parse().unwrap();
            let address = match network {
                IpAddr::V4(ip) => ip.octets().to_vec(),
                IpAddr::V6(ip) => ip.octets().to_vec(),
            };
            Cidr::compile(&wire::IpBlock { address, length })
        };
        for (network, length, ip, expected) in [
            ("10.1.2.3", 8, "10.9.9.9", true),
            ("10.1.2.3", 8, "11.1.2.3", false),
            ("10.1.2.3", 32, "10.1.2.3", true),
            ("10.1.2.3", 32, "10.1.2.2", false),
            ("0.0.0.0", 0, "255.1.1.1", true),
            ("0.0.0.0", 0, "::1", false),
            ("::", 0, "fd77::1", true),
            ("fd77::", 16, "fd78::1", false),
            ("fd77::1", 128, "fd77::1", true),
        ] {
            let cidr = cidr(network, length).unwrap();
            assert_eq!(
                cidr.contains(ip.parse().unwrap()),
                expected,
                "{cidr:?} {ip}"
            );
        }
        assert!(cidr("10.0.0.0", 33).is_err());
        let short = wire::IpBlock {
            address: vec![1, 2, 3],
            length: 0,
        };
        assert!(Cidr::compile(&short).is_err());
    }
}
