// SPDX-License-Identifier: Apache-2.0
//! A snapshot of the resources that the real control plane sends to a ztunnel.

use std::sync::Arc;

use anyhow::{Context as _, Result};
use parking_lot::Mutex;
use prost::Message as _;
use proto::ads::{self, DeltaDiscoveryRequest, DeltaDiscoveryResponse};
use proto::{ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL};
use serde::{Deserialize, Serialize};
use xds::{Handler, Rejection, Resource};

use crate::workloads::member::MeshMember;

pub(super) struct Snapshot {
    pub(super) addresses: Vec<Resource>,
    pub(super) policies: Vec<Resource>,
}

/// The number of resources in a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SnapshotSize {
    pub addresses: usize,
    pub policies: usize,
}

impl Snapshot {
    pub(super) async fn fetch(member: &MeshMember) -> Result<Self> {
        let recorders = [ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL].map(Recorder::new);
        let handlers = recorders
            .iter()
            .cloned()
            .map(|recorder| -> Box<dyn Handler> { Box::new(recorder) });
        let control_plane = member.control_plane()?;
        let connect = move || -> xds::BoxFuture<'static, _> {
            let control_plane = control_plane.clone();
            Box::pin(async move { control_plane.channel().await })
        };
        let account = &member.account;
        let node = ads::Node {
            id: format!(
                "ztunnel~0.0.0.0~mimic.{0}~{0}.svc.cluster.local",
                account.namespace
            ),
            ..ads::Node::default()
        };
        let client = xds::Client::new(connect, node, handlers.collect(), ());
        let mut synced = client.synced();
        let task = tokio::spawn(client.run());
        let result = synced.wait_for(|synced| *synced).await.map(drop);
        task.abort();
        result.context("no initial sync from the control plane")?;
        let [addresses, policies] =
            recorders.map(|recorder| std::mem::take(&mut *recorder.resources.lock()));
        Ok(Self {
            addresses,
            policies,
        })
    }

    pub(super) fn size(&self) -> SnapshotSize {
        SnapshotSize {
            addresses: self.addresses.len(),
            policies: self.policies.len(),
        }
    }

    fn resources(&self, type_url: &str) -> &[Resource] {
        match type_url {
            ADDRESS_TYPE_URL => &self.addresses,
            AUTHORIZATION_TYPE_URL => &self.policies,
            _ => &[],
        }
    }

    /// Returns a response with the resources that the client lacks, if there are any.
    pub(super) fn missing_response(&self, request: &DeltaDiscoveryRequest) -> Option<Vec<u8>> {
        let versions = &request.initial_resource_versions;
        let lacks = |resource: &&Resource| versions.get(&*resource.name) != Some(&resource.version);
        let resources: Vec<_> = self
            .resources(&request.type_url)
            .iter()
            .filter(lacks)
            .cloned()
            .collect();
        (!resources.is_empty())
            .then(|| response(&request.type_url, "snapshot", &resources, &[]).encode_to_vec())
    }
}

/// Builds a well-formed response.
pub(super) fn response(
    type_url: &str,
    nonce: &str,
    resources: &[Resource],
    removed: &[&str],
) -> DeltaDiscoveryResponse {
    let resource = |resource: &Resource| ads::Resource {
        name: resource.name.to_string(),
        version: resource.version.clone(),
        resource: Some(ads::ResourceBody {
            type_url: type_url.to_owned(),
            value: resource.body.clone(),
        }),
        ..ads::Resource::default()
    };
    DeltaDiscoveryResponse {
        type_url: type_url.to_owned(),
        nonce: nonce.to_owned(),
        resources: resources.iter().map(resource).collect(),
        removed_resources: removed.iter().map(ToString::to_string).collect(),
        ..DeltaDiscoveryResponse::default()
    }
}

/// An xDS handler that collects all resources of one type.
#[derive(Clone)]
struct Recorder {
    type_url: &'static str,
    resources: Arc<Mutex<Vec<Resource>>>,
}

impl Recorder {
    fn new(type_url: &'static str) -> Self {
        Self {
            type_url,
            resources: Arc::default(),
        }
    }
}

impl Handler for Recorder {
    fn type_url(&self) -> &'static str {
        self.type_url
    }

    fn apply(&mut self, resources: Vec<Resource>, _removed: Vec<String>) -> Vec<Rejection> {
        self.resources.lock().extend(resources);
        Vec::new()
    }
}
