// SPDX-License-Identifier: Apache-2.0
//! MeshConfig's `extensionProviders`: ext_authz servers for CUSTOM policies, rate limit servers, and telemetry backends.
//!
//! An invalid provider does not affect the others. Its error is reported on each object that refers to it.

mod ext_authz;
mod rate_limit;

use std::time::Duration;

use proto::waypoint as wire;
use serde_json::{Map, Value};

use super::field;
use crate::input::istio::telemetry;
use crate::input::route;
use crate::object::Problem;

/// A named extension provider.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Provider {
    /// The name that other objects refer to.
    pub name: String,
    /// Its configuration, or why it is unusable.
    pub kind: Result<ProviderKind, String>,
}

impl Provider {
    /// The namespace and host that proxies call. The namespace is empty unless it is written.
    pub(crate) fn service(&self) -> Option<(&str, &str)> {
        match self.kind.as_ref().ok()? {
            ProviderKind::Authorizer(server) => Some((&server.namespace, &server.hostname)),
            ProviderKind::RateLimit(server) => Some((&server.namespace, &server.hostname)),
            ProviderKind::Other { backend, .. } => backend
                .as_ref()
                .map(|backend| (&*backend.namespace, &*backend.hostname)),
        }
    }
}

/// The kind and configuration of a provider.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum ProviderKind {
    /// An ext_authz server for CUSTOM policies: `envoyExtAuthzGrpc` or `envoyExtAuthzHttp`.
    Authorizer(Box<wire::Authorizer>),
    /// A Culvert extension: `rateLimit`.
    RateLimit(Box<wire::RateLimitServer>),
    /// Any other kind.
    Other {
        /// The key of the kind, such as `opentelemetry`.
        key: String,
        /// Its service and port, if set.
        backend: Option<Backend>,
        /// Its unparsed settings.
        settings: Map<String, Value>,
    },
}

/// The service and port of a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Backend {
    /// Empty means any namespace that has this host.
    pub namespace: String,
    /// The service's fully qualified hostname.
    pub hostname: String,
    /// The service's port.
    pub port: u16,
}

/// Parses the provider list. A duplicate name makes that provider unusable.
///
/// What a usable provider does not apply is added to `problems`.
pub(super) fn parse(raw: Vec<Value>, problems: &mut Vec<Problem>) -> Vec<Provider> {
    let mut providers: Vec<Provider> = Vec::with_capacity(raw.len());
    for (position, value) in raw.into_iter().enumerate() {
        let mut fields = match value {
            Value::Object(fields) => fields,
            _ => Map::new(),
        };
        let name = match fields.remove("name") {
            Some(Value::String(name)) if !name.is_empty() => name,
            // Nothing can refer to a provider without a name.
            _ => {
                tracing::warn!(position, "an extension provider has no name");
                continue;
            }
        };
        if let Some(existing) = providers.iter_mut().find(|existing| existing.name == name) {
            existing.kind = Err("is defined more than once".to_owned());
            continue;
        }
        let mut ignored = Vec::new();
        let kind = parse_kind(&name, fields, &mut ignored);
        problems.extend(ignored.into_iter().map(|problem| {
            let path = format!("extensionProviders[{position}].{}", problem.field);
            Problem::new(field(&path), problem.reason).of_kind(problem.kind)
        }));
        if let Err(reason) = &kind {
            tracing::warn!(
                provider = name,
                reason,
                "an extension provider can't be used"
            );
        }
        providers.push(Provider { name, kind });
    }
    providers
}

fn parse_kind(
    name: &str,
    mut fields: Map<String, Value>,
    ignored: &mut Vec<Problem>,
) -> Result<ProviderKind, String> {
    // Beside another kind, a null is an absent field.
    if fields.len() > 1 {
        fields.retain(|_, value| !value.is_null());
    }
    let mut fields = fields.into_iter();
    let (key, value) = match (fields.next(), fields.next()) {
        (Some(field), None) => field,
        (None, _) => return Err("has no provider kind".to_owned()),
        (Some((first, _)), Some((second, _))) => {
            return Err(format!("has more than one kind: {first} and {second}"));
        }
    };
    let settings = match value {
        Value::Object(settings) => settings,
        Value::Null => Map::new(),
        _ => return Err(format!("{key} is not an object")),
    };
    let with_prefix = |reason: String| format!("{key}.{reason}");
    let kind = match key.as_str() {
        "envoyExtAuthzGrpc" => ext_authz::grpc(name, settings)
            .map(|authorizer| ProviderKind::Authorizer(Box::new(authorizer)))
            .map_err(with_prefix),
        "envoyExtAuthzHttp" => ext_authz::http(name, settings, ignored)
            .map(|authorizer| ProviderKind::Authorizer(Box::new(authorizer)))
            .map_err(with_prefix),
        "rateLimit" => rate_limit::parse(name, settings)
            .map(|server| ProviderKind::RateLimit(Box::new(server)))
            .map_err(with_prefix),
        _ => {
            let service = settings.get("service");
            let backend = service.map(|service| parse_backend(Some(service), settings.get("port")));
            ignored.extend(telemetry::ignored_settings(&key, &settings));
            Ok(ProviderKind::Other {
                backend: backend.transpose().map_err(with_prefix)?,
                key: key.clone(),
                settings,
            })
        }
    };

    for problem in ignored {
        problem.field = format!("{key}.{}", problem.field);
    }
    kind
}

/// Parses `service` (`[namespace/]host`) and `port`.
fn parse_backend(service: Option<&Value>, port: Option<&Value>) -> Result<Backend, String> {
    let service = service.and_then(Value::as_str).unwrap_or_default();
    let (namespace, hostname) = service.split_once('/').unwrap_or(("", service));
    if hostname.is_empty() || hostname.contains(['/', '*']) {
        return Err(format!("service: {service:?} is not a service hostname"));
    }
    let port = port.and_then(Value::as_u64).unwrap_or_default();
    let port = u16::try_from(port).ok().filter(|port| *port > 0);
    Ok(Backend {
        namespace: namespace.to_owned(),
        hostname: hostname.to_ascii_lowercase(),
        port: port.ok_or("port: is missing or invalid")?,
    })
}

fn take_timeout(raw: &mut Map<String, Value>) -> Result<Option<Duration>, String> {
    let Some(text) = take_string(raw, "timeout")? else {
        return Ok(None);
    };
    let duration = route::istio_duration(&text).map_err(|reason| format!("timeout: {reason}"))?;
    if duration.is_zero() {
        return Err("timeout: is zero".to_owned());
    }
    Ok(Some(duration))
}

fn take_bool(raw: &mut Map<String, Value>, field: &str) -> Result<bool, String> {
    match raw.remove(field) {
        None => Ok(false),
        Some(Value::Bool(value)) => Ok(value),
        Some(_) => Err(format!("{field}: is neither true nor false")),
    }
}

fn take_string(raw: &mut Map<String, Value>, field: &str) -> Result<Option<String>, String> {
    match raw.remove(field) {
        None => Ok(None),
        Some(Value::String(text)) => Ok(Some(text)),
        Some(_) => Err(format!("{field}: is not a string")),
    }
}

fn reject_unknown(raw: &Map<String, Value>) -> Result<(), String> {
    match raw.keys().next() {
        Some(field) => Err(format!("{field}: is not known")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests;
