// SPDX-License-Identifier: Apache-2.0
//! Parses a GatewayPolicy.
//!
//! A mistake that may have lost a restriction makes the policy refuse all clients of its targets. A mistake in its
//! targets widens them. A mistake in any other setting leaves only that setting out.

use kinds::gateway_policy::{self as api, CompressionAlgorithm, ErrorPageSource};
use kinds::{Kind, Loss};
use proto::waypoint as wire;
use proto::waypoint::compression::Encoding;
use serde_json::Value;

use crate::input::istio::authorization_policy::values::ip_block;
use crate::input::istio::gateway::secret_name;
use crate::input::route::values::{is_header_value, is_token};
use crate::object::{NamespacedName, Parsed, Problem, created, namespace_of};
use crate::status::summarize;

const MAX_TARGETS: usize = 16;
const MAX_ADDRESSES: usize = 4096;
const MAX_CRL_SECRETS: usize = 8;
const MAX_CONTENT_TYPES: usize = 64;
const MAX_PAGES: usize = 16;
const MAX_PAGE_BYTES: usize = 64 << 10;

const DEFAULT_MIN_BYTES: u64 = 1024;
const DEFAULT_PAGE_TYPE: &str = "text/html; charset=utf-8";
const DEFAULT_CONTENT_TYPES: [&str; 12] = [
    "text/*",
    "application/atom+xml",
    "application/graphql-response+json",
    "application/javascript",
    "application/json",
    "application/manifest+json",
    "application/problem+json",
    "application/rss+xml",
    "application/wasm",
    "application/xhtml+xml",
    "application/xml",
    "image/svg+xml",
];

/// The kinds of target, each with whether it has sections.
const TARGET_KINDS: [(Kind, bool); 8] = [
    (Kind::Gateway, true),
    (Kind::ListenerSet, true),
    (Kind::HTTPRoute, true),
    (Kind::GRPCRoute, true),
    (Kind::VirtualService, true),
    (Kind::IstioGateway, false),
    (Kind::Ingress, false),
    (Kind::Deployment, false),
];

/// The fields in which a mistake loses no restriction.
const UNRESTRICTING_FIELDS: [&str; 6] = [
    "spec.targetRefs[",
    "spec.compression",
    "spec.errorPages",
    "spec.requestId",
    "metadata",
    "status",
];

/// A wrong indentation can move these below any field.
const RESTRICTING_KEYS: [&str; 7] = [
    "clientAddresses",
    "allow",
    "deny",
    "clientCertificates",
    "crlSecrets",
    "requestBody",
    "maxSize",
];

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct GatewayPolicy {
    /// The creation time, in seconds. Of two policies for one target, the older one's settings apply.
    pub created: i64,
    pub targets: Vec<Target>,
    /// Without its name.
    pub message: wire::GatewayPolicy,
    pub crl_secrets: Vec<NamespacedName>,
    pub problems: Vec<Problem>,
}

/// An object of the policy's namespace, or a part of one.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Target {
    pub field: String,
    /// `None` after a mistake, for any kind.
    pub kind: Option<Kind>,
    /// Empty after a mistake, for any name.
    pub name: String,
    /// A listener or a rule.
    pub section: Option<String>,
}

impl Target {
    fn is_route(&self) -> bool {
        matches!(
            self.kind,
            Some(Kind::HTTPRoute | Kind::GRPCRoute | Kind::VirtualService | Kind::Ingress)
        )
    }
}

impl GatewayPolicy {
    /// Whether it keeps any client or request out.
    pub(crate) fn restricts(&self) -> bool {
        restricts_addresses(&self.message)
            || self.message.max_request_body_bytes.is_some()
            || !self.crl_secrets.is_empty()
    }
}

/// Whether a proxy must refuse some clients for it.
pub(crate) fn restricts_addresses(policy: &wire::GatewayPolicy) -> bool {
    !(policy.invalid.is_empty() && policy.allow.is_empty() && policy.deny.is_empty())
}

pub(crate) fn parse(object: &kinds::GatewayPolicy) -> Parsed<GatewayPolicy> {
    let spec = &object.spec;
    let namespace = namespace_of(&object.metadata);
    let mut problems = Vec::new();
    let mut message = wire::GatewayPolicy {
        keep_request_id: spec.request_id.as_ref().map(|id| id.keep),
        compression: spec
            .compression
            .as_ref()
            .and_then(|spec| ignored_if_invalid(compression(spec), &mut problems)),
        error_pages: error_pages(&spec.error_pages, &mut problems),
        ..wire::GatewayPolicy::default()
    };

    // The index reports the defects themselves.
    let defects = object.defects.iter().filter(|defect| match &defect.loss {
        Loss::Nothing => false,
        Loss::Field { key, .. } if RESTRICTING_KEYS.contains(&key.as_str()) => true,
        _ => !UNRESTRICTING_FIELDS
            .iter()
            .any(|prefix| defect.field.starts_with(prefix)),
    });
    let mut lost: Vec<_> = defects.map(Problem::from).collect();
    let crl_secrets = restrictions(spec, namespace, &mut message).unwrap_or_else(|problem| {
        lost.push(problem.clone());
        problems.push(problem);
        Vec::new()
    });
    let targets = targets(&spec.target_refs, &mut problems);
    if !crl_secrets.is_empty() && targets.iter().all(Target::is_route) {
        let problem = Problem::new(
            "spec.clientCertificates",
            "needs a gateway or a listener as its target",
        );
        lost.push(problem.clone());
        problems.push(problem);
    }
    message.invalid = summarize(&lost);

    let mut policy = GatewayPolicy {
        created: created(&object.metadata).unwrap_or_default(),
        targets,
        message,
        crl_secrets,
        problems: problems.clone(),
    };
    if !policy.restricts() {
        policy
            .targets
            .retain(|target| target.kind.is_some() && !target.name.is_empty());
    }
    Parsed {
        value: policy,
        problems,
    }
}

fn ignored_if_invalid<T>(parsed: Result<T, Problem>, problems: &mut Vec<Problem>) -> Option<T> {
    let report = |problem: Problem| {
        problems.push(Problem::new(
            problem.field,
            format!("{}; it is left out", problem.reason),
        ))
    };
    parsed.map_err(report).ok()
}

fn check_len(field: &str, length: usize, max: usize) -> Result<(), Problem> {
    if length > max {
        return Err(Problem::new(
            field,
            format!("has {length} entries, at most {max} are allowed"),
        ));
    }
    Ok(())
}

fn targets(references: &[api::PolicyTarget], problems: &mut Vec<Problem>) -> Vec<Target> {
    const FIELD: &str = "spec.targetRefs";
    if references.is_empty() || references.len() > MAX_TARGETS {
        let reason = format!(
            "must have 1 to {MAX_TARGETS} entries; a policy that restricts access applies to its whole namespace"
        );
        problems.push(Problem::new(FIELD, reason));
        return vec![Target {
            field: FIELD.to_owned(),
            kind: None,
            name: String::new(),
            section: None,
        }];
    }

    let indexed = references.iter().enumerate();
    indexed
        .map(|(position, spec)| target(spec, format!("{FIELD}[{position}]"), problems))
        .collect()
}

fn target(spec: &api::PolicyTarget, field: String, problems: &mut Vec<Problem>) -> Target {
    let known = TARGET_KINDS
        .into_iter()
        .find(|(kind, _)| kind.group() == spec.group && kind.name() == spec.kind);
    let mut section = spec.section_name.clone().filter(|name| !name.is_empty());
    match known {
        None => {
            let reason = format!(
                "kind {:?} of group {:?} is not supported; a policy that restricts access applies to any kind of this name",
                spec.kind, spec.group
            );
            problems.push(Problem::new(&field, reason));
            section = None;
        }
        Some((kind, false)) if section.take().is_some() => {
            let reason = format!("is not supported for a {kind}; the policy applies to all of it");
            problems.push(Problem::new(format!("{field}.sectionName"), reason));
        }
        // The rules of a VirtualService may have any name.
        Some((kind, _)) if kind != Kind::VirtualService => {
            if let Some(name) = section.take_if(|name| kinds::check_subdomain(name).is_err()) {
                let reason = format!(
                    "{name:?} is not a valid name; the policy applies to all of the {kind}"
                );
                problems.push(Problem::new(format!("{field}.sectionName"), reason));
            }
        }
        Some(_) => {}
    }
    let mut name = spec.name.clone();
    if kinds::check_subdomain(&name).is_err() {
        let reason = format!(
            "{name:?} is not an object's name; a policy that restricts access applies to any name"
        );
        problems.push(Problem::new(format!("{field}.name"), reason));
        name.clear();
    }

    Target {
        field,
        kind: known.map(|(kind, _)| kind),
        name,
        section,
    }
}

/// Adds the address lists and the body limit, and returns the Secrets with revocation lists.
fn restrictions(
    spec: &api::GatewayPolicySpec,
    namespace: &str,
    message: &mut wire::GatewayPolicy,
) -> Result<Vec<NamespacedName>, Problem> {
    if let Some(addresses) = &spec.client_addresses {
        const ALLOW: &str = "spec.clientAddresses.allow";
        if addresses.allow.as_ref().is_some_and(Vec::is_empty) {
            return Err(Problem::new(ALLOW, "is empty"));
        }
        message.allow = blocks(addresses.allow.as_deref().unwrap_or_default(), ALLOW)?;
        message.deny = blocks(
            addresses.deny.as_deref().unwrap_or_default(),
            "spec.clientAddresses.deny",
        )?;
    }

    if let Some(body) = &spec.request_body {
        const FIELD: &str = "spec.requestBody.maxSize";
        let size = body
            .max_size
            .as_ref()
            .ok_or_else(|| Problem::new(FIELD, "is required"))?;
        message.max_request_body_bytes = Some(bytes(size, FIELD)?);
    }

    let Some(certificates) = &spec.client_certificates else {
        return Ok(Vec::new());
    };
    const SECRETS: &str = "spec.clientCertificates.crlSecrets";
    if certificates.crl_secrets.is_empty() {
        return Err(Problem::new(SECRETS, "is required"));
    }
    check_len(SECRETS, certificates.crl_secrets.len(), MAX_CRL_SECRETS)?;
    let names = certificates.crl_secrets.iter();
    names
        .map(|name| Ok(NamespacedName::new(namespace, secret_name(SECRETS, name)?)))
        .collect()
}

fn blocks(texts: &[String], field: &str) -> Result<Vec<wire::IpBlock>, Problem> {
    check_len(field, texts.len(), MAX_ADDRESSES)?;
    let parse = |(position, text): (usize, &String)| {
        let block = ip_block(text)
            .map_err(|error| Problem::new(format!("{field}[{position}]"), error.describe(text)))?;
        Ok(wire::IpBlock {
            address: block.address.to_vec(),
            length: block.length,
        })
    };
    texts.iter().enumerate().map(parse).collect()
}

/// A number of bytes, or a Kubernetes quantity. nginx's `10m` would be a hundredth of a byte there.
fn bytes(value: &Value, field: &str) -> Result<u64, Problem> {
    let quantity = value
        .as_str()
        .filter(|text| !text.ends_with(['m', 'u', 'n']))
        .and_then(kinds::quantity::parse);
    let bytes = value
        .as_u64()
        .or(quantity.map(|bytes| bytes.round() as u64));
    bytes.ok_or_else(|| {
        Problem::new(
            field,
            format!("{value} is not a number of bytes, such as 10Mi"),
        )
    })
}

fn compression(spec: &api::Compression) -> Result<wire::Compression, Problem> {
    let encoding = |algorithm: &CompressionAlgorithm| match algorithm {
        CompressionAlgorithm::Brotli => Ok(Encoding::Brotli.into()),
        CompressionAlgorithm::Gzip => Ok(Encoding::Gzip.into()),
        other => Err(Problem::new(
            "spec.compression.algorithms",
            format!("{other} is neither Brotli nor Gzip"),
        )),
    };
    let both = [CompressionAlgorithm::Brotli, CompressionAlgorithm::Gzip];
    let algorithms = spec.algorithms.as_deref().unwrap_or(&both);
    check_len("spec.compression.algorithms", algorithms.len(), both.len())?;

    const TYPES: &str = "spec.compression.contentTypes";
    let content_types = spec
        .content_types
        .clone()
        .unwrap_or_else(|| DEFAULT_CONTENT_TYPES.map(str::to_owned).into());
    check_len(TYPES, content_types.len(), MAX_CONTENT_TYPES)?;
    let media_type = |text: String| match text.split_once('/') {
        Some((main, sub))
            if is_token(main)
                && is_token(sub)
                && !main.contains('*')
                && (sub == "*" || !sub.contains('*')) =>
        {
            Ok(text.to_ascii_lowercase())
        }
        _ => Err(Problem::new(
            TYPES,
            format!("{text:?} is not a media type such as text/html or text/*"),
        )),
    };

    let min_size = spec
        .min_size
        .as_ref()
        .map(|size| bytes(size, "spec.compression.minSize"));
    Ok(wire::Compression {
        encodings: algorithms.iter().map(encoding).collect::<Result<_, _>>()?,
        min_bytes: min_size.transpose()?.unwrap_or(DEFAULT_MIN_BYTES),
        content_types: content_types
            .into_iter()
            .map(media_type)
            .collect::<Result<_, _>>()?,
    })
}

fn error_pages(pages: &[api::ErrorPage], problems: &mut Vec<Problem>) -> Vec<wire::ErrorPage> {
    if ignored_if_invalid(
        check_len("spec.errorPages", pages.len(), MAX_PAGES),
        problems,
    )
    .is_none()
    {
        return Vec::new();
    }
    let parsed = pages
        .iter()
        .enumerate()
        .map(|(position, page)| error_page(page, &format!("spec.errorPages[{position}]")));
    parsed
        .filter_map(|page| ignored_if_invalid(page, problems))
        .collect()
}

fn error_page(spec: &api::ErrorPage, at: &str) -> Result<wire::ErrorPage, Problem> {
    let invalid = |field: &str, reason: String| Problem::new(format!("{at}.{field}"), reason);
    let status = |code: &Value| {
        let text = code
            .as_str()
            .map_or_else(|| code.to_string(), str::to_owned);
        match (text.as_str(), text.parse()) {
            ("4xx", _) => Ok(4),
            ("5xx", _) => Ok(5),
            (_, Ok(status @ 400..=599)) => Ok(status),
            _ => Err(invalid(
                "statusCodes",
                format!("{code} is not a status from 400 to 599, 4xx or 5xx"),
            )),
        }
    };
    if spec.status_codes.is_empty() {
        return Err(invalid("statusCodes", "is required".to_owned()));
    }
    if spec.body.len() > MAX_PAGE_BYTES {
        return Err(invalid(
            "body",
            format!("is longer than {MAX_PAGE_BYTES} bytes"),
        ));
    }
    let content_type = spec.content_type.as_deref().unwrap_or(DEFAULT_PAGE_TYPE);
    if content_type.is_empty() || !is_header_value(content_type) {
        return Err(invalid(
            "contentType",
            "is not a valid header value".to_owned(),
        ));
    }

    Ok(wire::ErrorPage {
        statuses: spec
            .status_codes
            .iter()
            .map(status)
            .collect::<Result<_, _>>()?,
        replaces_responses: match &spec.source {
            None | Some(ErrorPageSource::Gateway) => false,
            Some(ErrorPageSource::Any) => true,
            Some(other) => {
                return Err(invalid(
                    "source",
                    format!("{other} is neither Gateway nor Any"),
                ));
            }
        },
        content_type: content_type.to_owned(),
        body: spec.body.clone().into_bytes(),
    })
}
