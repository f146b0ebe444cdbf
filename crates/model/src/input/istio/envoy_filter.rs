// SPDX-License-Identifier: Apache-2.0
//! Finds the [guards](crate::input::guard) in an EnvoyFilter. One that has any is modelled as a fail-closed plugin that cannot run.

use kinds::{EnvoyFilter, Selector, TargetReference};
use proto::waypoint as wire;
use serde::Deserialize as _;
use serde_json::Value;

use super::selector::{WorkloadScope, gateway_scope};
use super::target_refs::{Target, parse_targets};
use super::wasm_plugin::Plugin;
use crate::finding::{Code, Finding};
use crate::input::guard::{
    self, USE_ADDRESS_LIST, USE_EXT_AUTHZ, USE_JWT, USE_OAUTH2_PROXY, USE_PLUGIN,
};
use crate::object::{Problem, namespace_of};

/// One of Envoy's filters.
#[derive(Debug)]
struct Filter {
    /// A segment of its name and of its type URLs.
    name: &'static str,
    /// If not, it refuses only some requests, so the proxy stays open.
    is_guard: bool,
    equivalent: &'static str,
}

const fn filter(name: &'static str, equivalent: &'static str) -> Filter {
    Filter {
        name,
        is_guard: true,
        equivalent,
    }
}

const FILTERS: &[Filter] = &[
    filter("ext_authz", USE_EXT_AUTHZ),
    filter("oauth2", USE_OAUTH2_PROXY),
    filter("jwt_authn", USE_JWT),
    filter("basic_auth", USE_EXT_AUTHZ),
    filter("api_key_auth", USE_EXT_AUTHZ),
    filter("rbac", USE_ADDRESS_LIST),
    // These run code that Culvert cannot read, and that may check a key.
    filter("lua", USE_PLUGIN),
    filter("wasm", USE_PLUGIN),
    filter("golang", USE_PLUGIN),
    filter("dynamic_modules", USE_PLUGIN),
    filter("ext_proc", USE_PLUGIN),
    Filter {
        name: "csrf",
        is_guard: false,
        equivalent: USE_PLUGIN,
    },
];

/// A route that answers with an error hides a path.
const DIRECT_RESPONSE: Filter = Filter {
    name: "direct_response",
    is_guard: false,
    equivalent: "an AuthorizationPolicy with the action DENY, or a VirtualService's directResponse",
};

/// Where a patch names a filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Position {
    /// In a filter that it adds.
    Added(wire::PluginType),
    /// In settings for a filter that something else adds.
    Settings,
}

/// A filter in one of the patches.
struct FilterUse {
    patch: usize,
    filter: &'static Filter,
    position: Position,
    is_for_sidecars: bool,
    /// Whether a sidecar would run it on the calls to its pod.
    is_for_servers: bool,
}

impl FilterUse {
    fn adds_guard(&self) -> bool {
        self.filter.is_guard && self.position != Position::Settings
    }

    fn closes_proxies(&self) -> bool {
        self.adds_guard() && !self.is_for_sidecars
    }

    fn closes_pods(&self) -> bool {
        self.adds_guard() && self.is_for_servers
    }

    fn finding(&self) -> Finding {
        let Filter {
            name, equivalent, ..
        } = self.filter;
        let field = format!("spec.configPatches[{}]", self.patch);
        if !self.closes_proxies() && !self.closes_pods() {
            let place = if self.is_for_sidecars {
                " for sidecars"
            } else {
                ""
            };
            return guard::may_open(
                field,
                &format!("configures Envoy's {name} filter{place}, which Culvert does not run"),
                equivalent,
            );
        }
        let effect = match (self.closes_proxies(), self.closes_pods()) {
            (true, true) => "the gateways and mesh pods that it applies to are closed",
            (false, _) => "the mesh pods that it applies to are closed",
            (true, false) => "the gateways and waypoints that it applies to are closed",
        };
        let reason = format!(
            "adds Envoy's {name} filter, which Culvert cannot run, so {effect}; {}",
            guard::remedy(equivalent)
        );
        Code::UnsupportedGuard.at(field, reason)
    }
}

/// Empty if nothing in it may restrict access.
pub(crate) fn findings(object: &EnvoyFilter) -> Vec<Finding> {
    let mut findings = Vec::from_iter(filter_uses(object).iter().map(FilterUse::finding));
    findings.sort();
    findings.dedup();
    findings
}

/// The pods that it closes, whose sidecars would have run its guard.
pub(crate) fn closed_pods(object: &EnvoyFilter) -> Option<WorkloadScope> {
    let closes = filter_uses(object).iter().any(FilterUse::closes_pods);
    closes.then(|| scope(object))?
}

/// `None` if it has only `targetRefs`.
fn scope(object: &EnvoyFilter) -> Option<WorkloadScope> {
    gateway_scope(selector(object).as_ref(), (None, &target_refs(object)))
}

fn selector(object: &EnvoyFilter) -> Option<Selector> {
    let labels = object.spec["workloadSelector"]["labels"].as_object()?;
    Some(Selector {
        match_labels: labels
            .iter()
            .filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned())))
            .collect(),
        ..Selector::default()
    })
}

/// `None` if it closes no proxy. A patch's `match` names parts of Envoy's configuration, so all ports and hosts are closed.
pub(crate) fn as_plugin(object: &EnvoyFilter, root_namespace: &str) -> Option<Plugin> {
    let mut guards = filter_uses(object);
    guards.retain(FilterUse::closes_proxies);
    let Finding { field, reason, .. } = guards.first()?.finding();
    let is_network = guards
        .iter()
        .any(|guard| guard.position == Position::Added(wire::PluginType::Network));

    // A reference or a label that cannot be read widens the scope, as far as the object's namespace allows.
    let namespace = namespace_of(&object.metadata);
    let references = target_refs(object);
    let mut targets = parse_targets(
        (None, &references),
        namespace,
        root_namespace,
        &mut Vec::new(),
    );
    if references.iter().any(|reference| reference.name.is_empty()) {
        targets.push(Target::namespace(namespace));
    }

    Some(Plugin {
        targets,
        scope: scope(object),
        ports: Some(Vec::new()),
        gateway_ports: Some(Vec::new()),
        phase: wire::plugin_reference::Phase::Authn,
        priority: None,
        // It counts as the newest, so that it never pushes a plugin over the namespace's limit.
        created: Some(i64::MAX),
        layer: if is_network {
            wire::PluginType::Network
        } else {
            wire::PluginType::Http
        },
        fail_strategy: wire::FailStrategy::FailClose,
        module: Err(Vec::new()),
        guard: Some(Problem::new(field, reason)),
        warnings: Vec::new(),
    })
}

/// If they cannot be read, one without a name.
fn target_refs(object: &EnvoyFilter) -> Vec<TargetReference> {
    Option::deserialize(&object.spec["targetRefs"]).map_or_else(
        |_| vec![TargetReference::default()],
        Option::unwrap_or_default,
    )
}

fn filter_uses(object: &EnvoyFilter) -> Vec<FilterUse> {
    let mut uses = Vec::new();
    if guard::is_ignored(&object.metadata) {
        return uses;
    }

    // Istio's waypoints take the patches of a sidecar's contexts too.
    let is_targeted = !target_refs(object).is_empty();
    let has_scope = scope(object).is_some();
    for (index, patch) in object.spec["configPatches"]
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
    {
        let text = |pointer| {
            patch
                .pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or_default()
        };
        let position = match (text("/patch/operation"), text("/applyTo")) {
            ("REMOVE", _) => continue,
            ("MERGE" | "MERGE_AND_REPLACE_LIST", _) => Position::Settings,
            (_, "HTTP_FILTER" | "EXTENSION_CONFIG") => Position::Added(wire::PluginType::Http),
            (_, "NETWORK_FILTER") => Position::Added(wire::PluginType::Network),
            _ => Position::Settings,
        };
        let context = text("/match/context");
        let is_for_sidecars = !is_targeted && context.starts_with("SIDECAR_");
        let is_for_servers = has_scope && !matches!(context, "GATEWAY" | "SIDECAR_OUTBOUND");
        search(
            "",
            &patch["patch"]["value"],
            position,
            &mut |filter, position| {
                uses.push(FilterUse {
                    patch: index,
                    filter,
                    position,
                    is_for_sidecars,
                    is_for_servers,
                });
            },
        );
    }
    uses
}

/// Visits the filters that are named at any depth of Envoy's configuration. `key` is the field that holds `value`.
fn search(
    key: &str,
    value: &Value,
    position: Position,
    visit: &mut dyn FnMut(&'static Filter, Position),
) {
    let position = match key {
        "http_filters" | "httpFilters" => Position::Added(wire::PluginType::Http),
        "filters" => Position::Added(wire::PluginType::Network),
        _ => position,
    };
    match value {
        // It turns a filter off for a route.
        Value::Object(_) if position == Position::Settings && value["disabled"] == true => {}
        Value::Object(_)
            if matches!(key, "direct_response" | "directResponse")
                && value["status"].as_u64().is_none_or(|status| status >= 400) =>
        {
            visit(&DIRECT_RESPONSE, position);
        }
        Value::Object(fields) => fields
            .iter()
            .for_each(|(key, value)| search(key, value, position, visit)),
        Value::Array(items) => items
            .iter()
            .for_each(|item| search(key, item, position, visit)),
        Value::String(text)
            if matches!(
                key,
                "name" | "@type" | "type_url" | "typeUrl" | "type_urls" | "typeUrls"
            ) =>
        {
            if let Some(filter) = named_filter(text) {
                visit(filter, position);
            }
        }
        _ => {}
    }
}

/// Reads `envoy.ext_authz`, `envoy.filters.http.ext_authz` or the URL of a type in such a package.
fn named_filter(text: &str) -> Option<&'static Filter> {
    let path = text.rsplit('/').next()?.strip_prefix("envoy.")?;
    let name = match path.split_once("filter") {
        Some((_, below)) => below.split('.').nth(2)?,
        None => path,
    };
    FILTERS.iter().find(|filter| filter.name == name)
}
