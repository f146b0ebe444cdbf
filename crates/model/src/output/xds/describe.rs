// SPDX-License-Identifier: Apache-2.0
//! Renders encoded xDS resources as JSON, for `/debug/config_dump` and the golden tests.
//!
//! The form is protobuf's JSON mapping, so a new field needs no code. [`adjust`] changes what that mapping gets wrong
//! for this page: it prints addresses as base64, it would print JWT signing keys, and it lacks some defaults and short
//! forms. **A new field that holds a secret must be removed there.**

use std::net::IpAddr;
use std::sync::LazyLock;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost_reflect::{DescriptorPool, DynamicMessage, MessageDescriptor, SerializeOptions};
use serde_json::{Value, json};

use super::ResourceType;

static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let bytes = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));
    DescriptorPool::decode(&bytes[..]).expect("the build script writes valid descriptors")
});

/// Decodes a resource and renders it as JSON.
///
/// # Errors
/// If `body` is not a valid message of this type.
pub fn resource(kind: ResourceType, body: &[u8]) -> Result<Value, Box<dyn std::error::Error>> {
    render(descriptor(kind), body)
}

fn render(descriptor: MessageDescriptor, body: &[u8]) -> Result<Value, Box<dyn std::error::Error>> {
    let options = SerializeOptions::new().stringify_64_bit_integers(false);
    let mut value = DynamicMessage::decode(descriptor.clone(), body)?
        .serialize_with_options(serde_json::value::Serializer, &options)?;
    adjust_all(&descriptor, &mut value);
    Ok(value)
}

fn descriptor(kind: ResourceType) -> MessageDescriptor {
    let name = kind.url().trim_start_matches("type.googleapis.com/");
    let descriptor = DESCRIPTORS.get_message_by_name(name);
    descriptor.expect("the build script compiles every served type")
}

/// Adjusts the messages in `value`, the innermost first.
fn adjust_all(message: &MessageDescriptor, value: &mut Value) {
    for field in message.fields() {
        let kind = field.kind();
        match (kind.as_message(), value.get_mut(field.json_name())) {
            (Some(entry), Some(Value::Object(map))) if field.is_map() => {
                if let Some(inner) = entry.map_entry_value_field().kind().as_message() {
                    map.values_mut().for_each(|item| adjust_all(inner, item));
                }
            }
            (Some(inner), Some(Value::Array(items))) => {
                items.iter_mut().for_each(|item| adjust_all(inner, item));
            }
            (Some(inner), Some(item)) => adjust_all(inner, item),
            _ => {}
        }
    }
    let (_, name) = message.full_name().split_once('.').unwrap_or_default();
    adjust(name, value);
    if let Some(short) = short_form(name, value) {
        *value = short;
    }
}

/// Adds, replaces and removes keys of one message.
fn adjust(message: &str, value: &mut Value) {
    let mut set_default = |key: &str, default: Value| {
        if value.get(key).is_none() {
            value[key] = default;
        }
    };
    match message {
        "workload.Workload" => {
            set_default("workloadType", json!("DEPLOYMENT"));
            set_default("status", json!("HEALTHY"));
            if let Some(Value::Array(addresses)) = value.get_mut("addresses") {
                addresses
                    .iter_mut()
                    .for_each(|item| *item = ip(item).into());
            }
        }
        "workload.ApplicationTunnel" => {
            set_default("protocol", json!("NONE"));
            set_default("port", json!(0));
        }
        "security.Authorization" => {
            set_default("scope", json!("GLOBAL"));
            set_default("action", json!("ALLOW"));
            set_default("rules", json!([]));
            for (key, message) in [
                ("atWaypoints", "culvert.inbound.InboundPolicy"),
                ("wholePolicy", "culvert.waypoint.Policy"),
            ] {
                let message = DESCRIPTORS.get_message_by_name(message);
                if let Some((message, encoded)) = message.zip(value.get_mut(key)) {
                    *encoded = render(message, &bytes(encoded)).unwrap_or_default();
                }
            }
        }
        "waypoint.Policy" => {
            set_default("action", json!("ALLOW"));
            value["policy"] = take_name(value).into();
        }
        "waypoint.PolicyRule" => {
            set_default("index", json!(0));
            value["allOf"] = take(value, "/clauses").unwrap_or(json!([]));
        }
        "waypoint.RouteTable" => set_default("clientNamespace", json!("*")),
        "waypoint.Tracing" => set_default("sampledPerMillion", json!(0)),
        "waypoint.TcpBackend" => set_default("weight", json!(0)),
        "waypoint.HttpBackend" => {
            set_default("weight", json!(0));
            if let Some(filters) = take(value, "/filters") {
                *value = json!({ "share": value.take(), "filters": filters });
            }
        }
        "waypoint.Closure" => {
            set_default("ports", json!([]));
            let scope = take(value, "/requestsOnly").map_or("everything", |_| "requests");
            value["what"] = scope.into();
        }
        "waypoint.HttpRoute" => {
            let kind = take_text(value, "/kind");
            value["route"] = format!("{kind} {}", take_name(value)).into();
        }
        "waypoint.TlsRoute" => value["route"] = format!("TLSRoute {}", take_name(value)).into(),
        "waypoint.TcpRoute" => value["route"] = format!("TCPRoute {}", take_name(value)).into(),
        "waypoint.UdpRoute" => value["route"] = format!("UDPRoute {}", take_name(value)).into(),
        "waypoint.DirectResponse" => {
            value["body"] = String::from_utf8_lossy(&bytes(&value["body"])).into();
        }
        "waypoint.Authorizer" => {
            if let Some(Value::Object(http)) = take(value, "/http") {
                http.into_iter().for_each(|(key, item)| value[key] = item);
                value["protocol"] = "http".into();
            } else if take(value, "/grpc").is_some() {
                value["protocol"] = "grpc".into();
            }
        }
        // An inline JWKS may hold symmetric keys.
        "waypoint.TokenRule" => {
            if let Some(Value::String(keys)) = take(value, "/keys") {
                value["keyBytes"] = keys.len().into();
            }
        }
        "waypoint.GatewaySecret" => {
            let chain = take_text(value, "/chain");
            *value = json!({ "certificates": chain.matches("BEGIN CERTIFICATE").count() });
        }
        // A configuration may hold passwords, and a URL may hold them before its host or in its query.
        "waypoint.Plugin" => {
            if let Some(Value::String(json)) = take(value, "/configuration") {
                value["configurationBytes"] = json.len().into();
            }
            value["url"] = without_secrets(&take_text(value, "/url")).into();
        }
        "waypoint.RegistryCredentials" => *value = "redacted".into(),
        "waypoint.PluginVariable" | "waypoint.CollectorHeader" => drop(take(value, "/value")),
        "waypoint.Tls" => {
            if let Some(Value::String(pem)) = take(value, "/givenAuthorities") {
                value["inlineCaCertificates"] = pem.matches("BEGIN CERTIFICATE").count().into();
            }
        }
        _ => {}
    }
}

/// The string or list that stands for a whole message, if it has one.
fn short_form(message: &str, value: &mut Value) -> Option<Value> {
    let text = |key: &str| value[key].as_str().unwrap_or_default();
    let number = |key: &str| value[key].as_u64().unwrap_or_default();
    let short = match message {
        "workload.NetworkAddress" => {
            let length = value.get("length").map(|length| format!("/{length}"));
            let (address, length) = (ip(&value["address"]), length.unwrap_or_default());
            format!("{}/{address}{length}", text("network"))
        }
        "workload.NamespacedHostname" => format!("{}/{}", text("namespace"), text("hostname")),
        "workload.GatewayAddress" => {
            let (hostname, address) = (text("hostname"), text("address"));
            format!("{hostname}{address}:{}", number("hboneMtlsPort"))
        }
        "workload.WeightedWaypoint" => format!("{}% {}", number("weight"), text("destination")),
        "workload.Locality" => ["region", "zone", "subzone"].map(text).join("/"),
        "workload.Port" => {
            let target = value.get("targetPort");
            let target = target.map_or_else(|| "named".to_owned(), Value::to_string);
            let port = format!(
                "{} -> {target} {}",
                number("servicePort"),
                text("appProtocol")
            );
            port.trim_end().to_owned()
        }
        "security.Address" | "waypoint.IpBlock" => {
            format!("{}/{}", ip(&value["address"]), number("length"))
        }
        "security.ServiceAccountMatch" => ["namespace", "serviceAccount"].map(text).join("/"),
        "security.StringMatch" | "waypoint.Pattern" => {
            match value.as_object()?.keys().next()?.as_str() {
                "prefix" => format!("{}*", text("prefix")),
                key @ ("exact" | "template") => text(key).to_owned(),
                _ => format!("*{}", text("suffix")),
            }
        }
        "waypoint.AccessLogs" => return Some(take(value, "/each").unwrap_or(json!("none"))),
        // Each of these has one field, a list.
        "workload.PortList"
        | "security.Rule"
        | "security.Clause"
        | "waypoint.PolicyClause"
        | "waypoint.PolicyMatch" => {
            let list = value.as_object_mut()?.values_mut().next();
            return Some(list.map_or(json!([]), Value::take));
        }
        _ => return None,
    };
    Some(short.into())
}

/// Removes the value at a JSON pointer, and its parent if that leaves it empty.
fn take(value: &mut Value, pointer: &str) -> Option<Value> {
    let (parent, key) = pointer.rsplit_once('/')?;
    let fields = value.pointer_mut(parent)?.as_object_mut()?;
    let found = fields.remove(key)?;
    if fields.is_empty() {
        take(value, parent);
    }
    Some(found)
}

fn take_text(value: &mut Value, pointer: &str) -> String {
    match take(value, pointer) {
        Some(Value::String(text)) => text,
        _ => String::new(),
    }
}

/// A URL without its user information and its query.
fn without_secrets(url: &str) -> String {
    let url = url.split('?').next().unwrap_or_default();
    let (scheme, rest) = url.split_at(url.find("://").map_or(0, |at| at + 3));
    let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
    let host = authority.rsplit('@').next().unwrap_or_default();
    format!("{scheme}{host}{path}")
}

fn take_name(value: &mut Value) -> String {
    ["/namespace", "/name"]
        .map(|key| take_text(value, key))
        .join("/")
}

fn bytes(base64: &Value) -> Vec<u8> {
    let text = base64.as_str().unwrap_or_default();
    BASE64.decode(text).unwrap_or_default()
}

fn ip(base64: &Value) -> String {
    let octets = bytes(base64);
    let v4 = <[u8; 4]>::try_from(&*octets).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(&*octets).map(IpAddr::from));
    ip.map_or_else(|_| format!("{octets:?}"), |ip| ip.to_string())
}

#[cfg(test)]
mod tests;
