// SPDX-License-Identifier: Apache-2.0
//! Finds the L7 policies and routes of shared services that differ between two clusters.
//!
//! A request passes the waypoint of one cluster, so such a difference makes the result depend on where the client runs.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::istiod::clusters::WaypointService;
use serde::Deserialize;
use serde_json::Value;

use super::findings::Report;
use crate::client::kubectl::Cluster;
use crate::commands::check::Level;
use crate::json::parse_leniently;
use crate::kubernetes::Object;

const RESOURCES: [&str; 7] = [
    "authorizationpolicies.security.istio.io",
    "requestauthentications.security.istio.io",
    "wasmplugins.extensions.istio.io",
    "trafficextensions.extensions.istio.io",
    "virtualservices.networking.istio.io",
    "httproutes.gateway.networking.k8s.io",
    "grpcroutes.gateway.networking.k8s.io",
];

/// By service, as `KIND NAMESPACE/NAME`: the spec of each object that applies to it, by kind and name.
pub(super) type Policies = BTreeMap<String, BTreeMap<String, Value>>;

/// The fields by which the kinds above attach.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Attachment {
    target_ref: Option<Reference>,
    target_refs: Vec<Reference>,
    parent_refs: Vec<Reference>,
    hosts: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Reference {
    kind: String,
    namespace: Option<String>,
    name: String,
}

impl Attachment {
    fn applies_to(&self, own_namespace: &str, service: &WaypointService) -> bool {
        let references = self
            .target_ref
            .iter()
            .chain(&self.target_refs)
            .chain(&self.parent_refs);
        let is_referenced = references.into_iter().any(|reference| {
            let namespace = reference.namespace.as_deref().unwrap_or(own_namespace);
            match &*reference.kind {
                kind if kind == kind_of(service) => {
                    namespace == service.namespace && reference.name == service.name
                }
                "GatewayClass" => reference.name == "istio-waypoint",
                "Gateway" => service
                    .waypoints
                    .contains(&format!("{namespace}/{}", reference.name)),
                _ => false,
            }
        });
        let full_name = format!("{}.{}.svc.", service.name, service.namespace);
        let is_host = |host: &String| match &service.entry_hosts {
            Some(hosts) => hosts.contains(host),
            None => {
                host.starts_with(&full_name)
                    || *host == service.name && own_namespace == service.namespace
            }
        };
        is_referenced || self.hosts.iter().any(is_host)
    }
}

fn kind_of(service: &WaypointService) -> &'static str {
    match service.entry_hosts {
        Some(_) => "ServiceEntry",
        None => "Service",
    }
}

pub(super) fn read(cluster: &Cluster, services: &[WaypointService]) -> Result<Policies, String> {
    let mut objects = Vec::new();
    for resource in RESOURCES.iter().filter(|_| !services.is_empty()) {
        objects.extend(
            cluster
                .list(&[resource, "--all-namespaces"])
                .map_err(|error| error.to_string())?,
        );
    }
    Ok(by_service(&objects, services))
}

fn by_service(objects: &[Value], services: &[WaypointService]) -> Policies {
    let key = |service: &WaypointService| {
        format!(
            "{} {}/{}",
            kind_of(service),
            service.namespace,
            service.name
        )
    };
    let mut policies: Policies = services
        .iter()
        .map(|service| (key(service), BTreeMap::new()))
        .collect();
    for service in services.iter().filter(|service| service.ingress) {
        let label = format!("istio.io/ingress-use-waypoint of {}", key(service));
        policies
            .entry(key(service))
            .or_default()
            .insert(label, true.into());
    }

    for value in objects {
        let object: Object<Attachment> = parse_leniently(value);
        for service in services
            .iter()
            .filter(|service| object.spec.applies_to(&object.metadata.namespace, service))
        {
            let name = format!("{} {}", object.kind, object.metadata.full_name());
            policies
                .entry(key(service))
                .or_default()
                .insert(name, value["spec"].clone());
        }
    }
    policies
}

/// Each difference is reported by one of the two links.
pub(super) fn compare(report: &Report, peer: &Report) -> Vec<(Level, String)> {
    match (&report.policies, &peer.policies) {
        (Some(Ok(own)), Some(Ok(other))) => {
            let found = differences((report.name(), own), (peer.name(), other));
            found
                .into_iter()
                .map(|message| (Level::Warning, message))
                .collect()
        }
        (Some(Err(error)), _) => vec![(
            Level::Warning,
            format!("the policies of shared services are not compared: {error}"),
        )],
        _ => Vec::new(),
    }
}

fn differences(
    (local, own): (&str, &Policies),
    (remote, other): (&str, &Policies),
) -> BTreeSet<String> {
    let mut found = BTreeSet::new();
    for (service, objects) in own {
        let Some(others) = other.get(service) else {
            continue;
        };
        for (name, spec) in objects {
            let difference = match others.get(name) {
                None => format!("applies to a shared service in {local}, but not in {remote}"),
                Some(other) if other != spec && local < remote => {
                    format!("differs between {local} and {remote}")
                }
                Some(_) => continue,
            };
            found.insert(format!("{name} {difference}: a request may pass the waypoint of only one cluster, so make them equal"));
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_waypoint_that_only_one_clusters_ingress_uses_is_named() {
        let [east, west] = [true, false].map(|ingress| {
            by_service(
                &[],
                &[WaypointService {
                    ingress,
                    ..WaypointService::default()
                }],
            )
        });
        let found = String::from_iter(differences(("east", &east), ("west", &west)));
        assert!(
            found.starts_with("istio.io/ingress-use-waypoint"),
            "{found}"
        );
    }

    #[test]
    fn a_global_entry_has_the_objects_that_name_it_or_its_host() {
        let entry = WaypointService {
            namespace: "shop".to_owned(),
            name: "api".to_owned(),
            entry_hosts: Some(vec!["api.global".to_owned()]),
            ..WaypointService::default()
        };
        let objects = [
            (
                "by-name",
                json!({"targetRefs": [{"kind": "ServiceEntry", "name": "api"}]}),
            ),
            ("by-host", json!({"hosts": ["api.global"]})),
            (
                "of-a-service",
                json!({"targetRefs": [{"kind": "Service", "name": "api"}], "hosts": ["api"]}),
            ),
        ];
        let objects = objects.map(|(name, spec)| json!({"kind": "K", "metadata": {"namespace": "shop", "name": name}, "spec": spec}));

        let found = by_service(&objects, &[entry]);

        let names = Vec::from_iter(found["ServiceEntry shop/api"].keys());
        assert_eq!(names, ["K shop/by-host", "K shop/by-name"]);
    }

    #[test]
    fn objects_of_a_shared_service_that_differ_or_are_missing_are_named() {
        let services = [WaypointService {
            namespace: "shop".to_owned(),
            name: "web".to_owned(),
            waypoints: vec!["shop/wp".to_owned()],
            ..WaypointService::default()
        }];
        let policy = |name: &str, kind: &str, target: &str, action: &str| {
            let spec = json!({"targetRefs": [{"kind": kind, "name": target}], "action": action});
            json!({"kind": "AuthorizationPolicy", "metadata": {"namespace": "shop", "name": name}, "spec": spec})
        };
        let equal = policy("equal", "Service", "web", "ALLOW");
        let east = [
            equal.clone(),
            policy("changed", "Gateway", "wp", "DENY"),
            policy("missing", "Service", "web", "DENY"),
            policy("local", "Service", "db", "DENY"),
        ];
        let west = [equal, policy("changed", "Gateway", "wp", "AUDIT")];

        let (east, west) = (by_service(&east, &services), by_service(&west, &services));
        let found = Vec::from_iter(differences(("east", &east), ("west", &west)));
        assert_eq!(found.len(), 2, "{found:?}");
        assert!(
            found[0].starts_with("AuthorizationPolicy shop/changed differs between east and west")
        );
        assert!(found[1].starts_with(
            "AuthorizationPolicy shop/missing applies to a shared service in east, but not in west"
        ));
        assert!(differences(("west", &west), ("east", &east)).is_empty());
    }
}
