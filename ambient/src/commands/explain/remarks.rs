// SPDX-License-Identifier: Apache-2.0
//! Says what a valid field of an object does to one call, where users often expect something else. Pure.

mod routes;
mod security;
mod services;

use admin_api::cause::ObjectRef;
use admin_api::explain::Payload;
use admin_api::ztunnel::HopTarget;
use kinds::Document;
use serde::de::DeserializeOwned;

use super::path::Path;
use super::touched::Touched;
use crate::commands::finding::object_name;
use crate::json::parse_leniently;

pub(super) struct Call<'c> {
    pub(super) path: &'c Path,
    pub(super) touched: &'c Touched,
    /// HOST:PORT.
    pub(super) destination: &'c str,
    pub(super) payload: &'c Payload,
    /// Those that concern the call, and the pods of its namespaces if no endpoint is ready.
    pub(super) objects: &'c [&'c Document],
}

impl Call<'_> {
    pub(super) fn remarks(&self, object: &Document) -> Vec<String> {
        let name = object_name(object.kind(), object.namespace(), object.name());
        let remarks = match object.kind() {
            "Service" | "ServiceEntry" => {
                Vec::from_iter(services::on_service(self, object, &spec(object)))
            }
            "DestinationRule" => services::on_destination_rule(self, object, &spec(object)),
            "HTTPRoute" | "GRPCRoute" | "VirtualService"
                if self.touched.objects.contains(&name) =>
            {
                routes::on_used_route(self, object, &spec(object))
            }
            "HTTPRoute" | "GRPCRoute" | "VirtualService" => {
                Vec::from_iter(routes::on_unused_route(self, object, &spec(object)))
            }
            "AuthorizationPolicy" => security::on_authorization(self, object, &spec(object)),
            "RequestAuthentication" => security::on_authentication(self, &spec(object)),
            _ => Vec::new(),
        };
        remarks
            .into_iter()
            .map(|remark| format!("{name}: {remark}"))
            .collect()
    }

    /// What the proxies cannot know to be wrong with the call.
    pub(super) fn doubt(&self) -> Option<String> {
        self.objects_of("Service").find_map(|service| {
            let cause = services::other_protocol(self, &spec(service))?;
            Some(format!(
                "whether Service {}/{} takes this protocol: {cause}",
                service.namespace(),
                service.name()
            ))
        })
    }

    fn objects_of(&self, kind: &str) -> impl Iterator<Item = &Document> {
        self.objects
            .iter()
            .copied()
            .filter(move |object| object.kind() == kind)
    }

    /// A waypoint after the endpoint is a detour, which applies only policies.
    fn is_routed_by_waypoint(&self) -> bool {
        self.path
            .steps
            .iter()
            .flat_map(|step| &step.hop)
            .take_while(|hop| hop.to != HopTarget::Endpoint)
            .any(|hop| hop.to == HopTarget::Waypoint)
    }

    fn header(&self, name: &str) -> Option<&str> {
        let (_, value) = self
            .payload
            .headers
            .iter()
            .find(|(given, _)| given.eq_ignore_ascii_case(name))?;
        Some(value)
    }
}

fn refers_to(reference: &ObjectRef, object: &Document) -> bool {
    reference.kind == object.kind()
        && reference.namespace == object.namespace()
        && reference.name == object.name()
}

fn selects(labels: &std::collections::BTreeMap<String, String>, pod: &Document) -> bool {
    labels
        .iter()
        .all(|(key, value)| pod.value["metadata"]["labels"][key] == **value)
}

fn spec<T: DeserializeOwned + Default>(object: &Document) -> T {
    parse_leniently(&object.value["spec"])
}

#[cfg(test)]
mod tests;
