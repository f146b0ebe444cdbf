// SPDX-License-Identifier: Apache-2.0
//! SPIFFE IDs and trust domains.
//!
//! A workload's identity is the URI `spiffe://<trust domain>/ns/<namespace>/sa/<service account>`, which Istio puts
//! into the single URI SAN of each workload certificate. This crate parses, formats and compares it, and maps it to
//! Linkerd's DNS-form name; it does not depend on certificates or Kubernetes.
//!
//! Parsing is strict, since an identity that two components parse differently is a vulnerability: exactly these five
//! parts, each non-empty, with only the characters that SPIFFE and Kubernetes permit, and 2,048 bytes at most. Only a
//! peer in Linkerd's TLS may have another path, which [`SpiffeId::parse_any`] accepts.

mod linkerd;
mod remote;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use crate::linkerd::LinkerdDomain;
pub use crate::remote::RemoteTrustDomains;

/// The longest id accepted, in bytes (SPIFFE-ID §2.3).
pub const MAX_LEN: usize = 2048;

const SCHEME: &str = "spiffe://";
const NAMESPACE_PREFIX: &str = "/ns/";
const ACCOUNT_PREFIX: &str = "/sa/";

/// Why a string is not a valid trust domain or SPIFFE ID.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SpiffeError {
    /// The URI has another scheme, or none.
    #[error("identity {0:?} does not start with spiffe://")]
    Scheme(String),
    /// The path is not `/ns/<namespace>/sa/<service account>`.
    #[error(
        "identity {0:?} is not of the form spiffe://<trust domain>/ns/<namespace>/sa/<service account>"
    )]
    Form(String),
    /// A part is empty or contains an invalid character.
    #[error("{part} {value:?} is {problem}")]
    Part {
        /// Which part: trust domain, namespace or service account.
        part: &'static str,
        value: String,
        problem: &'static str,
    },
    /// The whole id is longer than [`MAX_LEN`].
    #[error("identity is {0} bytes long, more than {MAX_LEN}")]
    TooLong(usize),
}

/// A SPIFFE trust domain, such as `cluster.local`.
///
/// One to 255 characters of `a-z`, `0-9`, `.`, `-`, `_` (SPIFFE-ID §2.1).
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct TrustDomain(Arc<str>);

impl TrustDomain {
    /// The default trust domain (Istio: `meshConfig.trustDomain`).
    pub const DEFAULT: &'static str = "cluster.local";

    /// The domain as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Default for TrustDomain {
    fn default() -> Self {
        Self(Self::DEFAULT.into())
    }
}

impl FromStr for TrustDomain {
    type Err = SpiffeError;

    fn from_str(text: &str) -> Result<Self, SpiffeError> {
        let allowed = |c| matches!(c, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-' | b'_');
        check_part("trust domain", text, 255, allowed)?;
        Ok(Self(text.into()))
    }
}

impl TryFrom<String> for TrustDomain {
    type Error = SpiffeError;

    fn try_from(text: String) -> Result<Self, SpiffeError> {
        text.parse()
    }
}

impl From<TrustDomain> for String {
    fn from(domain: TrustDomain) -> Self {
        domain.0.as_ref().into()
    }
}

impl fmt::Display for TrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for TrustDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// The identity of a workload; cloning it copies one pointer.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct SpiffeId {
    uri: Arc<str>,
    trust_domain_end: u16,
    /// Zero unless it is the identity of a service account.
    namespace_end: u16,
}

impl SpiffeId {
    /// Builds the identity of a service account.
    ///
    /// # Errors
    /// Names the part that is empty or contains an invalid character.
    pub fn new(
        trust_domain: &TrustDomain,
        namespace: &str,
        service_account: &str,
    ) -> Result<Self, SpiffeError> {
        check_path_segment("namespace", namespace)?;
        check_path_segment("service account", service_account)?;
        let uri = format!(
            "{SCHEME}{trust_domain}{NAMESPACE_PREFIX}{namespace}{ACCOUNT_PREFIX}{service_account}"
        );
        if uri.len() > MAX_LEN {
            return Err(SpiffeError::TooLong(uri.len()));
        }
        let trust_domain_end = SCHEME.len() + trust_domain.as_str().len();
        let namespace_end = trust_domain_end + NAMESPACE_PREFIX.len() + namespace.len();
        Ok(Self {
            uri: uri.into(),
            trust_domain_end: offset(trust_domain_end),
            namespace_end: offset(namespace_end),
        })
    }

    /// Also accepts an ID that names no service account, such as one that SPIRE gives a machine. A path under `/ns/` must
    /// still be a service account's, so that no other ID matches a policy's prefix for a namespace.
    ///
    /// # Errors
    /// It is not a valid SPIFFE ID with a path.
    pub fn parse_any(uri: &str) -> Result<Self, SpiffeError> {
        let parts = uri
            .strip_prefix(SCHEME)
            .and_then(|rest| rest.split_once('/'));
        let parts = parts.filter(|(_, path)| !path.starts_with("ns/") && uri.len() <= MAX_LEN);
        let Some((domain, path)) = parts else {
            return uri.parse();
        };

        domain.parse::<TrustDomain>()?;
        for segment in path.split('/') {
            check_path_segment("path segment", segment)?;
        }
        Ok(Self {
            uri: uri.into(),
            trust_domain_end: offset(SCHEME.len() + domain.len()),
            namespace_end: 0,
        })
    }

    /// Whether it names a namespace and a service account.
    pub fn is_account(&self) -> bool {
        self.namespace_end != 0
    }

    /// The whole URI.
    pub fn as_str(&self) -> &str {
        &self.uri
    }

    /// The id without its scheme: what an authorization policy calls a principal.
    pub fn principal(&self) -> &str {
        &self.uri[SCHEME.len()..]
    }

    /// The trust domain's name.
    pub fn trust_domain(&self) -> &str {
        &self.uri[SCHEME.len()..self.trust_domain_end.into()]
    }

    /// The Kubernetes namespace, or empty.
    pub fn namespace(&self) -> &str {
        if !self.is_account() {
            return "";
        }
        let start = usize::from(self.trust_domain_end) + NAMESPACE_PREFIX.len();
        &self.uri[start..self.namespace_end.into()]
    }

    /// The Kubernetes service account, or empty.
    pub fn service_account(&self) -> &str {
        if !self.is_account() {
            return "";
        }
        &self.uri[usize::from(self.namespace_end) + ACCOUNT_PREFIX.len()..]
    }
}

impl FromStr for SpiffeId {
    type Err = SpiffeError;

    fn from_str(uri: &str) -> Result<Self, SpiffeError> {
        if uri.len() > MAX_LEN {
            return Err(SpiffeError::TooLong(uri.len()));
        }
        let rest = uri
            .strip_prefix(SCHEME)
            .ok_or_else(|| SpiffeError::Scheme(uri.into()))?;
        let mut parts = rest.split('/');
        let (Some(domain), Some("ns"), Some(namespace), Some("sa"), Some(account), None) = (
            parts.next(),
            parts.next(),
            parts.next(),
            parts.next(),
            parts.next(),
            parts.next(),
        ) else {
            return Err(SpiffeError::Form(uri.into()));
        };
        Self::new(&domain.parse()?, namespace, account)
    }
}

impl TryFrom<String> for SpiffeId {
    type Error = SpiffeError;

    fn try_from(uri: String) -> Result<Self, SpiffeError> {
        uri.parse()
    }
}

impl From<SpiffeId> for String {
    fn from(id: SpiffeId) -> Self {
        id.uri.as_ref().into()
    }
}

// The offsets are derived from the URI, so hashing them would only cost time.
impl std::hash::Hash for SpiffeId {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.uri.hash(state);
    }
}

impl fmt::Display for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.uri)
    }
}

impl fmt::Debug for SpiffeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

fn offset(at: usize) -> u16 {
    u16::try_from(at).expect("an id is at most 2,048 bytes long")
}

fn check_path_segment(part: &'static str, value: &str) -> Result<(), SpiffeError> {
    let allowed = |c: u8| c.is_ascii_alphanumeric() || matches!(c, b'.' | b'-' | b'_');
    check_part(part, value, MAX_LEN, allowed)?;
    // SPIFFE-ID §2.2: dot segments would let one path alias another.
    if matches!(value, "." | "..") {
        return Err(SpiffeError::Part {
            part,
            value: value.into(),
            problem: "a relative path segment",
        });
    }
    Ok(())
}

fn check_part(
    part: &'static str,
    value: &str,
    max_len: usize,
    allowed: fn(u8) -> bool,
) -> Result<(), SpiffeError> {
    let problem = if value.is_empty() {
        "empty"
    } else if value.len() > max_len {
        "too long"
    } else if !value.bytes().all(allowed) {
        "made of characters that are not allowed there"
    } else {
        return Ok(());
    };
    Err(SpiffeError::Part {
        part,
        value: value.chars().take(64).collect(),
        problem,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn id(text: &str) -> Result<SpiffeId, SpiffeError> {
        text.parse()
    }

    #[test]
    fn a_well_formed_id_is_parsed_into_its_parts() {
        let id = id("spiffe://cluster.local/ns/shop/sa/cart-v1.2").unwrap();
        assert_eq!(id.trust_domain(), "cluster.local");
        assert_eq!(id.namespace(), "shop");
        assert_eq!(id.service_account(), "cart-v1.2");
        assert_eq!(id.principal(), "cluster.local/ns/shop/sa/cart-v1.2");
        assert_eq!(
            id.to_string(),
            "spiffe://cluster.local/ns/shop/sa/cart-v1.2"
        );
    }

    #[test]
    fn malformed_ids_are_rejected() {
        for (text, want) in [
            ("", "does not start with spiffe://"),
            (
                "https://cluster.local/ns/a/sa/b",
                "does not start with spiffe://",
            ),
            (
                "SPIFFE://cluster.local/ns/a/sa/b",
                "does not start with spiffe://",
            ),
            ("spiffe://cluster.local", "is not of the form"),
            ("spiffe://cluster.local/ns/a/sa", "is not of the form"),
            ("spiffe://cluster.local/ns/a/sa/b/", "is not of the form"),
            ("spiffe://cluster.local/ns/a/sa/b/c", "is not of the form"),
            ("spiffe://cluster.local/sa/a/ns/b", "is not of the form"),
            ("spiffe:///ns/a/sa/b", "trust domain \"\" is empty"),
            ("spiffe://td/ns//sa/b", "namespace \"\" is empty"),
            ("spiffe://td/ns/a/sa/", "service account \"\" is empty"),
            (
                "spiffe://TD/ns/a/sa/b",
                "trust domain \"TD\" is made of characters",
            ),
            (
                "spiffe://td:1/ns/a/sa/b",
                "trust domain \"td:1\" is made of characters",
            ),
            (
                "spiffe://td/ns/a%2f/sa/b",
                "namespace \"a%2f\" is made of characters",
            ),
            (
                "spiffe://td/ns/../sa/b",
                "namespace \"..\" is a relative path segment",
            ),
            (
                "spiffe://td/ns/a/sa/b?x",
                "service account \"b?x\" is made of characters",
            ),
        ] {
            let error = id(text).expect_err(text).to_string();
            assert!(error.contains(want), "{text:?}: {error}");
        }
    }

    #[test]
    fn an_id_of_another_form_has_no_namespace_and_cannot_imitate_one() {
        let machine = SpiffeId::parse_any("spiffe://root.example/db/ns/shop/sa/web").unwrap();
        assert_eq!(machine.trust_domain(), "root.example");
        assert_eq!((machine.namespace(), machine.service_account()), ("", ""));
        assert!(id(machine.as_str()).is_err());

        let account = "spiffe://td/ns/shop/sa/web";
        assert_eq!(SpiffeId::parse_any(account), id(account));
        for path in [
            "",
            "/",
            "/a/",
            "/a/../b",
            "/a?b",
            "/ns/shop",
            "/ns/shop/sa/web/x",
        ] {
            assert!(
                SpiffeId::parse_any(&format!("spiffe://td{path}")).is_err(),
                "{path}"
            );
        }
        assert!(SpiffeId::parse_any(&format!("spiffe://td/{}", "a".repeat(MAX_LEN))).is_err());
    }

    #[test]
    fn an_id_of_more_than_2048_bytes_is_rejected() {
        let long = format!("spiffe://td/ns/{}/sa/b", "n".repeat(MAX_LEN));
        assert_eq!(id(&long), Err(SpiffeError::TooLong(long.len())));
        let parts = SpiffeId::new(&TrustDomain::default(), &"n".repeat(2040), "b");
        assert!(matches!(parts, Err(SpiffeError::TooLong(_))), "{parts:?}");
    }

    #[test]
    fn json_round_trips_the_uri_and_rejects_an_invalid_one() {
        let id = id("spiffe://td/ns/a/sa/b").unwrap();
        let json = serde_json::to_string(&id).unwrap();
        assert_eq!(json, "\"spiffe://td/ns/a/sa/b\"");
        assert_eq!(serde_json::from_str::<SpiffeId>(&json).unwrap(), id);
        assert!(serde_json::from_str::<SpiffeId>("\"spiffe://td\"").is_err());
    }

    proptest! {
        #[test]
        fn a_built_id_round_trips(td in "[a-z0-9._-]{1,40}", ns in "[a-z0-9-]{1,63}", sa in "[a-zA-Z0-9_-]{1,63}") {
            let built = SpiffeId::new(&td.parse().unwrap(), &ns, &sa).unwrap();
            let parsed: SpiffeId = built.as_str().parse().unwrap();
            prop_assert_eq!(&parsed, &built);
            prop_assert_eq!((parsed.trust_domain(), parsed.namespace(), parsed.service_account()), (&*td, &*ns, &*sa));
        }

        #[test]
        fn parsing_never_panics_and_accepted_ids_print_unchanged(text in "\\PC{0,80}|spiffe://[a-zA-Z/.:]{0,60}") {
            if let Ok(parsed) = text.parse::<SpiffeId>() {
                prop_assert_eq!(parsed.to_string(), text);
            }
        }
    }
}
