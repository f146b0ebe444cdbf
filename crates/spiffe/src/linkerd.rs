// SPDX-License-Identifier: Apache-2.0
//! Linkerd's identity names, and their mapping to SPIFFE IDs.
//!
//! ```text
//!  web.shop.serviceaccount.identity.linkerd.cluster.local  ◄──►  spiffe://cluster.local/ns/shop/sa/web
//! ```
//! A service account's name may contain dots and a namespace's may not, so the last label before the suffix is the
//! namespace and the mapping is one to one.

use std::sync::Arc;

use crate::{SpiffeError, SpiffeId, TrustDomain};

const INFIX: &str = "serviceaccount.identity";
/// The longest DNS name and label (RFC 1035 §2.3.4).
const MAX_NAME_LEN: usize = 253;
const MAX_LABEL_LEN: usize = 63;

/// The identity names of one Linkerd installation, and the SPIFFE trust domain that they map to.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct LinkerdDomain {
    /// `.serviceaccount.identity.<Linkerd's namespace>.<Linkerd's trust domain>`.
    suffix: Arc<str>,
    trust_domain: TrustDomain,
}

impl LinkerdDomain {
    /// The names under Linkerd's `namespace` and `identity_trust_domain`, mapped to IDs in `trust_domain`.
    ///
    /// # Errors
    /// The namespace is not a DNS label, or Linkerd's trust domain is not a DNS name.
    pub fn new(
        namespace: &str,
        identity_trust_domain: &str,
        trust_domain: &TrustDomain,
    ) -> Result<Self, SpiffeError> {
        let invalid = |part, value: &str, problem| SpiffeError::Part {
            part,
            value: value.chars().take(64).collect(),
            problem,
        };
        if !is_label(namespace) {
            return Err(invalid("Linkerd's namespace", namespace, "not a DNS label"));
        }
        if !is_name(identity_trust_domain) {
            let part = "Linkerd's trust domain";
            return Err(invalid(part, identity_trust_domain, "not a DNS name"));
        }
        Ok(Self {
            suffix: format!(".{INFIX}.{namespace}.{identity_trust_domain}").into(),
            trust_domain: trust_domain.clone(),
        })
    }

    /// The domain in which `name` is the name of `id`, if there is one. A proxy learns the domain in this way from the
    /// two SANs of its own certificate.
    pub fn from_pair(name: &str, id: &SpiffeId) -> Option<Self> {
        let prefix = format!("{}.{}.{INFIX}.", id.service_account(), id.namespace());
        let (namespace, domain) = name.strip_prefix(&prefix)?.split_once('.')?;
        let found = Self::new(namespace, domain, &id.trust_domain().parse().ok()?).ok()?;
        (found.name(id)? == name).then_some(found)
    }

    /// Linkerd's namespace.
    pub fn namespace(&self) -> &str {
        let rest = &self.suffix[INFIX.len() + 2..];
        rest.split('.').next().unwrap_or(rest)
    }

    /// What all names end with, including the leading dot.
    pub fn suffix(&self) -> &str {
        &self.suffix
    }

    /// The trust domain of the SPIFFE IDs.
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// The name of `id`. `None` if it is in another trust domain, or the result would not be a DNS name.
    pub fn name(&self, id: &SpiffeId) -> Option<String> {
        if id.trust_domain() != self.trust_domain.as_str() {
            return None;
        }
        self.account_name(id.namespace(), id.service_account())
    }

    /// The name of a service account. `None` if the result would not be a DNS name.
    pub fn account_name(&self, namespace: &str, service_account: &str) -> Option<String> {
        let name = format!("{service_account}.{namespace}{}", self.suffix);
        (is_label(namespace) && is_name(&name)).then_some(name)
    }

    /// The ID of `name`. `None` unless it is a service account's name in this domain, in lower case and without a
    /// trailing dot or a wildcard.
    pub fn id(&self, name: &str) -> Option<SpiffeId> {
        let account = name.strip_suffix(&*self.suffix).filter(|_| is_name(name))?;
        let (service_account, namespace) = account.rsplit_once('.')?;
        SpiffeId::new(&self.trust_domain, namespace, service_account).ok()
    }
}

fn is_name(name: &str) -> bool {
    name.len() <= MAX_NAME_LEN && name.split('.').all(is_label)
}

fn is_label(label: &str) -> bool {
    let allowed = |c| matches!(c, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=MAX_LABEL_LEN).contains(&label.len())
        && label.bytes().all(allowed)
        && !label.starts_with('-')
        && !label.ends_with('-')
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn domain(namespace: &str, identity_trust_domain: &str) -> LinkerdDomain {
        LinkerdDomain::new(namespace, identity_trust_domain, &TrustDomain::default()).unwrap()
    }

    #[test]
    fn a_service_account_with_dots_maps_both_ways() {
        let domain = domain("l5d", "example.org");
        let id: SpiffeId = "spiffe://cluster.local/ns/shop/sa/web.v1".parse().unwrap();
        let name = "web.v1.shop.serviceaccount.identity.l5d.example.org";
        assert_eq!(domain.name(&id).as_deref(), Some(name));
        assert_eq!(domain.id(name), Some(id));
        assert_eq!(domain.namespace(), "l5d");
    }

    #[test]
    fn foreign_and_malformed_names_do_not_map() {
        for name in [
            "web.shop.serviceaccount.identity.other.cluster.local",
            "web.shop.serviceaccount.identity.linkerd.example.org",
            "web.shop.serviceaccount.identity.linkerd.cluster.local.example.org",
            "web.shop.serviceaccount.identity.linkerd.cluster.local.",
            "web.shop.deployment.identity.linkerd.cluster.local",
            "shop.serviceaccount.identity.linkerd.cluster.local",
            ".shop.serviceaccount.identity.linkerd.cluster.local",
            "*.shop.serviceaccount.identity.linkerd.cluster.local",
            "Web.shop.serviceaccount.identity.linkerd.cluster.local",
        ] {
            assert_eq!(domain("linkerd", "cluster.local").id(name), None, "{name}");
        }
    }

    #[test]
    fn foreign_ids_and_ids_that_are_no_dns_names_do_not_map() {
        for id in [
            "spiffe://example.org/ns/shop/sa/web".to_owned(),
            "spiffe://cluster.local/ns/v1.shop/sa/web".to_owned(),
            "spiffe://cluster.local/ns/shop/sa/Web".to_owned(),
            format!("spiffe://cluster.local/ns/shop/sa/{}", "a".repeat(64)),
            format!("spiffe://cluster.local/ns/shop/sa/{}a", "a.".repeat(110)),
        ] {
            let name = domain("linkerd", "cluster.local").name(&id.parse().unwrap());
            assert_eq!(name, None, "{id}");
        }
    }

    const LABEL: &str = "[a-z0-9]([a-z0-9-]{0,8}[a-z0-9])?";
    const NAME: &str = "(serviceaccount\\.identity\\.|[a-z0-9]{1,8}\\.){0,3}[a-z]{1,8}";

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn names_round_trip(control in LABEL, trust in NAME, namespace in LABEL, account in NAME) {
            let domain = domain(&control, &trust);
            let id = SpiffeId::new(domain.trust_domain(), &namespace, &account).unwrap();
            let name = domain.name(&id).unwrap();
            prop_assert_eq!(LinkerdDomain::from_pair(&name, &id), Some(domain.clone()));
            prop_assert_eq!(self::domain(&format!("x{control}"), &trust).id(&name), None);
            prop_assert_eq!(domain.id(&name), Some(id));
        }
    }
}
