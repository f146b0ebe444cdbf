// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: a machine's certificate as the second release stored it. See
//! `ztunnel/tests/fixtures/v2/README.md`.

use std::path::Path;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::CertificateDirectory;

#[test]
fn the_stored_key_is_loaded_with_its_chain() {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let directory = package.join("../../ztunnel/tests/fixtures/v2/machine/certs");
    let chain = CertificateDer::pem_file_iter(directory.join("cert-chain.pem")).unwrap();
    let chain: Vec<_> = chain.map(Result::unwrap).collect();

    let loaded = CertificateDirectory(directory).load().unwrap().unwrap();

    assert_eq!(loaded.cert, chain);
    assert_eq!(loaded.keys_match(), Ok(()));
}
