// SPDX-License-Identifier: Apache-2.0
//! Decodes a tree into an object, applies the API server's defaults and drops unused fields.

use std::any::Any;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use xxhash_rust::xxh64::xxh64;

use super::{consent, defects, repair, restrictions};
use crate::defect::Defect;
use crate::kubernetes::Pod;
use crate::object::{Object, ObjectKey, Resource};
use crate::tree::{DecodeError, Node, decode_with_ignored};

/// Returns the object and its defects. Only the spec can cause an error.
pub(super) fn read_typed<T: Resource>(
    node: &Node<'_>,
    key: &ObjectKey,
) -> Result<(Object, Vec<Defect>), DecodeError> {
    let mut found = Vec::new();
    let (mut object, ignored) = decode_with_ignored::<T>(node)
        .or_else(|_| decode_with_ignored(&repair::repaired::<T>(node, &mut found)))?;
    found.extend(defects::unknown_keys(key.kind, ignored));
    found.extend(defects::empty_values(key.kind, node));
    if let Some(policy) = (&mut object as &mut dyn Any).downcast_mut() {
        defects::mark_empty_clauses(policy, node);
    }
    consent::withdraw_mistaken(&mut object, &found);
    restrictions::restore(object.metadata_mut(), node);
    normalize_metadata(object.metadata_mut(), key);
    drop_unused_fields(&mut object);
    Ok((object.into_object(), found))
}

/// Sets the namespace and UID as an API server would, and drops unused bookkeeping.
fn normalize_metadata(metadata: &mut ObjectMeta, key: &ObjectKey) {
    metadata.namespace.clone_from(&key.namespace);
    if metadata.uid.as_deref().unwrap_or_default().is_empty() {
        metadata.uid = Some(derived_uid(key));
    }
    metadata.managed_fields = None;
    // The resource version is needed only as a precondition for writing a shared status list.
    if !key.kind.has_shared_status() {
        metadata.resource_version = None;
    }
    if let Some(annotations) = &mut metadata.annotations {
        annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    }
}

/// Drops large pod fields that are never used. Volumes stay, because the test kubelet mounts them.
fn drop_unused_fields<T: Resource>(object: &mut T) {
    let Some(spec) = (object as &mut dyn Any)
        .downcast_mut::<Pod>()
        .and_then(|pod| pod.spec.as_mut())
    else {
        return;
    };
    spec.affinity = None;
    spec.tolerations = None;
    spec.topology_spread_constraints = None;
    for container in spec
        .containers
        .iter_mut()
        .chain(spec.init_containers.iter_mut().flatten())
    {
        container.volume_mounts = None;
    }
}

/// A deterministic UID for an object that has none, derived from its key (RFC 9562, version 8).
fn derived_uid(key: &ObjectKey) -> String {
    let name = key.to_string();
    let (high, low) = (xxh64(name.as_bytes(), 1), xxh64(name.as_bytes(), 2));
    let high = (high & !0xf000) | 0x8000;
    let low = (low & !(0b11 << 62)) | (0b10 << 62);
    format!(
        "{:08x}-{:04x}-{:04x}-{:04x}-{:012x}",
        high >> 32,
        (high >> 16) & 0xffff,
        high & 0xffff,
        low >> 48,
        low & 0xffff_ffff_ffff
    )
}
