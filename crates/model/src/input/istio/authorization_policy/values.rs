// SPDX-License-Identifier: Apache-2.0
//! Parses the values that policies match against.

use std::net::IpAddr;

use proto::security as wire;
use wire::string_match::MatchType;

use crate::mesh::octets;

/// Why a value is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ValueError {
    /// An empty string.
    Empty,
    /// Not an IP address or CIDR block.
    IpBlock,
    /// Not a port number.
    Port,
    /// Not `account` or `namespace/account`.
    ServiceAccount,
    /// Not a trust domain that can be expressed as a principal prefix.
    TrustDomain,
}

impl ValueError {
    pub(crate) fn describe(self, text: &str) -> String {
        match self {
            Self::Empty => "is empty".to_owned(),
            Self::IpBlock => format!("{text:?} is neither an IP address nor a CIDR block"),
            Self::Port => format!("{text:?} is not a port number"),
            Self::TrustDomain => format!(
                "{text:?} is not a trust domain that ztunnel can match: a name, a prefix* or *"
            ),
            Self::ServiceAccount => {
                format!("{text:?} is neither a service account nor namespace/account")
            }
        }
    }
}

/// `*` matches any value, `*x` a suffix, `x*` a prefix, and anything else exactly. A leading `*` takes precedence:
/// `*x*` is the suffix `x*`.
pub(super) fn string_match(text: &str) -> Result<wire::StringMatch, ValueError> {
    let match_type = if text.is_empty() {
        return Err(ValueError::Empty);
    } else if text == "*" {
        MatchType::Presence(())
    } else if let Some(suffix) = text.strip_prefix('*') {
        MatchType::Suffix(suffix.to_owned())
    } else if let Some(prefix) = text.strip_suffix('*') {
        MatchType::Prefix(prefix.to_owned())
    } else {
        MatchType::Exact(text.to_owned())
    };
    Ok(wire::StringMatch {
        match_type: Some(match_type),
    })
}

/// A trust domain, as a match on principals. The xDS API cannot express a domain suffix.
pub(super) fn trust_domain(domain: &str) -> Result<wire::StringMatch, ValueError> {
    let prefix = domain.strip_suffix('*');
    if domain.is_empty() || prefix.unwrap_or(domain).contains(['*', '/']) {
        return Err(ValueError::TrustDomain);
    }
    match prefix {
        Some(_) => string_match(domain),
        None => string_match(&format!("{domain}/*")),
    }
}

/// An IP address or CIDR block. Host bits are kept as written.
pub(crate) fn ip_block(text: &str) -> Result<wire::Address, ValueError> {
    let (address, length) = text
        .split_once('/')
        .map_or((text, None), |(a, l)| (a, Some(l)));
    let address: IpAddr = address.parse().map_err(|_| ValueError::IpBlock)?;
    let max_length: u8 = if address.is_ipv4() { 32 } else { 128 };
    let length = match length {
        None => max_length,
        Some(digits) if !digits.starts_with('+') => digits
            .parse::<u8>()
            .ok()
            .filter(|length| *length <= max_length)
            .ok_or(ValueError::IpBlock)?,
        Some(_) => return Err(ValueError::IpBlock),
    };
    Ok(wire::Address {
        address: octets(address),
        length: length.into(),
    })
}

pub(super) fn port(text: &str) -> Result<u32, ValueError> {
    let digits = text.bytes().all(|byte| byte.is_ascii_digit());
    let number = text.parse::<u16>().ok().filter(|_| digits);
    number.map(u32::from).ok_or(ValueError::Port)
}

/// A service account, of the policy's own namespace unless it names another.
pub(super) fn service_account(
    text: &str,
    own_namespace: &str,
) -> Result<wire::ServiceAccountMatch, ValueError> {
    let (namespace, account) = text.split_once('/').unwrap_or((own_namespace, text));
    let plain = |part: &str| !part.is_empty() && !part.contains(['/', '*']);
    if !plain(namespace) || !plain(account) {
        return Err(ValueError::ServiceAccount);
    }
    Ok(wire::ServiceAccountMatch {
        namespace: namespace.to_owned(),
        service_account: account.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cidr_blocks_keep_their_host_bits() {
        let block = |text| ip_block(text).map(|a| (a.address.to_vec(), a.length));
        assert_eq!(block("10.0.0.1"), Ok((vec![10, 0, 0, 1], 32)));
        assert_eq!(block("10.1.2.3/8"), Ok((vec![10, 1, 2, 3], 8)));
        assert_eq!(block("::1").map(|(a, l)| (a.len(), l)), Ok((16, 128)));
        for bad in [
            "",
            "10.0.0.0/33",
            "10.0.0.0/",
            "10.0.0.0/+8",
            "10.0.0",
            "all",
            "::/129",
            "1.2.3.4/8/9",
        ] {
            assert_eq!(block(bad), Err(ValueError::IpBlock), "{bad:?}");
        }
    }

    #[test]
    fn a_leading_star_takes_precedence() {
        let kind = |t: &str| string_match(t).map(|m| m.match_type.expect("set"));
        assert!(matches!(kind("*"), Ok(MatchType::Presence(_))));
        assert_eq!(kind("*x*"), Ok(MatchType::Suffix("x*".into())));
        assert_eq!(kind("x*"), Ok(MatchType::Prefix("x".into())));
        assert_eq!(kind("x"), Ok(MatchType::Exact("x".into())));
        assert_eq!(kind(""), Err(ValueError::Empty));
    }

    #[test]
    fn invalid_ports_and_accounts_are_rejected() {
        assert_eq!(port("80"), Ok(80));
        for bad in ["", "65536", "-1", "+80", "http", "8 0"] {
            assert_eq!(port(bad), Err(ValueError::Port), "{bad:?}");
        }
        let account = |text| service_account(text, "own").map(|a| (a.namespace, a.service_account));
        assert_eq!(account("web"), Ok(("own".into(), "web".into())));
        assert_eq!(account("shop/web"), Ok(("shop".into(), "web".into())));
        for bad in ["", "/web", "shop/", "a/b/c", "*", "shop/*"] {
            assert_eq!(account(bad), Err(ValueError::ServiceAccount), "{bad:?}");
        }
    }
}
