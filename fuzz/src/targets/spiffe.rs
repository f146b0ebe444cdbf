// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the parsing of SPIFFE IDs and trust domains.

use spiffe::{SpiffeId, TrustDomain};

pub(crate) fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else {
        return;
    };
    if let Ok(id) = text.parse::<SpiffeId>() {
        assert_eq!(id.to_string(), text, "a SPIFFE ID has one canonical form");
        let rebuilt = SpiffeId::new(
            &id.trust_domain().parse().expect("its own trust domain"),
            id.namespace(),
            id.service_account(),
        );
        assert_eq!(rebuilt.as_ref(), Ok(&id));
        assert_eq!(format!("spiffe://{}", id.principal()), text);
    }
    if let Ok(domain) = text.parse::<TrustDomain>() {
        assert_eq!(domain.as_str(), text);
    }
}
