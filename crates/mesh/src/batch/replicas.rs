// SPDX-License-Identifier: Apache-2.0
//! Decodes the replicas of a controller by comparing bytes. Most of a mesh's workloads differ from an earlier one only
//! in name, addresses and location, so their other fields need no decoding, validation or allocation.
//!
//! This module never rejects a resource. Anything unusual is left to the complete decoder.

use std::sync::Arc;

use foldhash::HashMap;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};

use crate::from_proto::parse_ip;
use crate::pod_uid::PodUid;
use crate::workload::{Locality, Workload, WorkloadName};

/// The field number of `Address.workload`.
const WORKLOAD: u32 = 1;
// Field numbers in `Workload`.
const NAME: u32 = 1;
const ADDRESSES: u32 = 3;
const NODE: u32 = 9;
const UID: u32 = 20;
const LOCALITY: u32 = 24;
const POD_UID: u32 = 1001;

/// An encoded workload, split into the fields in which replicas differ and the rest.
#[derive(Debug, Default)]
pub(super) struct ReplicaFields<'a> {
    uid: &'a str,
    pod_uid: &'a str,
    name: &'a str,
    node: &'a str,
    addresses: Vec<&'a [u8]>,
    locality: Option<&'a [u8]>,
    /// All other fields, still encoded.
    rest: Vec<u8>,
}

impl<'a> ReplicaFields<'a> {
    /// Splits an `Address` that has a workload and nothing else.
    pub(super) fn split(mut address: &'a [u8]) -> Option<Self> {
        let key = decode_key(&mut address).ok()?;
        let mut input = length_delimited(key.1, &mut address)?;
        if key.0 != WORKLOAD || !address.is_empty() {
            return None;
        }
        let mut fields = Self {
            rest: Vec::with_capacity(input.len()),
            ..Self::default()
        };
        while !input.is_empty() {
            let start = input;
            let (number, wire_type) = decode_key(&mut input).ok()?;
            let mut bytes = || length_delimited(wire_type, &mut input);
            match number {
                UID => fields.uid = str::from_utf8(bytes()?).ok()?,
                POD_UID => fields.pod_uid = str::from_utf8(bytes()?).ok()?,
                NAME => fields.name = str::from_utf8(bytes()?).ok()?,
                NODE => fields.node = str::from_utf8(bytes()?).ok()?,
                ADDRESSES => fields.addresses.push(bytes()?),
                // Protobuf merges the occurrences of a message field.
                LOCALITY if fields.locality.is_some() => return None,
                LOCALITY => fields.locality = Some(bytes()?),
                _ => {
                    skip_field(wire_type, number, &mut input, DecodeContext::default()).ok()?;
                    let field = &start[..start.len() - input.len()];
                    fields.rest.extend_from_slice(field);
                }
            }
        }
        Some(fields)
    }
}

fn length_delimited<'a>(wire_type: WireType, input: &mut &'a [u8]) -> Option<&'a [u8]> {
    if wire_type != WireType::LengthDelimited {
        return None;
    }
    let length = prost::decode_length_delimiter(&mut *input).ok()?;
    input.split_off(..length)
}

/// The valid workloads and localities of one batch, by their encoding.
#[derive(Debug, Default)]
pub(super) struct ReplicaCache<'a> {
    by_rest: HashMap<Vec<u8>, Workload>,
    localities: HashMap<Option<&'a [u8]>, Arc<Locality>>,
}

impl<'a> ReplicaCache<'a> {
    /// Records what the complete decoder made of `fields`.
    pub(super) fn insert(&mut self, fields: ReplicaFields<'a>, workload: &Workload) {
        let locality = Arc::clone(&workload.locality);
        self.localities.insert(fields.locality, locality);
        self.by_rest.insert(fields.rest, workload.clone());
    }

    /// The workload that the complete decoder would return, if it is a valid replica of a recorded one.
    pub(super) fn get(&self, fields: &ReplicaFields<'a>, resource: &Arc<str>) -> Option<Workload> {
        if fields.uid.is_empty() || *fields.uid != **resource {
            return None;
        }
        let replica = self.by_rest.get(&fields.rest)?;
        let addresses = fields.addresses.iter().map(|bytes| parse_ip(bytes).ok());
        Some(Workload {
            locality: Arc::clone(self.localities.get(&fields.locality)?),
            addresses: addresses.collect::<Option<_>>()?,
            uid: Arc::clone(resource),
            pod_uid: PodUid::non_empty(fields.pod_uid),
            name: WorkloadName::sharing(resource, fields.name),
            node: fields.node.into(),
            template: Arc::clone(&replica.template),
            ..*replica
        })
    }
}
