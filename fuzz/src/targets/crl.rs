// SPDX-License-Identifier: Apache-2.0
//! Fuzzes CRL parsing (file contents, or DER wrapped in PEM first) and the revocation check of a certificate.

use std::cell::LazyCell;

use identity::{RevocationList, WorkloadCertificate};

const KEY: &str = include_str!("../../fixtures/key.pem");
const CHAIN: &str = include_str!("../../fixtures/chain.pem");
const ROOTS: &str = include_str!("../../fixtures/roots.pem");

pub(crate) fn run(data: &[u8]) {
    thread_local! {
        static CERTIFICATE: LazyCell<WorkloadCertificate> = LazyCell::new(|| {
            WorkloadCertificate::from_pem(None, &[CHAIN.into(), ROOTS.into()], KEY)
                .expect("a certificate")
        });
    }
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    let list = match mode {
        0 => RevocationList::parse(data),
        _ => RevocationList::parse(crate::input::pem("X509 CRL", data).as_bytes()),
    };
    let Ok(list) = list else {
        return;
    };
    assert_eq!(list.is_empty(), list.certificates() == 0);
    let revoked = CERTIFICATE.with(|certificate| certificate.revoked_by(&list));
    if let Some(revoked) = revoked {
        assert!(list.issuers().any(|issuer| issuer == revoked.issuer));
    }
}
