// SPDX-License-Identifier: Apache-2.0
//! Compact in-memory storage of objects as JSON, which is much smaller than a typed object with its many empty fields.

use std::borrow::Cow;
use std::sync::Arc;

use xxhash_rust::xxh64::xxh64;

use crate::object::{Kind, Object, Resource as _, with_type};

/// An object in compact form. Cheap to clone.
#[derive(Clone, Debug, PartialEq)]
pub struct PackedObject(Repr);

#[derive(Clone, PartialEq)]
enum Repr {
    Json {
        kind: Kind,
        json: Arc<[u8]>,
    },
    /// Used if the JSON would not round-trip.
    Decoded(Object),
}

/// Prints the decoded object, whose own `Debug` hides a Secret's values.
impl std::fmt::Debug for Repr {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        PackedObject(self.clone()).unpack().fmt(f)
    }
}

/// A 128-bit hash of an object's contents, for change detection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint(u64, u64);

impl PackedObject {
    pub fn new(object: &Object) -> Self {
        let (kind, json) = (object.kind(), object.to_json());
        match deserialize(kind, &json) {
            Ok(decoded) if decoded == *object => Self(Repr::Json {
                kind,
                json: json.into(),
            }),
            _ => Self(Repr::Decoded(object.clone())),
        }
    }

    /// Reads what [`Self::json`] returned.
    pub fn from_json(kind: Kind, json: &[u8]) -> Option<Self> {
        deserialize(kind, json)
            .ok()
            .map(|object| Self::new(&object))
    }

    pub(crate) fn kind(&self) -> Kind {
        match &self.0 {
            Repr::Json { kind, .. } => *kind,
            Repr::Decoded(object) => object.kind(),
        }
    }

    pub fn json(&self) -> Cow<'_, [u8]> {
        match &self.0 {
            Repr::Json { json, .. } => Cow::Borrowed(json),
            Repr::Decoded(object) => Cow::Owned(object.to_json()),
        }
    }

    pub fn unpack(&self) -> Object {
        match &self.0 {
            Repr::Json { kind, json } => deserialize(*kind, json)
                .expect("broken invariant: the round trip was checked when packing"),
            Repr::Decoded(object) => object.clone(),
        }
    }

    pub fn fingerprint(&self) -> Fingerprint {
        let json = self.json();
        Fingerprint(xxh64(&json, 1), xxh64(&json, 2))
    }

    /// Whether both point to the same allocation.
    pub fn ptr_eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Repr::Json { json: a, .. }, Repr::Json { json: b, .. }) => Arc::ptr_eq(a, b),
            (Repr::Decoded(a), Repr::Decoded(b)) => a.address() == b.address(),
            _ => false,
        }
    }
}

fn deserialize(kind: Kind, json: &[u8]) -> Result<Object, serde_json::Error> {
    with_type!(kind, T => serde_json::from_slice::<T>(json).map(T::into_object))
}

#[cfg(test)]
mod tests {
    use std::mem::size_of;

    use super::*;
    use crate::tree::{self, Node};

    fn object(yaml: &str) -> Object {
        let node = &tree::from_yaml(yaml, &mut 0).unwrap().nodes[0];
        let name = node.field("kind").and_then(Node::text).unwrap();
        let kind = Kind::ALL.iter().find(|kind| kind.as_str() == name).unwrap();
        with_type!(kind, T => tree::decode::<T>(node).unwrap().into_object())
    }

    #[track_caller]
    fn check(yaml: &str) {
        let object = &object(yaml);
        let packed = PackedObject::new(object);
        assert!(matches!(packed.0, Repr::Json { .. }), "{packed:?}");
        assert_eq!(packed.unpack(), *object);
    }

    #[test]
    fn objects_round_trip() {
        check(
            "{apiVersion: v1, kind: Pod, metadata: {name: a, creationTimestamp: '2026-01-02T03:04:05Z'},
              spec: {containers: [{name: c, ports: [{containerPort: 80}], resources: {limits: {cpu: 100m}},
                                   readinessProbe: {httpGet: {port: http}}}]},
              status: {podIPs: [{ip: 10.0.0.1}], conditions: [{type: Ready, status: 'True'}]}}",
        );
        check(
            "{apiVersion: v1, kind: Service, metadata: {name: a},
              spec: {clusterIP: None, ports: [{port: 80, targetPort: http}, {port: 81, targetPort: 8080}]}}",
        );
        check(
            "{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: a},
              spec: {action: SOMETHING, rules: [{from: [{source: {principals: [p], later: {x: [1, 2.5, null]}}}]}]}}",
        );
        check(
            "{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: a},
              spec: {hosts: [h], resolution: STATIC, ports: [{number: 1, name: n, protocol: TCP}],
                     endpoints: [{address: 10.0.0.1, ports: {n: 2}}]}}",
        );
    }

    #[test]
    fn an_object_that_does_not_round_trip_is_stored_decoded() {
        let policy =
            "{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: a},
              spec: {provider: {name: x}}}";
        let Object::AuthorizationPolicy(policy) = object(policy) else {
            panic!("a policy expected")
        };
        let mut policy = policy.as_ref().clone();
        policy.spec.provider = Some(serde_json::Value::Null);
        let object = policy.into_object();
        let packed = PackedObject::new(&object);
        assert!(matches!(packed.0, Repr::Decoded(_)));
        assert_eq!(packed.unpack(), object);
        assert!(packed.ptr_eq(&packed.clone()));
    }

    #[test]
    fn fingerprints_depend_only_on_the_content() {
        let fingerprint = |yaml: &str| PackedObject::new(&object(yaml)).fingerprint();
        let pod = "{apiVersion: v1, kind: Pod, metadata: {name: a, labels: {v: '1'}}}";
        assert_eq!(fingerprint(pod), fingerprint(&pod.replace(", ", ",\n ")));
        assert_ne!(fingerprint(pod), fingerprint(&pod.replace("'1'", "'2'")));
    }

    #[test]
    fn a_packed_object_is_small() {
        assert!(size_of::<PackedObject>() <= 24);
    }
}
