// SPDX-License-Identifier: Apache-2.0
//! The protobuf types of the fields of MeshConfig that are read, which say how else each may be spelled.

use kinds::destination_rule::LocalitySetting;
use kinds::proto_json::FieldType::{
    self, Bool, Enum, List, Map, Message, Nullable, Number, Text, Verbatim,
};
use kinds::proto_json::ProtoJson as _;
use kinds::virtual_service::Retries;

use crate::input::istio::topology::PROXY_CONFIG_TYPE;

pub const MESH_CONFIG_TYPE: FieldType = Message(&[
    ("access_log_encoding", Enum(&["TEXT", "JSON"])),
    ("ca_certificates", List(&STRINGS)),
    ("default_config", PROXY_CONFIG_TYPE),
    ("default_http_retry_policy", Retries::TYPE),
    ("default_providers", STRINGS),
    ("discovery_selectors", List(&SELECTOR)),
    ("enable_auto_mtls", Bool),
    ("enable_envoy_access_log_service", Bool),
    ("enable_prometheus_merge", Bool),
    ("enable_tracing", Bool),
    ("extension_providers", List(&PROVIDER)),
    (
        "ingress_controller_mode",
        Enum(&["UNSPECIFIED", "OFF", "DEFAULT", "STRICT"]),
    ),
    // This key exists only to forbid, so it does that without a value too.
    ("insecure_skip_verify", Nullable(&Verbatim)),
    ("locality_lb_setting", LocalitySetting::TYPE),
    (
        "outbound_traffic_policy",
        Message(&[("mode", Enum(&["REGISTRY_ONLY", "ALLOW_ANY"]))]),
    ),
    (
        "path_normalization",
        Message(&[("normalization", NORMALIZATION)]),
    ),
    ("service_entry_visibility", VISIBILITY_RULES),
    ("service_scope_configs", List(&SERVICE_SCOPE)),
    ("trust_domain_aliases", List(&Text)),
]);

/// A message whose values have only one spelling.
const STRINGS: FieldType = Message(&[]);

const SELECTOR: FieldType = Message(&[
    ("match_labels", Map(&Text)),
    (
        "match_expressions",
        List(&Message(&[("values", List(&Text))])),
    ),
]);

const NORMALIZATION: FieldType = Enum(&[
    "DEFAULT",
    "NONE",
    "BASE",
    "MERGE_SLASHES",
    "DECODE_AND_MERGE_SLASHES",
]);

const VISIBILITY: FieldType = Enum(&["VISIBILITY_UNSPECIFIED", "NONE", "NAMESPACE", "PUBLIC"]);
const VISIBILITY_RULES: FieldType = Message(&[
    ("default_visibility", VISIBILITY),
    ("policies", List(&VISIBILITY_POLICY)),
]);
const VISIBILITY_POLICY: FieldType = Message(&[
    ("visibility", VISIBILITY),
    (
        "matching_rules",
        List(&Message(&[("namespace_selector", SELECTOR)])),
    ),
]);

const SERVICE_SCOPE: FieldType = Message(&[
    ("namespace_selector", SELECTOR),
    ("services_selector", SELECTOR),
    ("scope", Enum(&["LOCAL", "GLOBAL"])),
]);

/// The kinds that need no settings may be written without a value.
const PROVIDER: FieldType = Message(&[
    ("envoy_ext_authz_grpc", AUTHORIZER),
    ("envoy_ext_authz_http", AUTHORIZER),
    ("envoy_file_access_log", Nullable(&TELEMETRY_BACKEND)),
    ("prometheus", Nullable(&STRINGS)),
    ("zipkin", Nullable(&TELEMETRY_BACKEND)),
    (
        "rate_limit",
        Message(&[("port", Number), ("fail_open", Bool)]),
    ),
    ("datadog", TELEMETRY_BACKEND),
    ("envoy_http_als", TELEMETRY_BACKEND),
    ("envoy_otel_als", TELEMETRY_BACKEND),
    ("envoy_tcp_als", TELEMETRY_BACKEND),
    ("opentelemetry", TELEMETRY_BACKEND),
    ("skywalking", TELEMETRY_BACKEND),
]);
const TELEMETRY_BACKEND: FieldType = Message(&[
    ("port", Number),
    ("log_format", STRINGS),
    ("grpc", Message(&[("initial_metadata", List(&STRINGS))])),
    ("http", Message(&[("headers", List(&STRINGS))])),
]);
const AUTHORIZER: FieldType = Message(&[
    ("port", Number),
    ("fail_open", Bool),
    ("clear_route_cache", Bool),
    ("include_additional_headers_in_check", Map(&Text)),
    ("include_request_body_in_check", AUTHORIZER_BODY),
]);
const AUTHORIZER_BODY: FieldType = Message(&[
    ("max_request_bytes", Number),
    ("allow_partial_message", Bool),
    ("pack_as_bytes", Bool),
]);
