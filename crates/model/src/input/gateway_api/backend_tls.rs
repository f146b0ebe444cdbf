// SPDX-License-Identifier: Apache-2.0
//! Translates a BackendTLSPolicy: TLS origination from waypoints to a service's backends (Gateway API, GEP-1897).
//!
//! An invalid policy blocks routes to the service's port, because requests would otherwise be sent in plaintext or to
//! an unverified server. The policy takes precedence over a DestinationRule's TLS settings.

use kinds::restriction::resembles;
use kinds::{ParentReference, PolicyTarget, SubjectAltNameType};

use super::pem_files;
use crate::input::istio::endpoint::is_server_name;
use crate::input::route::ParentKey;
use crate::object::{NamespacedName, Parsed, Problem, created, namespace_of};
use crate::status::summarize;

const ISTIO_GROUP: &str = "networking.istio.io";
/// The ConfigMap key that holds the CA certificates.
pub(crate) const CA_CERT_KEY: &str = "ca.crt";
/// The maximum total size of the CA certificates in one policy's ConfigMaps.
const CRL_KEY: &str = "ca.crl";
const MAX_CRL_BYTES: usize = 1 << 20;
pub(crate) const MAX_CA_BYTES: usize = 256 << 10;

const MAX_TARGETS: usize = 16;
const MAX_REFERENCES: usize = 8;
const MAX_SANS: usize = 5;

/// A validated BackendTLSPolicy whose references are not resolved yet.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct BackendTls {
    /// The creation time. The oldest policy for a port wins.
    pub created: Option<i64>,
    /// The services that it applies to.
    pub targets: Vec<Target>,
    /// The services that its invalid, excess or misplaced references may mean.
    pub intended: Vec<ParentKey>,
    /// The SNI. The server's certificate must match it unless subject alternative names are set.
    pub server_name: String,
    /// DNS names and URIs. The server's certificate must have one of them.
    pub sans: Vec<String>,
    /// The CAs that verify servers.
    pub ca_certs: CaCerts,
    /// Why the policy is invalid, regardless of other objects.
    pub invalid: Option<String>,
    /// Warnings about ignored fields.
    pub warnings: Vec<String>,
}

/// A service, or one of its ports, that a policy applies to.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Target {
    /// The reference as it appears in the status.
    pub reference: ParentReference,
    /// The service, or why the reference is invalid.
    pub key: Result<ParentKey, String>,
    /// The port name; None for all ports.
    pub port: Option<String>,
}

/// The CAs that verify servers.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum CaCerts {
    /// The waypoint's system trust store.
    System,
    /// The referenced ConfigMaps, with an error for each invalid reference.
    ConfigMaps(Vec<Result<NamespacedName, String>>),
}

/// Parses and validates a policy.
pub(crate) fn parse(object: &kinds::BackendTLSPolicy) -> Parsed<BackendTls> {
    let spec = &object.spec;
    let namespace = namespace_of(&object.metadata);
    let mut errors = Vec::new();
    let mut warnings = Vec::new();
    let validation = &spec.validation;
    for field in spec.unknown_fields.keys() {
        errors.push(Problem::new(format!("spec.{field}"), "is not known"));
    }
    for field in validation.unknown_fields.keys() {
        let field = format!("spec.validation.{field}");
        errors.push(Problem::new(field, "is not known"));
    }
    for option in spec.options.keys() {
        let field = format!("spec.options[{option}]");
        warnings.push(Problem::new(field, "is not used by waypoints"));
    }
    let server_name = validation.hostname.to_ascii_lowercase();
    if !is_server_name(&server_name) {
        let reason = format!("{server_name:?} is not a valid server name");
        errors.push(Problem::new("spec.validation.hostname", reason));
    }
    let sans = parse_sans(&validation.subject_alt_names, &mut errors);
    let ca_certs = parse_ca_certs(validation, namespace, &mut errors);
    let targets = &spec.target_refs;
    let bounds = [
        ("spec.targetRefs", targets.len(), MAX_TARGETS),
        (
            "spec.validation.caCertificateRefs",
            validation.ca_certificate_refs.len(),
            MAX_REFERENCES,
        ),
    ];
    for (field, count, max) in bounds {
        if count > max {
            let reason = format!("has {count} entries, at most {max} are allowed");
            errors.push(Problem::new(field, reason));
        }
    }
    let targets = targets.iter().take(MAX_TARGETS);
    let targets = targets.map(|target| parse_target(target, namespace));
    Parsed {
        value: BackendTls {
            created: created(&object.metadata),
            targets: targets.collect(),
            intended: intended_targets(object),
            server_name,
            sans,
            ca_certs,
            invalid: (!errors.is_empty()).then(|| summarize(&errors)),
            warnings: warnings.iter().map(ToString::to_string).collect(),
        },
        problems: errors.into_iter().chain(warnings).collect(),
    }
}

fn intended_targets(object: &kinds::BackendTLSPolicy) -> Vec<ParentKey> {
    let namespace = namespace_of(&object.metadata);
    let mut lost = Vec::new();
    for (position, target) in object.spec.target_refs.iter().enumerate() {
        if position >= MAX_TARGETS || parse_target(target, namespace).key.is_err() {
            lost.push(target.clone());
        }
    }
    for value in object.spec.unknown_fields.values() {
        let items = value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice);
        lost.extend(
            items
                .iter()
                .flat_map(|item| serde_json::from_value::<PolicyTarget>(item.clone())),
        );
    }

    // Another kind may be a target for another implementation.
    let mut keys = Vec::new();
    for target in lost {
        let name = NamespacedName::new(namespace, target.name.as_str());
        let may_be = |kind| target.kind.is_empty() || resembles(&target.kind, kind);
        keys.extend(
            (may_be("Service") || target.kind.eq_ignore_ascii_case("svc"))
                .then(|| ParentKey::Service(name.clone())),
        );
        keys.extend(may_be("ServiceEntry").then_some(ParentKey::ServiceEntry(name)));
    }
    keys
}

fn parse_target(spec: &PolicyTarget, namespace: &str) -> Target {
    let name = NamespacedName::new(namespace, spec.name.as_str());
    let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    Target {
        reference: ParentReference {
            group: Some(spec.group.clone()),
            kind: Some(spec.kind.clone()),
            name: spec.name.clone(),
            section_name: non_empty(&spec.section_name),
            ..ParentReference::default()
        },
        key: match (spec.group.as_str(), spec.kind.as_str()) {
            ("", "Service") => Ok(ParentKey::Service(name)),
            (ISTIO_GROUP, "ServiceEntry") => Ok(ParentKey::ServiceEntry(name)),
            (group, kind) => Err(format!(
                "{kind} of group {group:?} is not a supported target"
            )),
        },
        port: non_empty(&spec.section_name),
    }
}

fn parse_sans(spec: &[kinds::SubjectAltName], errors: &mut Vec<Problem>) -> Vec<String> {
    if spec.len() > MAX_SANS {
        let reason = format!("has {} entries, at most {MAX_SANS} are allowed", spec.len());
        errors.push(Problem::new("spec.validation.subjectAltNames", reason));
    }
    let mut names = Vec::new();
    for (position, name) in spec.iter().take(MAX_SANS).enumerate() {
        let name = match name.type_ {
            None | Some(SubjectAltNameType::Hostname) => {
                let host = name.hostname.to_ascii_lowercase();
                let is_valid = is_server_name(&host);
                let reason = "hostname is not a DNS name; a wildcard is not supported";
                is_valid.then_some(host).ok_or(reason)
            }
            Some(SubjectAltNameType::Uri) => {
                let uri = name.uri.parse::<http::Uri>();
                let is_valid = uri.is_ok_and(|uri| uri.scheme().is_some());
                let uri = is_valid.then(|| name.uri.clone());
                uri.ok_or("uri must have a scheme and an authority")
            }
            Some(SubjectAltNameType::Unknown(_)) => Err("type is neither Hostname nor URI"),
        };
        match name {
            Ok(name) => names.push(name),
            Err(reason) => {
                let field = format!("spec.validation.subjectAltNames[{position}]");
                errors.push(Problem::new(field, reason));
            }
        }
    }
    names
}

fn parse_ca_certs(
    spec: &kinds::BackendTLSValidation,
    namespace: &str,
    errors: &mut Vec<Problem>,
) -> CaCerts {
    let references = &spec.ca_certificate_refs;
    let well_known = spec
        .well_known
        .as_deref()
        .filter(|well_known| !well_known.is_empty());
    match (references.as_slice(), well_known) {
        ([], Some("System")) => return CaCerts::System,
        ([], Some(other)) => {
            let reason = format!("{other:?} is not supported: use \"System\"");
            errors.push(Problem::new(
                "spec.validation.wellKnownCACertificates",
                reason,
            ));
        }
        ([], None) => {
            let reason = "must set caCertificateRefs or wellKnownCACertificates";
            errors.push(Problem::new("spec.validation", reason));
        }
        (_, Some(_)) => {
            let reason = "cannot be combined with caCertificateRefs";
            errors.push(Problem::new(
                "spec.validation.wellKnownCACertificates",
                reason,
            ));
        }
        (_, None) => {}
    }
    let references = references.iter().take(MAX_REFERENCES).map(|reference| {
        match (reference.group.as_str(), reference.kind.as_str()) {
            // The name becomes part of a path.
            ("", "ConfigMap") if kinds::check_subdomain(&reference.name).is_ok() => {
                Ok(NamespacedName::new(namespace, reference.name.as_str()))
            }
            ("", "ConfigMap") => Err(format!(
                "{:?} is not a valid ConfigMap name",
                reference.name
            )),
            (group, kind) => Err(format!(
                "{kind} {:?} of group {group:?} is not a ConfigMap",
                reference.name
            )),
        }
    });
    CaCerts::ConfigMaps(references.collect())
}

/// Returns the PEM CA certificates of a ConfigMap, and then its revocation lists.
///
/// # Errors
/// The certificates are missing, too large or invalid.
pub fn certificates(map: &kinds::ConfigMap) -> Result<String, String> {
    let data = map.data.as_ref();
    let Some(pem) = data.and_then(|data| data.get(CA_CERT_KEY)) else {
        return Err(format!("it has no key {CA_CERT_KEY}"));
    };

    // kubectl puts a file in DER there.
    if map
        .binary_data
        .as_ref()
        .is_some_and(|data| data.contains_key(CRL_KEY))
    {
        return Err(format!(
            "its {CRL_KEY} is binary, not a revocation list in PEM"
        ));
    }
    let lists = data
        .and_then(|data| data.get(CRL_KEY))
        .map(|pem| check_revocation_lists(pem));
    Ok(check_certificates(pem)? + &lists.transpose()?.unwrap_or_default())
}

/// Validates revocation lists in PEM. As in Istio, an empty value stands for none.
pub(crate) fn check_revocation_lists(pem: &str) -> Result<String, String> {
    if pem.is_empty() {
        return Ok(String::new());
    }
    if pem.len() > MAX_CRL_BYTES {
        return Err(format!(
            "its {CRL_KEY} is longer than {MAX_CRL_BYTES} bytes"
        ));
    }
    pem_files::revocation_lists(pem)
        .ok_or_else(|| format!("its {CRL_KEY} is not a revocation list in PEM"))
}

/// Validates CA certificates in PEM. As in Envoy, the file may hold revocation lists too.
pub(crate) fn check_certificates(pem: &str) -> Result<String, String> {
    if pem.len() > MAX_CA_BYTES {
        return Err(format!(
            "its {CA_CERT_KEY} is longer than {MAX_CA_BYTES} bytes"
        ));
    }
    let mut roots = rustls::RootCertStore::empty();
    let certificates = pem_files::certificates(pem)
        .ok_or_else(|| format!("its {CA_CERT_KEY} is not valid PEM"))?;
    for certificate in &certificates {
        roots.add(certificate.clone()).map_err(|error| {
            let count = roots.len();
            format!("certificate {count} of its {CA_CERT_KEY} can't be used: {error}")
        })?;
    }
    if roots.is_empty() {
        return Err(format!("its {CA_CERT_KEY} holds no certificate"));
    }

    let mut text = pem_files::encode_certificates(&certificates);
    if pem
        .lines()
        .any(|line| line.contains(pem_files::CRL_HEADER) && !line.trim_start().starts_with('#'))
    {
        text += &pem_files::revocation_lists(pem)
            .ok_or_else(|| format!("its {CA_CERT_KEY} holds an invalid revocation list"))?;
    }
    Ok(text)
}
