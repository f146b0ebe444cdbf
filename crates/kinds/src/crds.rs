// SPDX-License-Identifier: Apache-2.0
//! Generates the CRDs of `deploy/chart` from the Rust types, and checks that the files are up to date.
//!
//! After an intended change, `BLESS=1 cargo test -p kinds definitions` regenerates the templates, and
//! `BLESS=1 cargo test -p chart` then renders `deploy/base`.

mod admission;
mod linkerd;

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::gateway_policy::GatewayPolicySpec;
use crate::istio::destination_rule::DestinationRuleSpec;
use crate::istio::extension::{
    RequestAuthenticationSpec, TelemetrySpec, TrafficExtensionSpec, WasmPluginSpec,
};
use crate::istio::istio_gateway::IstioGatewaySpec;
use crate::istio::virtual_service::VirtualServiceSpec;
use crate::istio::{
    AuthorizationPolicySpec, PeerAuthenticationSpec, ServiceEntryAddress, ServiceEntrySpec,
    WorkloadEntrySpec,
};
use crate::object::Kind;
use crate::parse::{self, Format, ParsedItem, null_fields};
use crate::schema::OpenApiSchema;

const TEMPLATES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart/templates");

const TEMPLATE_HEADER: &str = "\
{{- /* SPDX-License-Identifier: Apache-2.0 */ -}}
{{- /* Generated from the types in crates/kinds: `BLESS=1 cargo test -p kinds definitions` writes this file. */ -}}
";

/// Istio's kinds are left out on request, and beside Istio. They are templates, because Helm never upgrades the directory `crds`.
const IF_OWN_ISTIO_CRDS: &str =
    "{{- if and .Values.crds (not (include \"culvert.settings\" . | fromJson).suffix) }}\n";

const MESH_HEADER: &str = "\
# CRDs for Istio's access control and external service kinds, limited to those that the control plane reads.
# A cluster that has Istio's own CRDs keeps them (docs/install.md).
#
# Unknown fields are preserved: pruning a misspelt `principals` would make its rule match every client.
# admission.yaml rejects such a field. If one is stored, it grants nothing and is reported in the object's status.
";

const TRAFFIC_HEADER: &str = "\
# CRDs for the Istio kinds that configure L7 proxies.
#
# Unknown fields are preserved: pruning one could change the meaning of a rule. The control plane counts an unknown field
# as an error in its rule, and reports it in the object's status.
";

const GATEWAY_HEADER: &str =
    "# The CRD of Culvert's own kind. A cluster that has Istio's CRDs needs it too.\n";

struct Crd {
    kind: Kind,
    description: &'static str,
    /// Empty if it has none.
    short_name: &'static str,
    /// Printer columns besides the age: name and JSON path.
    columns: &'static [(&'static str, &'static str)],
    spec: Value,
    /// Status fields besides `conditions`.
    status_fields: Vec<(&'static str, Value)>,
}

impl Crd {
    fn new(
        kind: Kind,
        description: &'static str,
        short_name: &'static str,
        mut spec: Value,
    ) -> Self {
        for path in nullable_paths(kind) {
            make_nullable(&mut spec, path);
        }
        Self {
            kind,
            description,
            short_name,
            columns: &[],
            spec,
            status_fields: Vec::new(),
        }
    }
}

/// The paths at which the server must not prune a null, so that the admission policy and the control plane see it.
fn nullable_paths(kind: Kind) -> impl Iterator<Item = &'static str> {
    // A null here invalidates only its rule, so the parser has a check of its own.
    let clauses: &[&str] = match kind {
        Kind::AuthorizationPolicy => &[".rules[].from", ".rules[].to"],
        _ => &[],
    };
    null_fields::paths(kind).chain(clauses.iter().copied())
}

fn make_nullable(schema: &mut Value, path: &str) {
    assert!(schema.is_object(), "no field before {path:?}");
    match null_fields::first_step(path) {
        None => schema["nullable"] = json!(true),
        Some(("[]", rest)) => make_nullable(&mut schema["items"], rest),
        Some(("{}", rest)) => make_nullable(&mut schema["additionalProperties"], rest),
        Some((".*", rest)) => {
            let fields = schema["properties"].as_object_mut().expect("fields");
            fields
                .values_mut()
                .for_each(|field| make_nullable(field, rest));
        }
        Some((step, rest)) => make_nullable(&mut schema["properties"][&step[1..]], rest),
    }
}

fn mesh_crds() -> Vec<Crd> {
    vec![
        Crd {
            columns: &[("Action", ".spec.action")],
            ..Crd::new(
                Kind::AuthorizationPolicy,
                "Access control for workloads",
                "ap",
                AuthorizationPolicySpec::schema(),
            )
        },
        Crd {
            columns: &[("Mode", ".spec.mtls.mode")],
            ..Crd::new(
                Kind::PeerAuthentication,
                "Mutual TLS requirements for inbound traffic to workloads",
                "pa",
                PeerAuthenticationSpec::schema(),
            )
        },
        Crd {
            columns: &[
                ("Hosts", ".spec.hosts"),
                ("Location", ".spec.location"),
                ("Resolution", ".spec.resolution"),
            ],
            // The addresses allocated to the hosts if the entry specifies none.
            status_fields: vec![("addresses", Vec::<ServiceEntryAddress>::schema())],
            ..Crd::new(
                Kind::ServiceEntry,
                "A service that is not in the Kubernetes service registry",
                "se",
                ServiceEntrySpec::schema(),
            )
        },
        Crd {
            columns: &[("Address", ".spec.address")],
            ..Crd::new(
                Kind::WorkloadEntry,
                "A workload outside of Kubernetes",
                "we",
                WorkloadEntrySpec::schema(),
            )
        },
    ]
}

fn traffic_crds() -> Vec<Crd> {
    vec![
        Crd {
            columns: &[("Host", ".spec.host")],
            ..Crd::new(
                Kind::DestinationRule,
                "Load balancing, connection pool, outlier detection and TLS settings for a host",
                "dr",
                DestinationRuleSpec::schema(),
            )
        },
        Crd {
            columns: &[("Gateways", ".spec.gateways"), ("Hosts", ".spec.hosts")],
            ..Crd::new(
                Kind::VirtualService,
                "Routing rules for traffic to a host",
                "vs",
                VirtualServiceSpec::schema(),
            )
        },
        Crd::new(
            Kind::IstioGateway,
            "Ports, hosts and TLS settings of an ingress gateway",
            "gw",
            IstioGatewaySpec::schema(),
        ),
        Crd::new(
            Kind::RequestAuthentication,
            "JWT authentication of requests",
            "ra",
            RequestAuthenticationSpec::schema(),
        ),
        Crd::new(
            Kind::Telemetry,
            "Metrics, access logging and tracing settings",
            "telemetry",
            TelemetrySpec::schema(),
        ),
        Crd::new(
            Kind::WasmPlugin,
            "A WebAssembly plugin that processes traffic",
            "wasm",
            WasmPluginSpec::schema(),
        ),
        Crd::new(
            Kind::TrafficExtension,
            "A WebAssembly or Lua filter that processes traffic",
            "trafficextension",
            TrafficExtensionSpec::schema(),
        ),
    ]
}

fn gateway_crds() -> Vec<Crd> {
    vec![Crd {
        columns: &[(
            "Accepted",
            ".status.conditions[?(@.type==\"culvert.io/GatewayAccepted\")].reason",
        )],
        ..Crd::new(
            Kind::GatewayPolicy,
            "Client addresses, limits, compression and error pages at an ingress gateway",
            "gwp",
            GatewayPolicySpec::schema(),
        )
    }]
}

/// The kinds that are only reported. Their CRDs let a chart that has one of them install.
fn reported_crds() -> [Crd; 4] {
    let any = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    [
        (
            Kind::EnvoyFilter,
            "Not supported; one that adds authentication closes its proxies",
            "",
        ),
        (Kind::ProxyConfig, "Not supported and has no effect", ""),
        (Kind::Sidecar, "Not supported and has no effect", ""),
        (
            Kind::WorkloadGroup,
            "A template for the WorkloadEntries of machines",
            "wg",
        ),
    ]
    .map(|(kind, description, short_name)| Crd::new(kind, description, short_name, any.clone()))
}

impl Crd {
    fn object(&self) -> Value {
        let (plural, group) = (self.kind.plural(), self.kind.group());
        let columns = self
            .columns
            .iter()
            .chain(&[("Age", ".metadata.creationTimestamp")]);
        let columns: Vec<Value> = columns
            .map(|(name, path)| {
                let kind = if *name == "Age" { "date" } else { "string" };
                json!({"name": name, "type": kind, "jsonPath": path})
            })
            .collect();
        let string_fields = ["type", "status", "reason", "message", "lastTransitionTime"];
        let mut condition: serde_json::Map<String, Value> = string_fields
            .iter()
            .map(|name| ((*name).to_owned(), json!({"type": "string"})))
            .collect();
        // Istio writes it as a string.
        condition.insert(
            "observedGeneration".to_owned(),
            json!({"x-kubernetes-int-or-string": true}),
        );
        let mut status = json!({
            "type": "object", "x-kubernetes-preserve-unknown-fields": true,
            "properties": {"conditions": {
                "type": "array",
                "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["type"],
                "items": {
                    "type": "object", "x-kubernetes-preserve-unknown-fields": true,
                    "required": ["type"], "properties": condition,
                },
            }},
        });
        for (field, schema) in &self.status_fields {
            status["properties"][field] = schema.clone();
        }
        let schema = json!({"openAPIV3Schema": {
            "type": "object", "description": self.description,
            "x-kubernetes-preserve-unknown-fields": true,
            "properties": {"spec": self.spec, "status": status},
        }});
        let versions: Vec<Value> = self
            .kind
            .versions()
            .iter()
            .enumerate()
            .map(|(position, name)| {
                let shared = |field: &str, value: Value| match position {
                    0 => value,
                    _ => json!(field),
                };
                json!({
                    "name": name, "served": true, "storage": position == 0,
                    "subresources": {"status": {}},
                    "additionalPrinterColumns": shared("additionalPrinterColumns", json!(columns)),
                    "schema": shared("schema", schema.clone()),
                })
            })
            .collect();
        let categories = self.kind.is_istio().then(|| "istio-io".to_owned());
        let categories = Vec::from_iter(categories.into_iter().chain([group.replace('.', "-")]));
        let mut definition = json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
            "metadata": {
                "name": format!("{plural}.{group}"), "labels": {"app": "istiod"},
                // Deleting a CRD deletes all objects of its kind, so an uninstall must leave it.
                "annotations": {"helm.sh/resource-policy": "keep"},
            },
            "spec": {
                "group": group, "scope": "Namespaced",
                "names": {
                    "kind": self.kind.name(), "listKind": format!("{}List", self.kind.name()),
                    "plural": plural, "singular": self.kind.name().to_lowercase(),
                    "shortNames": [self.short_name],
                    "categories": categories,
                },
                "versions": versions,
            },
        });
        // The API server drops an empty list, which GitOps tools would show as drift.
        if self.short_name.is_empty()
            && let Some(names) = definition["spec"]["names"].as_object_mut()
        {
            names.retain(|key, _| key != "shortNames");
        }
        definition
    }
}

/// Writes block-style YAML. Fields that all versions of a kind share are written once, with an anchor.
fn write_yaml(value: &Value, indent: usize, out: &mut String) {
    let pad = " ".repeat(indent);
    match value {
        Value::Object(fields) if !fields.is_empty() => {
            for (name, field) in fields {
                out.push_str(&format!("{pad}{name}:"));
                let shared = ANCHORED_FIELDS.contains(&name.as_str());
                match field {
                    Value::String(reference) if shared => out.push_str(&format!(" *{reference}\n")),
                    Value::Object(_) | Value::Array(_) if !is_empty(field) => {
                        let anchor = if shared {
                            format!(" &{name}")
                        } else {
                            String::new()
                        };
                        out.push_str(&format!("{anchor}\n"));
                        write_yaml(field, indent + 2, out);
                    }
                    scalar => out.push_str(&format!(" {}\n", format_scalar(scalar))),
                }
            }
        }
        Value::Array(items) if !items.is_empty() => {
            for item in items {
                let mut inner = String::new();
                write_yaml(item, indent + 2, &mut inner);
                out.push_str(&format!("{pad}- {}\n", inner.trim()));
            }
        }
        scalar => out.push_str(&format!("{pad}{}\n", format_scalar(scalar))),
    }
}

/// Fields that later versions of a kind refer to by alias.
const ANCHORED_FIELDS: [&str; 2] = ["additionalPrinterColumns", "schema"];

fn is_empty(value: &Value) -> bool {
    value.as_object().is_some_and(serde_json::Map::is_empty)
        || value.as_array().is_some_and(Vec::is_empty)
}

/// Formats a scalar. Strings are unquoted where that is unambiguous.
fn format_scalar(scalar: &Value) -> String {
    let is_plain = |text: &&str| {
        let is_safe = |c: char| c.is_ascii_alphanumeric() || " -_./".contains(c);
        let reserved = ["true", "false", "null", "yes", "no", "on", "off", "y", "n"];
        text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '.')
            && text.chars().all(is_safe)
            && !reserved.contains(&text.to_ascii_lowercase().as_str())
    };
    match scalar.as_str().filter(is_plain) {
        Some(text) => text.to_owned(),
        None => scalar.to_string(),
    }
}

/// Manifests modelled on Istio's published samples. The Kubernetes test suite also applies them to an API server.
const SAMPLES: [&str; 2] = [
    include_str!("../tests/samples/mesh.yaml"),
    include_str!("../tests/samples/traffic.yaml"),
];

#[test]
fn every_field_of_the_samples_is_in_the_schema() {
    let documents = SAMPLES.map(|text| parse::split_documents(text, Format::Yaml));
    let items = documents
        .iter()
        .flatten()
        .flat_map(|document| parse::parse(document.text, Format::Yaml));
    let crds = Vec::from_iter(
        [mesh_crds(), traffic_crds(), gateway_crds()]
            .into_iter()
            .flatten(),
    );
    let mut kinds = BTreeSet::new();
    for item in items {
        let object = match item {
            ParsedItem::Object { object, .. } => object,
            ParsedItem::Finding(finding) => panic!("{}", finding.reason),
        };
        kinds.insert(object.kind());
        let read: Value = serde_json::from_slice(&object.to_json()).expect("JSON");
        let crd = crds.iter().find(|crd| crd.kind == object.kind());
        let crd = crd.unwrap_or_else(|| panic!("{} has no CRD", object.key()));
        assert_in_schema(&read["spec"], &crd.spec, &format!("{}: spec", object.key()));
    }
    assert_eq!(kinds.len(), crds.len(), "{kinds:?}");
}

/// Panics on a field that is not in the schema.
fn assert_in_schema(value: &Value, schema: &Value, path: &str) {
    match (value, schema["type"].as_str()) {
        (Value::Object(fields), Some("object")) => {
            for (name, field) in fields {
                let field_schema = schema["properties"]
                    .get(name)
                    .unwrap_or(&schema["additionalProperties"]);
                assert!(!field_schema.is_null(), "{path}.{name} is not known");
                assert_in_schema(field, field_schema, &format!("{path}.{name}"));
            }
        }
        (Value::Array(items), Some("array")) => {
            for (position, item) in items.iter().enumerate() {
                assert_in_schema(item, &schema["items"], &format!("{path}[{position}]"));
            }
        }
        (Value::Null | Value::String(_) | Value::Number(_) | Value::Bool(_), _) | (_, None) => {}
        (other, expected) => panic!("{path} is {other}, not {expected:?}"),
    }
}

#[test]
fn deployed_custom_resource_definitions_match_the_types() {
    let all = [mesh_crds(), traffic_crds(), gateway_crds()];
    let policies = all.iter().flatten();
    let policies = policies.flat_map(|crd| admission::objects(crd.kind, &crd.spec));
    let policies = manifest(policies.chain(admission::gateway_api_objects()));

    let [mesh, traffic, gateway] = all;
    let mesh = manifest(mesh.iter().map(Crd::object));
    let traffic = manifest(traffic.iter().chain(&reported_crds()).map(Crd::object));
    let gateway = manifest(gateway.iter().map(Crd::object));
    for (file, template) in [
        ("admission.yaml", [admission::HEADER, &policies].concat()),
        (
            "crds.yaml",
            [IF_OWN_ISTIO_CRDS, MESH_HEADER, &mesh, "{{- end }}\n"].concat(),
        ),
        (
            "crds-traffic.yaml",
            [IF_OWN_ISTIO_CRDS, TRAFFIC_HEADER, &traffic, "{{- end }}\n"].concat(),
        ),
        ("crds-gateway.yaml", [GATEWAY_HEADER, &gateway].concat()),
    ] {
        assert_up_to_date(
            &format!("{TEMPLATES}/{file}"),
            &format!("{TEMPLATE_HEADER}{template}"),
        );
    }
}

fn manifest(objects: impl Iterator<Item = Value>) -> String {
    let mut text = String::new();
    for (position, object) in objects.enumerate() {
        if position > 0 {
            text.push_str("---\n");
        }
        write_yaml(&object, 0, &mut text);
    }
    text
}

fn assert_up_to_date(file: &str, expected: &str) {
    if std::env::vars().any(|(name, _)| name == "BLESS") {
        std::fs::write(file, expected).expect("written");
    }
    let actual = std::fs::read_to_string(file).unwrap_or_default();
    assert!(
        actual == expected,
        "{file} is out of date: regenerate it with BLESS=1"
    );
}
