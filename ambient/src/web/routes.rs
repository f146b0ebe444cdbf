// SPDX-License-Identifier: Apache-2.0
//! The routes of waypoints and gateways, as the control plane sends them, with their rules as text. Pure.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::dumps::GatewayConfig;
use crate::json::{items, text};

const PROTOCOLS: [&str; 3] = ["http", "tls", "tcp"];

pub(super) struct Route<'a> {
    /// NAMESPACE/HOSTNAME of the service that it is attached to. None at an ingress gateway.
    pub(super) service: Option<&'a str>,
    route: &'a Value,
}

/// A route is listed once for each port that it is attached to.
pub(super) fn all(config: &GatewayConfig) -> Vec<Route<'_>> {
    let mut found = Vec::new();
    for (name, service) in &config.services {
        let ports = items(service, "ports").into_iter();
        for table in ports.flat_map(|port| items(port, "tables")) {
            let routes = PROTOCOLS.into_iter().flat_map(|key| items(table, key));
            let service = Some(name.as_str());
            found.extend(routes.map(|route| Route { service, route }));
        }
    }
    for resource in &config.routes {
        let routes = PROTOCOLS.into_iter().filter_map(|key| resource.get(key));
        let service = None;
        found.extend(routes.map(|route| Route { service, route }));
    }
    found
}

impl Route<'_> {
    /// "KIND NAMESPACE/NAME".
    pub(super) fn name(&self) -> String {
        text(&self.route["route"])
    }

    /// NAMESPACE/HOSTNAME of each backend.
    pub(super) fn backends(&self) -> impl Iterator<Item = String> {
        self.rules().into_iter().flat_map(backends).map(|backend| {
            let to = &backend["destination"];
            format!("{}/{}", text(&to["namespace"]), text(&to["hostname"]))
        })
    }

    pub(super) fn json(&self, parents: &BTreeSet<String>) -> Value {
        let full_name = self.name();
        let (kind, name) = full_name.split_once(' ').unwrap_or_default();
        let (namespace, name) = name.split_once('/').unwrap_or_default();
        let rules = Vec::from_iter(self.rules().into_iter().map(rule_json));
        json!({"kind": kind, "namespace": namespace, "name": name, "parents": parents, "rules": rules})
    }

    /// A TCP or TLS route is its own only rule.
    fn rules(&self) -> Vec<&Value> {
        match self.route.get("backends") {
            Some(_) => vec![self.route],
            None => items(self.route, "rules"),
        }
    }
}

fn backends(rule: &Value) -> impl Iterator<Item = &Value> {
    let backends = items(rule, "backends").into_iter();
    // A backend with filters is nested.
    backends.map(|backend| backend.get("share").unwrap_or(backend))
}

fn rule_json(rule: &Value) -> Value {
    let matches = items(rule, "matches").into_iter().map(words);
    let hostnames = items(rule, "hostnames").into_iter();
    let matches = matches.chain(hostnames.map(|name| format!("SNI {}", text(name))));
    let is_split = backends(rule).count() > 1;
    let backends = backends(rule).map(|backend| {
        let to = &backend["destination"];
        let target = match backend.get("invalid") {
            Some(reason) => format!("invalid: {}", text(reason)),
            None => format!("{}:{}", text(&to["hostname"]), text(&to["port"])),
        };
        match is_split {
            true => format!("{target} (weight {})", text(&backend["weight"])),
            false => target,
        }
    });
    let settings = rule.as_object().into_iter().flatten();
    let settings = settings
        .filter(|(key, _)| !["matches", "hostnames", "backends", "filters"].contains(&key.as_str()))
        .filter(|(key, _)| !["route", "created", "name", "dialect"].contains(&key.as_str()))
        .map(|(key, value)| format!("{key} {}", words(value)));
    let filters = items(rule, "filters").into_iter().map(words);
    json!({
        "matches": Vec::from_iter(matches),
        "backends": Vec::from_iter(backends),
        "filters": Vec::from_iter(filters.chain(settings)),
    })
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
