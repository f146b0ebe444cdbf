// SPDX-License-Identifier: Apache-2.0
//! Creates the WorkloadEntry of a machine from its WorkloadGroup.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use cluster::{Client, RequestError, check_subdomain};
use http::header::CONTENT_TYPE;
use model::index::Index;
use model::{MachineStatus, NamespacedName, wellknown};
use parking_lot::RwLock;
use proto::machine::Registration;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::{FIELD_MANAGER, collection_path};
use crate::api_reads::get;
use crate::clock::now;

/// The annotation by which a WorkloadGroup lets machines register.
const OPT_IN: &str = "culvert.io/auto-register";
const REDIRECTION: &str = "ambient.istio.io/redirection";
const MAX_MACHINES_PER_GROUP: usize = 2_000;

/// Why a machine is not registered.
#[derive(Debug, thiserror::Error)]
pub(super) enum RegistrationError {
    #[error("{0:?} is not an IP address that pods can reach")]
    Address(String),
    #[error("the WorkloadEntry of this address and group is named {0}")]
    Name(String),
    #[error(
        "there is no WorkloadGroup {0:?} for this service account with the annotation {OPT_IN}: \"true\""
    )]
    NoGroup(String),
    #[error("WorkloadGroup {0}: {1}")]
    InvalidGroup(String, serde_json::Error),
    #[error("WorkloadGroup {0} already has {MAX_MACHINES_PER_GROUP} registered machines")]
    Full(String),
    #[error("creating the WorkloadEntry: {0}")]
    Request(#[from] RequestError),
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Group {
    metadata: Metadata,
    spec: GroupSpec,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupSpec {
    metadata: Metadata,
    /// A WorkloadEntry's spec, which the API server validates.
    template: Map<String, Value>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
    uid: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

pub(super) struct Registrar {
    client: Client,
    index: Arc<RwLock<Index>>,
    /// One registration at a time, which keeps the limit and spares the API server.
    turn: tokio::sync::Mutex<()>,
}

impl Registrar {
    pub(super) fn new(client: Client, index: Arc<RwLock<Index>>) -> Self {
        Self {
            client,
            index,
            turn: tokio::sync::Mutex::default(),
        }
    }

    /// Creates `entry` for a caller that has proved `account`. An existing entry is never changed.
    pub(super) async fn register(
        &self,
        entry: &NamespacedName,
        account: &str,
        request: &Registration,
    ) -> Result<(), RegistrationError> {
        let no_group = || RegistrationError::NoGroup(request.group.clone());
        check_subdomain(&request.group).map_err(|_| no_group())?;
        let is_reachable =
            |ip: &IpAddr| !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast());
        let address = request.address.parse().ok().filter(is_reachable);
        let address = address.ok_or_else(|| RegistrationError::Address(request.address.clone()))?;
        let name = proto::registered_entry_name(&request.group, address);
        if *entry.name != name {
            return Err(RegistrationError::Name(name));
        }

        let _turn = self.turn.lock().await;
        if self.machines_of(&entry.namespace, &request.group) >= MAX_MACHINES_PER_GROUP {
            return Err(RegistrationError::Full(request.group.clone()));
        }
        let path = format!(
            "{}/{}",
            collection_path(&entry.namespace, "workloadgroups"),
            request.group
        );
        let group = get(&self.client, &path).await?.ok_or_else(no_group)?;
        let group: Group = serde_json::from_value(group)
            .map_err(|error| RegistrationError::InvalidGroup(request.group.clone(), error))?;
        if !group.admits(account) {
            return Err(no_group());
        }

        let path = collection_path(&entry.namespace, "workloadentries");
        let create = http::Request::post(format!("{path}?fieldManager={FIELD_MANAGER}"))
            .header(CONTENT_TYPE, "application/json")
            .body(group.into_entry(&name, address).to_string().into_bytes());
        let create = create.map_err(|error| RequestError::Transport(error.to_string()))?;
        self.client.call(create).await?;
        tracing::info!(%entry, "registered a machine");
        Ok(())
    }

    fn machines_of(&self, namespace: &str, group: &str) -> usize {
        let index = self.index.read();
        let machines = index.reporting_machines();
        machines
            .filter(|(entry, status)| *entry.namespace == *namespace && status.group == group)
            .count()
    }
}

impl Group {
    fn admits(&self, account: &str) -> bool {
        let own = self
            .spec
            .template
            .get("serviceAccount")
            .and_then(Value::as_str);
        let own = own.filter(|own| !own.is_empty()).unwrap_or("default");
        own == account
            && self
                .metadata
                .annotations
                .get(OPT_IN)
                .is_some_and(|value| value == "true")
    }

    /// The group owns the entry, so deleting the group removes its machines.
    fn into_entry(self, name: &str, address: IpAddr) -> Value {
        let Metadata {
            name: group, uid, ..
        } = self.metadata;
        let GroupSpec {
            metadata:
                Metadata {
                    labels,
                    mut annotations,
                    ..
                },
            mut template,
        } = self.spec;
        template.insert("address".to_owned(), address.to_string().into());

        let status = MachineStatus {
            replica: String::new(),
            updated: now().as_second(),
            unhealthy: "the machine is starting".to_owned(),
            group: group.clone(),
        };
        annotations.extend([
            (REDIRECTION.to_owned(), "enabled".to_owned()),
            (wellknown::REGISTRATION_GROUP.to_owned(), group.clone()),
            (
                wellknown::MACHINE_STATUS.to_owned(),
                json!(status).to_string(),
            ),
        ]);

        let version = "networking.istio.io/v1";
        let owner = json!({"apiVersion": version, "kind": "WorkloadGroup", "name": group, "uid": uid, "controller": true});
        json!({
            "apiVersion": version,
            "kind": "WorkloadEntry",
            "metadata": {"name": name, "labels": labels, "annotations": annotations, "ownerReferences": [owner]},
            "spec": template,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_admits_only_its_own_account_and_only_if_it_opts_in() {
        let group = |annotations: Value, template: Value| -> Group {
            let object =
                json!({"metadata": {"annotations": annotations}, "spec": {"template": template}});
            serde_json::from_value(object).unwrap()
        };
        let (open, db) = (json!({OPT_IN: "true"}), json!({"serviceAccount": "db"}));

        assert!(group(open.clone(), db.clone()).admits("db"));
        assert!(!group(open.clone(), db.clone()).admits("default"));
        assert!(group(open, json!({})).admits("default"));
        assert!(!group(json!({}), db).admits("db"));
    }
}
