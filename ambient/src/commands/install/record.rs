// SPDX-License-Identifier: Apache-2.0
//! What `ambient` has installed. It is stored in a Secret, because values may hold credentials.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use chart::{NAMESPACE, Values};
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::objects::{self, Id};
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::kubernetes::Object;

const NAME: &str = "culvert-install";
const KEY: &str = "record";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Record {
    pub(super) version: String,
    pub(super) values: Values,
    /// Without the CRDs and the namespace, which outlast the record.
    pub(super) objects: Vec<Entry>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    #[serde(flatten)]
    pub(super) id: Id,
    pub(super) part: Part,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Part {
    Mesh,
    /// What address management needs, which can run without the mesh.
    Addresses,
}

impl Part {
    pub(super) fn of_template(path: &str) -> Self {
        match path {
            "ipam/cidr-groups/rbac.yaml" | "ipam/cilium-policies/istiod.yaml" => Self::Mesh,
            "azure-secret.yaml" | "openshift.yaml" | "quota.yaml" => Self::Addresses,
            _ if path.starts_with("ipam/") => Self::Addresses,
            _ => Self::Mesh,
        }
    }
}

impl Record {
    pub(super) fn id() -> Id {
        Id::new("v1", "Secret", NAMESPACE, NAME)
    }

    pub(super) fn read(cluster: &Cluster) -> Result<Option<Self>, Error> {
        let Some(secret) =
            cluster.find::<Object>(&format!("{NAMESPACES}/{NAMESPACE}/secrets"), NAME)?
        else {
            return Ok(None);
        };
        let json = secret
            .data
            .get(KEY)
            .and_then(|text| STANDARD.decode(text).ok());
        let record = serde_json::from_slice(&json.unwrap_or_default());
        record.map(Some).map_err(|error| {
            Error::new(
                Self::id(),
                format_args!("data.{KEY} cannot be read: {error}"),
            )
        })
    }

    pub(super) fn write(&self, cluster: &Cluster) -> Result<(), Error> {
        let mut secret = Self::id().manifest();
        secret["data"] = json!({KEY: STANDARD.encode(json!(self).to_string())});
        objects::apply(cluster, &[secret])
    }

    pub(super) fn has(&self, kind: &str, name: &str) -> bool {
        self.objects
            .iter()
            .any(|Entry { id, .. }| id.kind == kind && id.name == name)
    }
}

/// The control planes in the namespace, including those of other tools.
pub(super) fn control_planes(cluster: &Cluster) -> Result<Vec<objects::Live>, Error> {
    cluster.items(&format!(
        "/apis/apps/v1/namespaces/{NAMESPACE}/deployments?labelSelector=app%3Distiod"
    ))
}

/// Explains why there is no record.
pub(super) fn missing(cluster: &Cluster) -> Error {
    match control_planes(cluster).as_deref() {
        Ok([other, ..]) if other.is_ours() => Error::new(
            Record::id(),
            "it is missing; run `ambient install` with your values to restore it",
        ),
        Ok([other, ..]) => Error::new(
            format_args!("Deployment {}", other.metadata.full_name()),
            other.foreign_owner(),
        ),
        _ => Error::new("Culvert", "it is not installed; see `ambient install`"),
    }
}

#[cfg(test)]
mod format_v3;
#[cfg(test)]
mod format_v4;
