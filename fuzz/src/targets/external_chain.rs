// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the validation of a peer outside the mesh with its chain (DER parts).

use std::sync::LazyLock;
use std::time::Duration;

use identity::PeerRole;
use identity::der::CertificateParts;
use identity::validation::{ExternalTrust, has_san, readable_leaf};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, UnixTime};

/// A root, and every certificate below it: one in each legacy form. All keys have been discarded.
const ROOT: &[u8] = include_bytes!("../../fixtures/legacy-root.pem");
const ISSUED: &[u8] = include_bytes!("../../fixtures/legacy-issued.pem");

static TRUST: LazyLock<ExternalTrust> = LazyLock::new(|| ExternalTrust::from_pem(ROOT).expect("a root"));

pub(crate) fn run(data: &[u8]) {
    let Some(leaf) = accepted_leaf(data) else {
        return;
    };
    let fields = |der: &[u8]| CertificateParts::split(der).expect("a certificate").fields;
    let mut signed = [ROOT, ISSUED].into_iter().flat_map(CertificateDer::pem_slice_iter).flatten();
    assert!(signed.any(|certificate| fields(&certificate) == fields(&leaf)), "a forged leaf is accepted");
}

fn accepted_leaf(data: &[u8]) -> Option<CertificateDer<'_>> {
    let mut parts = crate::input::parts(data).map(|(_, part)| CertificateDer::from(part));
    let leaf = parts.next()?;
    has_san(&readable_leaf(&leaf), "peer.example.test");

    let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
    TRUST.verify(PeerRole::Client, &leaf, &Vec::from_iter(parts), now).ok()?;
    Some(leaf)
}

#[test]
fn the_seeds_reach_acceptance() {
    for seed in [
        &include_bytes!("../../corpus/external_chain/version-1")[..],
        include_bytes!("../../corpus/external_chain/marked-as-ca"),
        include_bytes!("../../corpus/external_chain/critical-policies"),
    ] {
        assert!(accepted_leaf(seed).is_some());
    }
}
