// SPDX-License-Identifier: Apache-2.0
//! What a policy with targetRefs is for, as far as it says so itself.

use cluster::kinds;

use crate::facts::{NamespacedName, Problem, policy::damage::Damage};

/// One reference of a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// As the author reads it: `Kind.group:namespace/name`.
    pub words: String,
    /// What is meant, or why nothing can be.
    pub key: Result<TargetKey, String>,
}

/// What a policy may be for.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TargetKey {
    /// All that this waypoint serves.
    Gateway(NamespacedName),
    /// All that the waypoints of this class serve.
    Class(String),
    /// A Kubernetes service.
    Service(NamespacedName),
    /// All hosts of a ServiceEntry.
    Entry(NamespacedName),
    /// All that a resource of this namespace could name: its Gateways, Services and ServiceEntries, and in the root
    /// namespace every class. It stands in for references that may be lost.
    Namespace(String),
}

impl Target {
    /// The target of a resource whose own references may be lost.
    pub(in crate::translate) fn namespace(namespace: &str) -> Self {
        Self {
            words: format!("namespace {namespace}"),
            key: Ok(TargetKey::Namespace(namespace.to_owned())),
        }
    }
}

/// Whether a resource with this damage may have been meant for more at waypoints than its targets say.
pub(in crate::translate) fn may_be_lost(
    targets: &[Target],
    selector: Option<&kinds::Selector>,
    damage: &Damage,
) -> bool {
    match (targets, selector) {
        ([], None) => damage.may_hide_scope(),
        ([], Some(_)) => false,
        _ => targets.iter().any(|target| target.key.is_err()),
    }
}

/// The `targetRef` and the `targetRefs` of a resource.
pub(in crate::translate) type References<'r> = (
    Option<&'r kinds::TargetReference>,
    &'r [kinds::TargetReference],
);

/// The most `targetRefs` that the admission policy accepts.
const MAX_TARGETS: usize = 16;

fn with_fields(
    (single, several): References<'_>,
) -> impl Iterator<Item = (String, &kinds::TargetReference)> {
    let single = single.map(|one| ("spec.targetRef".to_owned(), one));
    let several = several.iter().enumerate();
    let several = several.map(|(i, one)| (format!("spec.targetRefs[{i}]"), one));
    single.into_iter().chain(several)
}

/// Adds the invalid references of a security resource to its damage.
pub(in crate::translate) fn add_invalid_targets(
    references: References<'_>,
    namespace: &str,
    damage: &mut Damage,
) {
    for (field, reference) in with_fields(references) {
        // A GatewayClass is a valid reference in any namespace, although it has an effect only in the root namespace.
        if let Err(reason) = target(reference, namespace, namespace).key {
            damage.add_invalid(field, reason);
        }
    }
}

/// What the admission policy refuses in references whose meaning is clear.
pub(in crate::translate) fn target_remarks(
    references: References<'_>,
    namespace: &str,
) -> Vec<Problem> {
    let mut remarks = Vec::new();
    if references.0.is_some() && !references.1.is_empty() {
        remarks.push(Problem::new(
            "spec.targetRef",
            "must not be set with targetRefs; both apply",
        ));
    }
    if references.1.len() > MAX_TARGETS {
        let reason = format!("has more than {MAX_TARGETS} entries; all apply");
        remarks.push(Problem::new("spec.targetRefs", reason));
    }
    for (field, reference) in with_fields(references) {
        if reference.namespace.as_deref() == Some(namespace) {
            let reason = "must not be set; the reference applies";
            remarks.push(Problem::new(format!("{field}.namespace"), reason));
        }
    }
    remarks
}

/// Reads the references of a policy. One that means nothing is told; the others hold.
pub(in crate::translate) fn targets(
    references: References<'_>,
    namespace: &str,
    root_namespace: &str,
    problems: &mut Vec<Problem>,
) -> Vec<Target> {
    let read = |(field, reference): (String, &kinds::TargetReference)| {
        let target = target(reference, namespace, root_namespace);
        if let Err(reason) = &target.key {
            problems.push(Problem::new(field, format!("{reason}; it is ignored")));
        }
        target
    };
    with_fields(references).map(read).collect()
}

fn target(reference: &kinds::TargetReference, namespace: &str, root_namespace: &str) -> Target {
    let kinds::TargetReference {
        group, kind, name, ..
    } = reference;
    let other = reference.namespace.as_deref();
    let other = other.filter(|other| !other.is_empty() && *other != namespace);
    let object = || NamespacedName::new(namespace, name.as_str());
    let key = match (group.as_str(), kind.as_str()) {
        _ if name.is_empty() => Err("names nothing".to_owned()),
        _ if other.is_some() => Err("is in another namespace than the policy".to_owned()),
        ("gateway.networking.k8s.io", "Gateway") => Ok(TargetKey::Gateway(object())),
        ("gateway.networking.k8s.io", "GatewayClass") if namespace == root_namespace => {
            Ok(TargetKey::Class(name.clone()))
        }
        ("gateway.networking.k8s.io", "GatewayClass") => Err(format!(
            "names a GatewayClass, which only policies of {root_namespace} may"
        )),
        ("" | "core", "Service") => Ok(TargetKey::Service(object())),
        ("networking.istio.io", "ServiceEntry") => Ok(TargetKey::Entry(object())),
        _ => Err(format!(
            "is none of Gateway, GatewayClass, Service, ServiceEntry: {kind:?} of group {group:?}"
        )),
    };
    let group = if group.is_empty() { "core" } else { group };
    let place = other.unwrap_or(namespace);
    Target {
        words: format!("{kind}.{group}:{place}/{name}"),
        key,
    }
}
