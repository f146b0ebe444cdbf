// SPDX-License-Identifier: Apache-2.0
//! Describes a client's certificate in `x-forwarded-client-cert`, with the fields that Istio's gateways set.

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::HeaderValue;
use x509_parser::prelude::{FromDer as _, GeneralName, X509Certificate};

use super::subject::distinguished_name;

/// The leaf certificate of a client.
pub struct ClientCertificate {
    pub der: Vec<u8>,
}

impl ClientCertificate {
    /// `None` if the certificate cannot be parsed, or a name in it has control characters.
    pub(super) fn header(&self) -> Option<HeaderValue> {
        let (_, certificate) = X509Certificate::from_der(&self.der).ok()?;
        let hash = digest(&SHA256, &self.der);
        let hash: Vec<_> = hash
            .as_ref()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        let mut fields = vec![
            format!("Hash={}", hash.concat()),
            format!("Cert={}", quote(&self.url_encoded_pem())),
            format!("Subject=\"{}\"", distinguished_name(certificate.subject())),
        ];
        let names = certificate.subject_alternative_name().ok()?;
        for name in names.iter().flat_map(|names| &names.value.general_names) {
            let (key, value) = match name {
                GeneralName::URI(uri) => ("URI", *uri),
                GeneralName::DNSName(name) => ("DNS", *name),
                _ => continue,
            };
            fields.push(match value.contains([',', ';', '=', '"', '\\']) {
                true => format!("{key}={}", quote(&value.replace('\\', r"\\"))),
                false => format!("{key}={value}"),
            });
        }
        HeaderValue::try_from(fields.join(";")).ok()
    }

    fn url_encoded_pem(&self) -> String {
        /// The bytes in a line of 64 characters.
        const LINE_BYTES: usize = 48;
        let lines: Vec<_> = self
            .der
            .chunks(LINE_BYTES)
            .map(|line| STANDARD.encode(line))
            .collect();
        let body = lines
            .join("%0A")
            .replace('+', "%2B")
            .replace('/', "%2F")
            .replace('=', "%3D");
        format!("-----BEGIN%20CERTIFICATE-----%0A{body}%0A-----END%20CERTIFICATE-----%0A")
    }
}

/// Quotes text whose backslashes are escaped already.
fn quote(text: &str) -> String {
    format!("\"{}\"", text.replace('"', "\\\""))
}
