// SPDX-License-Identifier: Apache-2.0
//! Writes a distinguished name as Envoy and `openssl x509 -nameopt RFC2253` do. Applications compare it as text.

use x509_parser::asn1_rs::{Tag, ToDer as _};
use x509_parser::prelude::{AttributeTypeAndValue, X509Name};

/// OpenSSL's short names.
const ATTRIBUTES: [(&str, &str); 22] = [
    ("2.5.4.3", "CN"),
    ("2.5.4.4", "SN"),
    ("2.5.4.5", "serialNumber"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "street"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.12", "title"),
    ("2.5.4.13", "description"),
    ("2.5.4.15", "businessCategory"),
    ("2.5.4.17", "postalCode"),
    ("2.5.4.41", "name"),
    ("2.5.4.42", "GN"),
    ("2.5.4.43", "initials"),
    ("2.5.4.46", "dnQualifier"),
    ("2.5.4.65", "pseudonym"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
    ("1.2.840.113549.1.9.1", "emailAddress"),
    ("1.2.840.113549.1.9.2", "unstructuredName"),
];

/// The last attribute comes first. The result is ASCII, and its quotes are escaped.
pub(super) fn distinguished_name(name: &X509Name<'_>) -> String {
    let reversed = |mut parts: Vec<String>, separator| {
        parts.reverse();
        parts.join(separator)
    };
    let parts = name
        .iter_rdn()
        .map(|part| reversed(part.iter().map(attribute).collect(), "+"));
    reversed(parts.collect(), ",")
}

fn attribute(attribute: &AttributeTypeAndValue<'_>) -> String {
    let oid = attribute.attr_type().to_id_string();
    let name = ATTRIBUTES
        .iter()
        .find(|(known, _)| *known == oid)
        .map(|(_, name)| *name);

    let value = attribute.attr_value();
    let text = match value.tag() {
        Tag::BmpString => value.as_bmpstring().ok().map(|text| text.string()),
        Tag::T61String => Some(value.data.iter().copied().map(char::from).collect()),
        _ => attribute.as_str().ok().map(str::to_owned),
    };
    if let (Some(name), Some(text)) = (name, text) {
        return format!("{name}={}", escape(&text));
    }

    let der = value.to_der_vec().unwrap_or_default();
    let digits: Vec<_> = der.iter().map(|byte| format!("{byte:02X}")).collect();
    format!("{}=#{}", name.unwrap_or(&oid), digits.concat())
}

/// RFC 2253 §2.4.
fn escape(text: &str) -> String {
    let escaped = text.bytes().enumerate().map(|(at, byte)| {
        let is_special = b",+\"\\<>;".contains(&byte)
            || (at == 0 && matches!(byte, b'#' | b' '))
            || (at + 1 == text.len() && byte == b' ');
        match byte {
            _ if is_special => format!("\\{}", char::from(byte)),
            b' '..=b'~' => char::from(byte).to_string(),
            _ => format!("\\{byte:02X}"),
        }
    });
    escaped.collect()
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject as _;

    use super::*;

    /// The file starts with what `openssl x509 -subject -nameopt RFC2253` prints for it.
    #[test]
    fn a_subject_is_spelt_as_openssl_spells_it() {
        let file = include_str!("subject.crt");
        let der = CertificateDer::from_pem_slice(file.as_bytes()).unwrap();
        let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();

        let line = format!("subject={}", distinguished_name(certificate.subject()));
        assert_eq!(Some(&*line), file.lines().next());
    }
}
