// SPDX-License-Identifier: Apache-2.0
//! Decodes and converts one xDS response, before the store is locked.
//!
//! An invalid resource does not block the others. It becomes a [`Rejection`] for the NACK, and its previous version
//! stays in the store.

mod replicas;

use std::sync::Arc;

use prost::Message;
use proto::workload::Address;
use proto::workload::address::Type;

use crate::from_proto::{self, ConvertError};
use crate::policy::Policy;
use crate::service::Service;
use crate::workload::Workload;
use replicas::{ReplicaCache, ReplicaFields};

/// An encoded xDS resource.
#[derive(Debug, Clone, Copy)]
pub struct Update<'a> {
    pub name: &'a Arc<str>,
    /// The protobuf-encoded body.
    pub body: &'a [u8],
}

impl Update<'_> {
    fn reject(self, error: &ConvertError) -> Rejection {
        Rejection {
            name: self.name.to_string(),
            reason: error.to_string(),
        }
    }
}

/// A resource that was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    pub name: String,
    /// The error message, which names the object and the field.
    pub reason: String,
}

/// The workload and service changes of one xDS response.
#[derive(Debug, Default)]
pub struct AddressBatch {
    /// Added or replaced, in this order.
    pub workloads: Vec<Workload>,
    /// Added or replaced, in this order.
    pub services: Vec<Service>,
    /// UIDs or `namespace/hostname` keys, removed after the additions.
    pub removed: Vec<String>,
}

impl AddressBatch {
    /// Decodes `istio.workload.Address` resources.
    pub fn decode<'a>(
        updates: impl IntoIterator<Item = Update<'a>>,
        removed: Vec<String>,
    ) -> (Self, Vec<Rejection>) {
        let mut batch = Self {
            removed,
            ..Self::default()
        };
        let mut rejections = Vec::new();
        let mut replicas = ReplicaCache::default();
        for update in updates {
            if let Err(error) = batch.add(update, &mut replicas) {
                rejections.push(update.reject(&error));
            }
        }
        (batch, rejections)
    }

    fn add<'a>(
        &mut self,
        update: Update<'a>,
        replicas: &mut ReplicaCache<'a>,
    ) -> Result<(), ConvertError> {
        let fields = ReplicaFields::split(update.body);
        if let Some(workload) = fields
            .as_ref()
            .and_then(|fields| replicas.get(fields, update.name))
        {
            self.workloads.push(workload);
            return Ok(());
        }
        match decode::<Address>("Address", update)?.r#type {
            Some(Type::Workload(workload)) => {
                let workload = from_proto::workload(workload, update.name)?;
                if let Some(fields) = fields {
                    replicas.insert(fields, &workload);
                }
                self.workloads.push(workload);
            }
            Some(Type::Service(service)) => self.services.push(from_proto::service(service)?),
            None => {
                let object = format!("Address {}", update.name);
                let reason = "is neither a workload nor a service";
                return Err(ConvertError::new(object, "type", reason));
            }
        }
        Ok(())
    }
}

/// The policy changes of one xDS response.
#[derive(Debug, Default)]
pub struct PolicyBatch {
    /// Added or replaced, with the keys by which workloads reference them.
    pub policies: Vec<(Arc<str>, Policy)>,
    /// Added or replaced, with the names of their resources.
    pub network_policies: Vec<(Arc<str>, network_policy::Policy)>,
    /// Keys, removed after the additions.
    pub removed: Vec<String>,
}

impl PolicyBatch {
    /// Decodes `istio.security.Authorization` resources. A resource's name is the policy's key.
    pub fn decode<'a>(
        updates: impl IntoIterator<Item = Update<'a>>,
        removed: Vec<String>,
    ) -> (Self, Vec<Rejection>) {
        let mut batch = Self {
            removed,
            ..Self::default()
        };
        let mut rejections = Vec::new();
        for update in updates {
            if let Err(error) = batch.add(update) {
                rejections.push(update.reject(&error));
            }
        }
        (batch, rejections)
    }

    fn add(&mut self, update: Update<'_>) -> Result<(), ConvertError> {
        let key = Arc::clone(update.name);
        let message: proto::security::Authorization = decode("Authorization", update)?;
        match message.network_policy {
            Some(policy) => {
                let policy = from_proto::network_policies::policy(&message.namespace, *policy);
                self.network_policies.push((key, policy));
            }
            None => self.policies.push((key, from_proto::policy(message)?)),
        }
        Ok(())
    }
}

fn decode<M: Message + Default>(kind: &str, update: Update<'_>) -> Result<M, ConvertError> {
    M::decode(update.body).map_err(|error| {
        ConvertError::new(format!("{kind} {}", update.name), "body", error.to_string())
    })
}
