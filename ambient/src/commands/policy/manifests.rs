// SPDX-License-Identifier: Apache-2.0
//! Writes the generated objects as YAML, and reads them back. Pure.
//!
//! Lists are written inline, so that a rule takes few lines. Only what is written here is read, so that a merge never drops
//! a condition that someone has added.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use cluster::Document;
use network_policy::Labels;
use serde::Deserialize;

use super::allowed::{Allowed, Grant, Host, Operation, Policy, Target};
use crate::json::{FieldError, parse};

/// The label of every generated object.
pub(super) const LABEL: &str = "culvert.io/observed-traffic";
pub(super) const NAME_PREFIX: &str = "observed-";
pub(super) const DEFAULT_DENY: &str = "observed-default-deny";

/// Leaves room for the prefix and a number in an object's name.
pub(super) const MAX_STEM: usize = 200;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Enforcement {
    DryRun,
    Enforced,
}

/// The default deny comes last, because `kubectl apply` keeps this order.
pub(super) fn write(allowed: &Allowed, namespace: &str, enforcement: Enforcement) -> String {
    let header = |api: &str, kind: &str, name: &str| {
        format!(
            "---\napiVersion: {api}.istio.io/v1\nkind: {kind}\nmetadata:\n  name: {}\n  namespace: {}\n  labels: {{{LABEL}: \"true\"}}\n",
            scalar(name),
            scalar(namespace)
        )
    };
    let policy_header = |name: &str| {
        let header = header("security", "AuthorizationPolicy", name);
        match enforcement {
            Enforcement::DryRun => header + "  annotations: {istio.io/dry-run: \"true\"}\n",
            Enforcement::Enforced => header,
        }
    };

    let mut text = String::new();
    for (host, ports) in &allowed.hosts {
        text += &header("networking", "ServiceEntry", &entry_name(host));
        text += &entry_spec(host, ports);
    }
    for (target, policy) in &allowed.policies {
        text += &policy_header(&policy.name);
        text += &policy_spec(target, policy);
    }
    text + &policy_header(DEFAULT_DENY) + "spec: {}\n"
}

fn entry_name(host: &Host) -> String {
    match host {
        // The end of a name is its shared part.
        Host::Name(name) => {
            let stem = name.get(..MAX_STEM).unwrap_or(name);
            format!("{NAME_PREFIX}{}", stem.trim_end_matches(['.', '-']))
        }
        Host::Address(address) => {
            let address = address.to_string().replace(['.', ':'], "-");
            format!("{NAME_PREFIX}{address}-address")
        }
    }
}

fn entry_spec(host: &Host, ports: &BTreeSet<u16>) -> String {
    let mut text = match host {
        Host::Name(name) => format!("spec:\n  hosts: [{}]\n  resolution: DNS\n", scalar(name)),
        Host::Address(address) => format!(
            "spec:\n  hosts: [{}.invalid]\n  addresses: [\"{address}\"]\n  resolution: NONE\n",
            entry_name(host)
        ),
    };
    text += "  exportTo: [\".\"]\n  ports:\n";
    for port in ports {
        let _written = writeln!(
            text,
            "  - {{name: tcp-{port}, number: {port}, protocol: TCP}}"
        );
    }
    text
}

fn policy_spec(target: &Target, policy: &Policy) -> String {
    let reference = |group: &str, kind: &str, name: &str| {
        format!(
            "targetRefs: [{{group: {}, kind: {kind}, name: {}}}]",
            scalar(group),
            scalar(name)
        )
    };
    let scope = match target {
        Target::Pods(labels) => {
            let pairs = labels
                .iter()
                .map(|(key, value)| format!("{}: {}", scalar(key), scalar(value)));
            format!(
                "selector: {{matchLabels: {{{}}}}}",
                Vec::from_iter(pairs).join(", ")
            )
        }
        Target::Service(name) => reference("", "Service", name),
        Target::ServiceEntry(name) => reference("networking.istio.io", "ServiceEntry", name),
    };

    let mut text = format!("spec:\n  {scope}\n");
    if policy.is_public {
        return text + "  # An ingress gateway, whose clients have no identity.\n  rules: [{}]\n";
    }
    if !policy.grants.is_empty() {
        text += "  rules:\n";
    }
    for rule in policy.rules() {
        let principals = list(&rule.principals);
        let _written = writeln!(
            text,
            "  - from: [{{source: {{principals: {principals}}}}}]\n    to:"
        );
        for Operation {
            ports,
            methods,
            paths,
        } in rule.operations
        {
            let ports = Vec::from_iter(ports.iter().map(u16::to_string));
            let mut fields = format!("ports: {}", list(&ports));
            for (key, values) in [("methods", methods), ("paths", paths)] {
                if !values.is_empty() {
                    let _written = write!(fields, ", {key}: {}", list(&values));
                }
            }
            let _written = writeln!(text, "    - operation: {{{fields}}}");
        }
    }
    text
}

fn list(values: &[impl AsRef<str>]) -> String {
    let values = values.iter().map(|value| scalar(value.as_ref()));
    format!("[{}]", Vec::from_iter(values).join(", "))
}

/// Quoted, unless every YAML parser reads it as this string.
fn scalar(text: &str) -> String {
    const KEYWORDS: [&str; 9] = ["y", "n", "yes", "no", "on", "off", "true", "false", "null"];
    let is_plain = text.starts_with(|c: char| c.is_ascii_alphabetic() || c == '/')
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "._/-".contains(c))
        && !KEYWORDS.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_plain {
        text.to_owned()
    } else {
        serde_json::Value::from(text).to_string()
    }
}

#[derive(Debug, thiserror::Error)]
pub(super) enum Edited {
    #[error("spec: {0}")]
    Field(FieldError),
    #[error("{0}")]
    Shape(&'static str),
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct PolicySpec {
    selector: Option<Selector>,
    target_refs: Vec<Reference>,
    rules: Vec<RuleSpec>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Selector {
    match_labels: Labels,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Reference {
    #[serde(rename = "group", default)]
    _group: String,
    kind: String,
    name: String,
}

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct RuleSpec {
    from: Vec<FromSpec>,
    to: Vec<ToSpec>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct FromSpec {
    source: SourceSpec,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SourceSpec {
    principals: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ToSpec {
    operation: OperationSpec,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OperationSpec {
    ports: Vec<String>,
    #[serde(default)]
    methods: Vec<String>,
    #[serde(default)]
    paths: Vec<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct EntrySpec {
    hosts: [String; 1],
    #[serde(default)]
    addresses: Vec<String>,
    resolution: String,
    export_to: Vec<String>,
    ports: Vec<PortSpec>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PortSpec {
    #[serde(rename = "name")]
    _name: String,
    number: u16,
    protocol: String,
}

/// Adds what a generated object allows.
pub(super) fn read(object: &Document, allowed: &mut Allowed) -> Result<(), Edited> {
    let metadata = &object.value["metadata"];
    if metadata["labels"] != serde_json::json!({LABEL: "true"}) {
        return Err(Edited::Shape(
            "it does not have exactly the generated label",
        ));
    }
    match object.kind() {
        "AuthorizationPolicy" => read_policy(object, allowed),
        "ServiceEntry" => {
            let (host, ports) = read_entry(object)?;
            allowed.hosts.entry(host).or_default().extend(ports);
            Ok(())
        }
        _ => Err(Edited::Shape("this kind is not generated")),
    }
}

/// The host of a generated ServiceEntry, and its ports.
pub(super) fn read_entry(object: &Document) -> Result<(Host, Vec<u16>), Edited> {
    let spec: EntrySpec = parse(&object.value["spec"]).map_err(Edited::Field)?;
    let host = match (&*spec.resolution, &spec.addresses[..]) {
        ("DNS", []) => Host::parse(&spec.hosts[0]),
        ("NONE", [address]) => address.parse().ok().map(Host::Address),
        _ => None,
    };
    let is_plain = spec.export_to == ["."] && spec.ports.iter().all(|port| port.protocol == "TCP");
    let host = host.filter(|_| is_plain).ok_or(Edited::Shape(
        "it is not one name or address with TCP ports, exported to its own namespace",
    ))?;
    Ok((host, spec.ports.iter().map(|port| port.number).collect()))
}

fn read_policy(object: &Document, allowed: &mut Allowed) -> Result<(), Edited> {
    let spec: PolicySpec = parse(&object.value["spec"]).map_err(Edited::Field)?;
    let target = match (spec.selector, &spec.target_refs[..]) {
        (None, []) if spec.rules.is_empty() => return Ok(()),
        (Some(selector), []) => Target::Pods(selector.match_labels),
        (None, [only]) if only.kind == "Service" => Target::Service(only.name.clone()),
        (None, [only]) if only.kind == "ServiceEntry" => Target::ServiceEntry(only.name.clone()),
        _ => {
            return Err(Edited::Shape(
                "it does not have one selector, Service or ServiceEntry",
            ));
        }
    };

    let policy = allowed.policies.entry(target).or_default();
    object.name().clone_into(&mut policy.name);
    for rule in &spec.rules {
        if rule.from.is_empty() && rule.to.is_empty() {
            policy.is_public = true;
        } else {
            let grants = grants(rule).filter(|grants| !grants.is_empty());
            let grants =
                grants.ok_or(Edited::Shape("a rule does not have principals and ports"))?;
            policy.grants.extend(grants);
        }
    }
    Ok(())
}

/// `None` if an operation has no valid ports.
fn grants(rule: &RuleSpec) -> Option<Vec<Grant>> {
    let each = |values: &[String]| match values {
        [] => vec![None],
        values => values.iter().cloned().map(Some).collect(),
    };

    let mut grants = Vec::new();
    for principal in rule.from.iter().flat_map(|from| &from.source.principals) {
        for ToSpec { operation } in &rule.to {
            operation.ports.first()?;
            for port in &operation.ports {
                let port = port.parse().ok()?;
                for method in each(&operation.methods) {
                    grants.extend(each(&operation.paths).into_iter().map(|path| Grant {
                        principal: principal.clone(),
                        port,
                        method: method.clone(),
                        path,
                    }));
                }
            }
        }
    }
    Some(grants)
}
