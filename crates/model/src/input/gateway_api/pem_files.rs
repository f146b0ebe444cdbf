// SPDX-License-Identifier: Apache-2.0
//! Reads the PEM files of Secrets and ConfigMaps as leniently as OpenSSL, and writes them in the one form that proxies read.
//!
//! Text between blocks and missing line breaks do not matter. An incomplete block makes the file invalid, because the
//! rest would be a chain without its intermediate.

use pem::{EncodeConfig, LineEnding, Pem};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

fn blocks(text: &str) -> Option<Vec<Pem>> {
    // A block that is commented out must stay out.
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with('#'));
    let text = Vec::from_iter(lines).join("\n");

    let blocks = pem::parse_many(&text).ok()?;
    (blocks.len() == text.matches("-----BEGIN").count()).then_some(blocks)
}

fn encode(label: &str, der: &[u8]) -> String {
    pem::encode_config(
        &Pem::new(label, der),
        EncodeConfig::new().set_line_ending(LineEnding::LF),
    )
}

/// The certificates of a CA bundle. `None` if it is not PEM.
pub(super) fn certificates(text: &str) -> Option<Vec<CertificateDer<'static>>> {
    let blocks = blocks(text)?
        .into_iter()
        .filter(|block| block.tag() == "CERTIFICATE");
    Some(blocks.map(|block| block.into_contents().into()).collect())
}

/// Begins each revocation list that [`revocation_lists`] writes.
pub(crate) const CRL_HEADER: &str = "-----BEGIN X509 CRL-----";

/// The revocation lists of a file, in PEM. `None` unless it has one, and all are valid.
pub(super) fn revocation_lists(text: &str) -> Option<String> {
    const LABEL: &str = "X509 CRL";
    let blocks = blocks(text)?
        .into_iter()
        .filter(|block| block.tag() == LABEL);
    let lists = blocks.map(|block| {
        x509_parser::parse_x509_crl(block.contents()).ok()?;
        Some(encode(LABEL, block.contents()))
    });
    lists
        .collect::<Option<String>>()
        .filter(|pem| !pem.is_empty())
}

/// The certificates of a chain. `None` if it is not PEM, or one of them is not X.509.
///
/// OpenSSL's trust settings follow a `TRUSTED CERTIFICATE`. They mean nothing in a chain, but may reject a CA in a bundle.
pub(super) fn chain(text: &str) -> Option<Vec<CertificateDer<'static>>> {
    let blocks = blocks(text)?
        .into_iter()
        .filter(|block| block.tag().ends_with("CERTIFICATE"));
    let certificates = blocks.map(|block| {
        let der = block.contents();
        let (settings, _) = x509_parser::parse_x509_certificate(der).ok()?;
        Some(der[..der.len() - settings.len()].to_vec().into())
    });
    certificates.collect()
}

/// The first private key. Its content tells its format, whatever its label says.
pub(super) fn private_key(text: &str) -> Option<PrivateKeyDer<'static>> {
    let block = blocks(text)?
        .into_iter()
        .find(|block| block.tag().ends_with("PRIVATE KEY"))?;
    block.into_contents().try_into().ok()
}

pub(super) fn encode_certificates(certificates: &[CertificateDer<'_>]) -> String {
    certificates
        .iter()
        .map(|der| encode("CERTIFICATE", der))
        .collect()
}

pub(super) fn encode_key(key: &PrivateKeyDer<'_>) -> String {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    encode(label, key.secret_der())
}

#[cfg(test)]
mod tests {
    use super::*;

    const CERTIFICATE: &str = include_str!("../../../tests/support/version1.crt");
    const KEY: &str = include_str!("../../../tests/support/version1.key");

    #[test]
    fn an_ordinary_chain_reads_like_a_clean_one() {
        let one = encode_certificates(&chain(CERTIFICATE).unwrap());
        let clean = one.repeat(2);
        for text in [
            one.trim_end().repeat(2),
            clean.replace('\n', " \r\n"),
            format!("\u{feff}{clean}"),
            format!("friendlyName: B\u{fffd}ro\n{clean}{KEY}"),
            format!("{clean}# {}", one.replace('\n', "\n# ")),
            clean.replace(" CERTIFICATE", " TRUSTED CERTIFICATE"),
        ] {
            assert_eq!(encode_certificates(&chain(&text).unwrap()), clean, "{text}");
        }
        assert_eq!(chain(&clean[..clean.len() - 100]), None);
    }

    #[test]
    fn a_key_is_read_under_the_label_of_another_format() {
        let key = private_key(KEY).unwrap();
        let mislabelled = encode("DSA PRIVATE KEY", key.secret_der());
        assert_eq!(private_key(&mislabelled), Some(key));
    }
}
