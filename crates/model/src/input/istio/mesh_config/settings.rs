// SPDX-License-Identifier: Apache-2.0
//! MeshConfig keys that are parsed independently: an invalid key is reported and the others still apply. Unsupported
//! keys are reported too, unless their value matches what Culvert does anyway.

use std::collections::BTreeMap;

use kinds::ProblemKind;
use kinds::destination_rule::LocalitySetting;
use kinds::restriction::resembles;
use kinds::virtual_service::Retries;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use spiffe::TrustDomain;

use crate::input::istio::topology::drain_millis;
use crate::input::kubernetes::ingress::IngressSettings;
use crate::object::Problem;
use crate::wellknown;

/// Keys with their values.
pub(super) type Keys = BTreeMap<String, Value>;

/// They start, tune or observe Envoy. Without them, the same traffic is allowed and goes to the same place.
const TUNING_KEYS: [&str; 19] = [
    "connectTimeout",
    "disableEnvoyListenerLog",
    "dnsRefreshRate",
    "enablePrometheusMerge",
    "enableTracing",
    "inboundClusterStatName",
    "outboundClusterStatName",
    "protocolDetectionTimeout",
    "tcpKeepalive",
    "defaultConfig.concurrency",
    "defaultConfig.drainDuration",
    "defaultConfig.extraStatTags",
    "defaultConfig.holdApplicationUntilProxyStarts",
    "defaultConfig.image",
    "defaultConfig.interceptionMode",
    "defaultConfig.meshId",
    "defaultConfig.proxyStatsMatcher",
    "defaultConfig.readinessProbe",
    "defaultConfig.tracing",
];

/// Mesh-wide settings.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Settings {
    /// Takes effect at start.
    pub trust_domain: Option<TrustDomain>,
    /// The namespace of mesh-wide policies. Takes effect at start.
    pub root_namespace: Option<String>,
    /// The providers that waypoints use if no Telemetry names any.
    pub(crate) default_providers: DefaultProviders,
    /// Whether waypoints log to standard output where neither a Telemetry nor a default provider applies.
    pub(crate) logs_to_stdout: bool,
    /// The format of the built-in provider `envoy`; None for Istio's.
    pub(crate) access_log_format: Option<String>,
    /// The encoding of that format.
    pub(crate) access_log_encoding: Encoding,
    /// For HTTP requests whose route has no retry policy.
    pub retries: Option<Retries>,
    /// For destinations that have no locality setting.
    pub locality: Option<LocalitySetting>,
    /// `defaultConfig.terminationDrainDuration`, for ingress gateways.
    pub(crate) drain_millis: Option<u32>,
    pub ingress: IngressSettings,
    /// Whether `outboundTrafficPolicy` has the mode `REGISTRY_ONLY`.
    pub(crate) is_registry_only: bool,
    /// The certificates of `caCertificates`, as PEM.
    pub extra_roots: String,
    /// A Culvert extension: which identities ztunnel treats as the source of a connection from a waypoint.
    pub(crate) source_behind_waypoint: SourceBehindWaypoint,
    /// A Culvert extension: whether a DestinationRule may skip the verification of servers.
    pub(crate) insecure_skip_verify: InsecureSkipVerify,
    /// A Culvert extension: what ztunnel makes of the entries of a DENY rule that have only HTTP conditions.
    pub(crate) http_only_deny: HttpOnlyDeny,
    /// The invalid and unsupported keys.
    pub problems: Vec<Problem>,
}

/// `defaultProviders`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
pub(crate) struct DefaultProviders {
    /// For spans.
    pub tracing: Vec<String>,
    pub metrics: Vec<String>,
    /// For access logs.
    pub access_logging: Vec<String>,
}

/// `outboundTrafficPolicy`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct OutboundTrafficPolicy {
    mode: OutboundMode,
}

#[derive(PartialEq, Default, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum OutboundMode {
    RegistryOnly,
    #[default]
    AllowAny,
}

/// `sourceBehindWaypoint`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
pub(crate) enum SourceBehindWaypoint {
    /// The waypoint, and the caller that it reports.
    #[default]
    WaypointAndCaller,
    /// Only the waypoint, as in Istio.
    Waypoint,
}

/// `insecureSkipVerify`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum InsecureSkipVerify {
    /// As in Istio.
    #[default]
    Allow,
    Forbid,
}

/// `httpOnlyDeny`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum HttpOnlyDeny {
    /// They match every connection.
    #[default]
    Match,
    /// They match none, as in Istio.
    Ignore,
}

/// `accessLogEncoding`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum Encoding {
    /// The format is a line.
    #[default]
    Text,
    /// The format is a JSON object.
    Json,
}

/// The path of a MeshConfig key in its ConfigMap.
pub(crate) fn field(key: &str) -> String {
    format!("data.{}.{key}", wellknown::MESH_KEY)
}

/// Parses the remaining keys of the top level and of `defaultConfig`.
pub(super) fn parse(top: Keys, proxy: Keys) -> Settings {
    let proxy = proxy
        .into_iter()
        .map(|(key, value)| (format!("defaultConfig.{key}"), value));
    let mut reader = KeyReader {
        keys: top
            .into_iter()
            .chain(proxy)
            .filter(|(key, value)| is_set(value) || key == "insecureSkipVerify")
            .collect(),
        problems: Vec::new(),
    };
    let trust_domain = reader.text("trustDomain", |text| {
        text.parse::<TrustDomain>()
            .map_err(|error| error.to_string())
    });
    let root_namespace = reader.text("rootNamespace", |text| {
        let is_allowed = |c| matches!(c, 'a'..='z' | '0'..='9' | '-');
        let name = text.chars().all(is_allowed).then(|| text.to_owned());
        name.ok_or_else(|| format!("{text:?} is not the name of a namespace"))
    });
    let stdout = reader.text("accessLogFile", |path| match path {
        "/dev/stdout" => Ok(()),
        _ => Err("waypoints log only to /dev/stdout".to_owned()),
    });
    let mut settings = Settings {
        is_registry_only: reader.outbound_mode() == OutboundMode::RegistryOnly,
        trust_domain,
        root_namespace,
        default_providers: reader.take("defaultProviders").unwrap_or_default(),
        logs_to_stdout: stdout.is_some(),
        access_log_format: reader.take("accessLogFormat"),
        access_log_encoding: reader.take("accessLogEncoding").unwrap_or_default(),
        retries: reader.take("defaultHttpRetryPolicy"),
        locality: reader.take("localityLbSetting"),
        source_behind_waypoint: reader.take("sourceBehindWaypoint").unwrap_or_default(),
        insecure_skip_verify: reader.insecure_skip_verify(),
        http_only_deny: reader.take("httpOnlyDeny").unwrap_or_default(),
        drain_millis: reader.text("defaultConfig.terminationDrainDuration", drain_millis),
        ingress: IngressSettings {
            mode: reader.take("ingressControllerMode").unwrap_or_default(),
            class: reader.take("ingressClass"),
            service: reader.take("ingressService"),
            selector: reader.take("ingressSelector"),
        },
        extra_roots: reader.extra_roots(),
        problems: reader.problems,
    };
    let unsupported = reader
        .keys
        .iter()
        .filter(|(key, value)| !is_builtin_behaviour(key, value));
    let unsupported = unsupported.map(|(key, _)| {
        let problem = Problem::new(field(key), "is not supported and has no effect");
        if TUNING_KEYS.contains(&key.as_str()) {
            return problem.of_kind(ProblemKind::NoEffect);
        }
        problem
    });
    settings.problems.extend(unsupported);
    settings
}

/// Ends the reason of a key with an invalid value.
pub(super) const IGNORED: &str = "; it is ignored";

struct KeyReader {
    keys: Keys,
    problems: Vec<Problem>,
}

impl KeyReader {
    fn ignore(&mut self, key: &str, reason: &str) {
        self.problems
            .push(Problem::new(field(key), format!("{reason}{IGNORED}")));
    }

    fn take<T: DeserializeOwned>(&mut self, key: &str) -> Option<T> {
        let parsed = serde_json::from_value(self.keys.remove(key)?);
        parsed
            .map_err(|error| self.ignore(key, &error.to_string()))
            .ok()
    }

    fn text<T>(&mut self, key: &str, parse: impl Fn(&str) -> Result<T, String>) -> Option<T> {
        let text: String = self.take(key)?;
        parse(&text)
            .map_err(|reason| self.ignore(key, &reason))
            .ok()
    }

    /// A policy that cannot be read denies, unless its mode is one of those that allow. So does the mode under any other key.
    fn outbound_mode(&mut self) -> OutboundMode {
        const KEY: &str = "outboundTrafficPolicy";

        let is_misplaced = |(key, value): &(&String, &Value)| {
            *key != KEY && value.to_string().contains("REGISTRY_ONLY")
        };
        if let Some(key) = self
            .keys
            .iter()
            .find(is_misplaced)
            .map(|(key, _)| key.clone())
        {
            self.keys.retain(|other, _| *other != key && other != KEY);
            let reason = format!("is not {KEY}; REGISTRY_ONLY applies");
            self.problems.push(Problem::new(field(&key), reason));
            return OutboundMode::RegistryOnly;
        }

        let allows = |mode: &str| mode.starts_with("ALLOW_ANY");
        let denies = |policy: &Value| !policy["mode"].as_str().is_some_and(allows);
        if let Some(policy) = self.keys.get(KEY).filter(|policy| denies(policy))
            && let Err(error) = OutboundTrafficPolicy::deserialize(policy)
        {
            self.keys.remove(KEY);
            let reason = format!("{error}; REGISTRY_ONLY applies");
            self.problems.push(Problem::new(field(KEY), reason));
            return OutboundMode::RegistryOnly;
        }
        let policy: OutboundTrafficPolicy = self.take(KEY).unwrap_or_default();
        policy.mode
    }

    /// The key exists only to forbid, so a misspelt key or value forbids.
    fn insecure_skip_verify(&mut self) -> InsecureSkipVerify {
        const KEY: &str = "insecureSkipVerify";

        let Some(key) = self.keys.keys().find(|key| resembles(key, KEY)).cloned() else {
            return InsecureSkipVerify::default();
        };
        let value = self.keys.remove(&key).filter(|_| key == KEY);
        value
            .and_then(|value| serde_json::from_value(value).ok())
            .unwrap_or_else(|| {
                let reason = format!("is not {KEY} with the value ALLOW or FORBID; FORBID applies");
                self.problems.push(Problem::new(field(&key), reason));
                InsecureSkipVerify::Forbid
            })
    }

    /// Skips entries that are restricted to trust domains or signers, because proxies cannot restrict a root.
    fn extra_roots(&mut self) -> String {
        let entries: Vec<Keys> = self.take("caCertificates").unwrap_or_default();
        let mut roots = String::new();
        for (position, mut entry) in entries.into_iter().enumerate() {
            let text = entry.remove("pem").unwrap_or_default();
            let parsed = match entry.iter().find(|(_, value)| is_set(value)) {
                Some((key, _)) => Err(format!("{key} is not supported")),
                None => certificates(text.as_str().unwrap_or_default())
                    .ok_or_else(|| "pem is not a list of CA certificates".to_owned()),
            };
            match parsed {
                Ok(pem) => roots.push_str(&pem),
                Err(reason) => self.ignore(&format!("caCertificates[{position}]"), &reason),
            }
        }
        roots
    }
}

fn certificates(text: &str) -> Option<String> {
    let blocks = pem::parse_many(text).ok()?;
    let is_ca = |block: &pem::Pem| {
        let parsed = x509_parser::parse_x509_certificate(block.contents());
        block.tag() == "CERTIFICATE" && parsed.is_ok_and(|(_, certificate)| certificate.is_ca())
    };
    let config = pem::EncodeConfig::new().set_line_ending(pem::LineEnding::LF);
    (!blocks.is_empty() && blocks.iter().all(is_ca))
        .then(|| pem::encode_many_config(&blocks, config))
}

fn is_set(value: &Value) -> bool {
    ![Value::Null, json!(""), json!([]), json!({})].contains(value)
}

/// Whether the value matches Culvert's fixed behaviour: Istio's defaults, and its chart's values for the ambient
/// profile.
fn is_builtin_behaviour(key: &str, value: &Value) -> bool {
    let builtin = match key {
        "enableAutoMtls" | "enablePrometheusMerge" | "enableTracing" => json!(true),
        "enableEnvoyAccessLogService" => json!(false),
        "defaultServiceExportTo"
        | "defaultVirtualServiceExportTo"
        | "defaultDestinationRuleExportTo" => json!(["*"]),
        "defaultConfig.proxyMetadata" => json!({"ISTIO_META_ENABLE_HBONE": "true"}),
        // Tunnels use only TLS 1.3, which meets any minimum.
        "meshMTLS" => {
            let minimum = |version| *value == json!({ "minProtocolVersion": version });
            return ["TLS_AUTO", "TLSV1_2", "TLSV1_3"].into_iter().any(minimum);
        }
        "defaultConfig.image" => json!({"imageType": "distroless"}),
        "defaultConfig.discoveryAddress" => {
            let address = value.as_str().unwrap_or_default();
            return address.starts_with("istiod") && address.ends_with(".svc:15012");
        }
        _ => return false,
    };
    *value == builtin
}
