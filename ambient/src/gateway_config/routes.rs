// SPDX-License-Identifier: Apache-2.0
//! The routes of waypoints and gateways, as the control plane sends them, with their rules as text. Pure.

use std::collections::BTreeSet;

use admin_api::istiod::resources::{Backend, HttpRoute, RouteRule, StreamRoute};
use serde_json::{Value, json};

use super::GatewayConfig;
use crate::json::text;

pub(crate) struct Route<'a> {
    /// NAMESPACE/HOSTNAME of the service that it is attached to. None at an ingress gateway.
    pub(crate) service: Option<&'a str>,
    /// "KIND NAMESPACE/NAME".
    pub(crate) name: &'a str,
    rules: &'a [RouteRule],
}

/// A route is listed once for each port that it is attached to.
pub(crate) fn all(config: &GatewayConfig) -> Vec<Route<'_>> {
    let mut found = Vec::new();
    for (name, service) in &config.services {
        let service_name = Some(name.as_str());
        for table in service.ports.iter().flat_map(|port| &port.tables) {
            let streams = table.tls.iter().chain(&table.tcp);
            found.extend(
                table
                    .http
                    .iter()
                    .map(|route| Route::http(service_name, route)),
            );
            found.extend(streams.map(|route| Route::stream(service_name, route)));
        }
    }
    for resource in &config.routes {
        let streams = resource.tls.iter().chain(&resource.tcp);
        found.extend(resource.http.iter().map(|route| Route::http(None, route)));
        found.extend(streams.map(|route| Route::stream(None, route)));
    }
    found
}

impl<'a> Route<'a> {
    fn http(service: Option<&'a str>, route: &'a HttpRoute) -> Self {
        Self {
            service,
            name: &route.route,
            rules: &route.rules,
        }
    }

    fn stream(service: Option<&'a str>, route: &'a StreamRoute) -> Self {
        Self {
            service,
            name: &route.route,
            rules: std::slice::from_ref(&route.rule),
        }
    }

    /// NAMESPACE/HOSTNAME of each backend.
    pub(crate) fn backends(&self) -> impl Iterator<Item = String> {
        let backends = self.rules.iter().flat_map(|rule| &rule.backends);
        backends.map(backend_service)
    }

    pub(crate) fn rules(&self) -> impl Iterator<Item = RuleText> {
        self.rules.iter().map(rule_text)
    }

    pub(crate) fn json(&self, parents: &BTreeSet<String>) -> Value {
        let (kind, name) = self.name.split_once(' ').unwrap_or_default();
        let (namespace, name) = name.split_once('/').unwrap_or_default();
        let rules = Vec::from_iter(self.rules());
        json!({"kind": kind, "namespace": namespace, "name": name, "parents": parents, "rules": rules})
    }
}

fn backend_service(backend: &Backend) -> String {
    match backend {
        Backend::WithFilters { share } => backend_service(share),
        Backend::Plain {
            destination: to, ..
        } => format!("{}/{}", to.namespace, to.hostname),
    }
}

fn backend_text(backend: &Backend, rule: &RouteRule) -> String {
    match backend {
        Backend::WithFilters { share } => backend_text(share, rule),
        Backend::Plain {
            weight,
            destination,
            invalid,
        } => {
            let target = match invalid {
                Some(reason) => format!("invalid: {reason}"),
                None => format!("{}:{}", destination.hostname, destination.port),
            };
            match rule.backends.len() {
                1 => target,
                _ => format!("{target} (weight {weight})"),
            }
        }
    }
}

#[derive(serde::Serialize)]
pub(crate) struct RuleText {
    pub(crate) matches: Vec<String>,
    pub(crate) backends: Vec<String>,
    pub(crate) filters: Vec<String>,
}

fn rule_text(rule: &RouteRule) -> RuleText {
    let server_names = rule.hostnames.iter().map(|name| format!("SNI {name}"));
    let matches = rule.matches.iter().map(words).chain(server_names);
    let backends = rule
        .backends
        .iter()
        .map(|backend| backend_text(backend, rule));
    let settings = rule
        .settings
        .iter()
        .filter(|(key, _)| !["created", "name", "dialect"].contains(&key.as_str()))
        .map(|(key, value)| format!("{key} {}", words(value)));
    RuleText {
        matches: matches.collect(),
        backends: backends.collect(),
        filters: rule.filters.iter().map(words).chain(settings).collect(),
    }
}

/// Flattens JSON into one line. Omits the values of headers that a route sets, which may be credentials.
fn words(value: &Value) -> String {
    match value {
        Value::Array(values) => Vec::from_iter(values.iter().map(words)).join(", "),
        Value::Object(fields) => {
            let named = fields.get("name").map(text);
            let others = fields.iter();
            let others =
                others.filter(|(key, _)| !["name", "value", "parts"].contains(&key.as_str()));
            let others = others.map(|(key, value)| format!("{key} {}", words(value)));
            Vec::from_iter(named.into_iter().chain(others)).join(" ")
        }
        other => text(other),
    }
}
