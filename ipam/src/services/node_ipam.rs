// SPDX-License-Identifier: Apache-2.0
//! The Node IPAM controller: watches Services, Nodes and EndpointSlices, and writes the nodes' addresses to Services.

use ipam_core::node_ipam::{self, FAILED};
use ipam_core::resource::Node;
use ipam_core::service::{Condition, EndpointNodes, ReadyEndpoints, Service};
use serde_json::json;

use crate::api::{Api, ENDPOINT_SLICES, NODES, SERVICES, Store, WatchSpec};
use crate::status::{StatusWriter, now};

/// `classes` are the values of `loadBalancerClass` to manage.
pub(super) async fn run(classes: &[Option<String>], api: &Api) {
    let mut services: Store<Service> = api.watch(WatchSpec::all(&SERVICES));
    let mut nodes: Store<Node> = api.watch(WatchSpec::all(&NODES));
    let mut slices: Store<ReadyEndpoints> = api.watch(WatchSpec::all(&ENDPOINT_SLICES));
    tokio::join!(services.listed(), nodes.listed(), slices.listed());
    let mut writer = StatusWriter::new(api);
    loop {
        let endpoints: EndpointNodes<'_> = slices.objects().values().collect();
        let now = now();
        for (key, service) in services.objects() {
            let status = if service.metadata.deletion_timestamp.is_some() {
                continue;
            } else if service.is_load_balancer()
                && classes.contains(&service.spec.load_balancer_class)
            {
                node_ipam::status(service, nodes.objects().values(), &endpoints, &now)
            } else {
                let mut status = service.status.clone();
                status.conditions.retain(|old| old.kind != FAILED);
                status
            };
            if status != service.status {
                if let Some(failure) = Condition::find(&status.conditions, FAILED) {
                    tracing::warn!(service = %key, error = failure.message, "Node IPAM failed for a Service");
                }
                let mut patch = json!(status);
                // Entries of another load balancer have fields that were not read.
                if status.load_balancer == service.status.load_balancer {
                    patch["loadBalancer"] = json!({});
                }
                writer.push(&SERVICES, &service.metadata, patch);
            }
        }
        writer.flush().await;
        tokio::select! {
            _ = services.changed() => {}
            _ = nodes.changed() => {}
            _ = slices.changed() => {}
            () = writer.retry() => {}
        }
    }
}
