// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the client and server certificate verifiers with a peer's chain (DER parts), and the parser of CA responses
//! (PEM parts).

use std::cell::LazyCell;
use std::time::Duration;

use identity::WorkloadCertificate;
use identity::tls::fuzzing::{Verifiers, parse_ca_response};
use rustls_pki_types::{CertificateDer, UnixTime};

/// A workload certificate. The key of its root CA has been discarded.
const KEY: &str = include_str!("../../fixtures/key.pem");
const CHAIN: &str = include_str!("../../fixtures/chain.pem");
const ROOTS: &str = include_str!("../../fixtures/roots.pem");

pub(crate) fn run(data: &[u8]) {
    thread_local! {
        static VERIFIERS: LazyCell<Verifiers> = LazyCell::new(|| Verifiers::new(&workload_certificate()));
    }
    let Some((mode, data)) = data.split_first() else {
        return;
    };
    if *mode == 0 {
        let texts: Vec<_> = crate::input::parts(data)
            .map(|(_, part)| String::from_utf8_lossy(part).into_owned())
            .collect();
        return parse_ca_response(&texts, KEY);
    }
    let chain: Vec<_> = crate::input::parts(data)
        .map(|(_, part)| CertificateDer::from(part))
        .collect();
    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
    VERIFIERS.with(|verifiers| verifiers.verify(&chain, now));
}

fn workload_certificate() -> WorkloadCertificate {
    WorkloadCertificate::from_pem(None, &[CHAIN.into(), ROOTS.into()], KEY).expect("a certificate")
}
