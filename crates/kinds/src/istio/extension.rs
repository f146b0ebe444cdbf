// SPDX-License-Identifier: Apache-2.0
//! WasmPlugin, TrafficExtension, RequestAuthentication and Telemetry: the kinds that extend waypoints, workloads or
//! services.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

use super::policy::{PolicyStatus, Selector, TargetReference};
use crate::defect::{Defect, UnknownFields};
use crate::open_enum::open_enum;
use crate::proto_json::FieldType::{self, Enum, List, Map, Message};
use crate::proto_json::messages;

/// Declares a kind whose status has only conditions.
macro_rules! object {
    ($name:ident, $spec:ident) => {
        #[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
        #[serde(default)]
        pub struct $name {
            pub metadata: ObjectMeta,
            pub spec: $spec,
            #[serde(skip_serializing_if = "Option::is_none")]
            pub status: Option<PolicyStatus>,
            #[serde(rename = "x-defects", skip_serializing_if = "Vec::is_empty")]
            pub defects: Vec<Defect>,
        }
    };
}

object!(WasmPlugin, WasmPluginSpec);
object!(TrafficExtension, TrafficExtensionSpec);
object!(RequestAuthentication, RequestAuthenticationSpec);
object!(Telemetry, TelemetrySpec);

open_enum! {
    /// The protocol layer at which a plugin runs.
    PluginType {
        Unspecified = "UNSPECIFIED_PLUGIN_TYPE",
        Http = "HTTP",
        Network = "NETWORK",
    }
}

open_enum! {
    /// Whether a request must have a JWT rule's token.
    JwtPresence {
        Optional = "OPTIONAL",
        Required = "REQUIRED",
    }
}

open_enum! {
    /// When a plugin runs.
    PluginPhase {
        Unspecified = "UNSPECIFIED_PHASE",
        Authentication = "AUTHN",
        Authorization = "AUTHZ",
        Statistics = "STATS",
    }
}

open_enum! {
    /// When a TrafficExtension runs.
    ExtensionPhase {
        Unspecified = "UNSPECIFIED",
        Authentication = "AUTHN",
        Authorization = "AUTHZ",
        Statistics = "STATS",
    }
}

open_enum! {
    /// What happens to traffic while a plugin cannot run.
    FailStrategy {
        Close = "FAIL_CLOSE",
        Open = "FAIL_OPEN",
        Reload = "FAIL_RELOAD",
    }
}

open_enum! {
    /// When an image is fetched.
    PullPolicy {
        Unspecified = "UNSPECIFIED_POLICY",
        IfNotPresent = "IfNotPresent",
        Always = "Always",
    }
}

open_enum! {
    /// The side of a connection that a setting applies to.
    WorkloadMode {
        Undefined = "UNDEFINED",
        Client = "CLIENT",
        Server = "SERVER",
        Both = "CLIENT_AND_SERVER",
    }
}

open_enum! {
    /// An operation on a metric tag.
    TagOperation {
        Upsert = "UPSERT",
        Remove = "REMOVE",
    }
}

const VM_CONFIG: FieldType = Message(&[(
    "env",
    List(&Message(&[("value_from", Enum(&["INLINE", "HOST"]))])),
)]);
const CUSTOM_TAG: FieldType = Message(&[("environment", Message(&[])), ("header", Message(&[]))]);
/// Telemetry numbers the modes differently from plugins.
const TELEMETRY_MODE: FieldType = Enum(&["CLIENT_AND_SERVER", "CLIENT", "SERVER"]);
const METRIC: FieldType = Enum(&[
    "ALL_METRICS",
    "REQUEST_COUNT",
    "REQUEST_DURATION",
    "REQUEST_SIZE",
    "RESPONSE_SIZE",
    "TCP_OPENED_CONNECTIONS",
    "TCP_CLOSED_CONNECTIONS",
    "TCP_SENT_BYTES",
    "TCP_RECEIVED_BYTES",
    "GRPC_REQUEST_MESSAGES",
    "GRPC_RESPONSE_MESSAGES",
]);

messages! {
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WasmPluginSpec {
    pub selector: Option<Selector>,
    pub target_ref: Option<TargetReference>,
    pub target_refs: Vec<TargetReference>,
    pub url: String,
    pub sha256: Option<String>,
    pub image_pull_policy: Option<PullPolicy>,
    pub image_pull_secret: Option<String>,
    pub verification_key: Option<String>,
    pub plugin_config: Option<serde_json::Value>,
    pub plugin_name: Option<String>,
    pub phase: Option<PluginPhase>,
    pub priority: Option<i64>,
    /// FAIL_CLOSE when absent.
    pub fail_strategy: Option<FailStrategy>,
    pub vm_config: Option<serde_json::Value> => VM_CONFIG,
    /// All traffic when empty.
    pub r#match: Vec<TrafficSelector>,
    /// HTTP when absent.
    pub r#type: Option<PluginType>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TrafficExtensionSpec {
    pub selector: Option<Selector>,
    pub target_refs: Vec<TargetReference>,
    pub phase: Option<ExtensionPhase>,
    pub priority: Option<i64>,
    /// All traffic when empty.
    pub r#match: Vec<TrafficSelector>,
    pub wasm: Option<WasmConfig>,
    pub lua: Option<LuaConfig>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

/// The fields are as in [`WasmPluginSpec`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct WasmConfig {
    pub url: String,
    pub sha256: Option<String>,
    pub image_pull_policy: Option<PullPolicy>,
    pub image_pull_secret: Option<String>,
    pub verification_key: Option<String>,
    pub plugin_config: Option<serde_json::Value>,
    pub plugin_name: Option<String>,
    pub fail_strategy: Option<FailStrategy>,
    pub vm_config: Option<serde_json::Value> => VM_CONFIG,
    pub r#type: Option<PluginType>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LuaConfig {
    pub inline_code: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TrafficSelector {
    /// CLIENT_AND_SERVER when absent.
    pub mode: Option<WorkloadMode>,
    /// All ports when empty.
    pub ports: Vec<PluginPort>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PluginPort {
    pub number: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestAuthenticationSpec {
    pub selector: Option<Selector>,
    pub target_ref: Option<TargetReference>,
    pub target_refs: Vec<TargetReference>,
    pub jwt_rules: Vec<JwtRule>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

/// A trusted JWT issuer, and where in a request its JWTs are found.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct JwtRule {
    pub issuer: String,
    pub audiences: Vec<String>,
    #[serde(alias = "jwks_uri")]
    pub jwks_uri: Option<String>,
    pub jwks: Option<String>,
    pub from_headers: Vec<JwtHeader>,
    pub from_params: Vec<String>,
    pub from_cookies: Vec<String>,
    pub forward_original_token: Option<bool>,
    pub output_payload_to_header: Option<String>,
    pub output_claim_to_headers: Vec<ClaimToHeader>,
    pub space_delimited_claims: Vec<String>,
    /// OPTIONAL when absent.
    pub presence: Option<JwtPresence>,
    pub timeout: Option<String>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct JwtHeader {
    pub name: String,
    pub prefix: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClaimToHeader {
    pub header: String,
    pub claim: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TelemetrySpec {
    pub selector: Option<Selector>,
    pub target_ref: Option<TargetReference>,
    pub target_refs: Vec<TargetReference>,
    pub tracing: Vec<Tracing>,
    pub metrics: Vec<Metrics>,
    pub access_logging: Vec<AccessLogging>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProviderReference {
    pub name: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Tracing {
    pub r#match: Option<LogSelector>,
    pub providers: Vec<ProviderReference>,
    pub random_sampling_percentage: Option<f64>,
    pub disable_span_reporting: Option<bool>,
    pub custom_tags: BTreeMap<String, serde_json::Value> => Map(&CUSTOM_TAG),
    /// Whether spans have tags that identify the workloads; true when absent.
    pub enable_istio_tags: Option<bool>,
    pub disable_context_propagation: Option<bool>,
    pub use_request_id_for_trace_sampling: Option<bool>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Metrics {
    pub providers: Vec<ProviderReference>,
    pub overrides: Vec<MetricsOverride>,
    pub reporting_interval: Option<String>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MetricsOverride {
    pub r#match: Option<MetricSelector>,
    pub disabled: Option<bool>,
    pub tag_overrides: BTreeMap<String, TagOverride>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct MetricSelector {
    pub metric: Option<String> => METRIC,
    pub custom_metric: Option<String>,
    pub mode: Option<WorkloadMode> => TELEMETRY_MODE,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TagOverride {
    pub operation: Option<TagOperation>,
    pub value: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AccessLogging {
    pub r#match: Option<LogSelector>,
    pub providers: Vec<ProviderReference>,
    pub disabled: Option<bool>,
    pub filter: Option<LogFilter>,
    #[serde(flatten)]
    pub unknown_fields: UnknownFields,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogSelector {
    pub mode: Option<WorkloadMode> => TELEMETRY_MODE,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LogFilter {
    pub expression: Option<String>,
}
}
