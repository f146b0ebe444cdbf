// SPDX-License-Identifier: Apache-2.0
//! Parses the `targetRef` and `targetRefs` of a policy, without looking up the referenced objects.

use crate::input::istio::defects::DefectReport;
use crate::object::{NamespacedName, Problem};

/// One target reference of a policy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Target {
    /// The name for messages: `Kind.group:namespace/name`.
    pub(crate) display_name: String,
    /// The referenced resource, or why the reference is invalid.
    pub key: Result<TargetKey, String>,
}

/// A resource that a policy can target.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum TargetKey {
    /// Everything that this waypoint serves.
    Gateway(NamespacedName),
    /// Everything that the waypoints of this class serve.
    GatewayClass(String),
    /// A Kubernetes service.
    Service(NamespacedName),
    /// All hosts of a ServiceEntry.
    ServiceEntry(NamespacedName),
    /// Everything that a resource in this namespace could target: its Gateways, Services and ServiceEntries, and in the
    /// root namespace every class. Replaces references that may have been lost to a defect.
    Namespace(String),
}

impl Target {
    /// The fallback target of a resource whose references may have been lost.
    pub(crate) fn namespace(namespace: &str) -> Self {
        Self {
            display_name: format!("namespace {namespace}"),
            key: Ok(TargetKey::Namespace(namespace.to_owned())),
        }
    }
}

/// The resources that the valid references name.
pub(crate) fn valid_keys(targets: &[Target]) -> impl Iterator<Item = &TargetKey> {
    targets.iter().filter_map(|target| target.key.as_ref().ok())
}

/// Whether a resource with these defects may have been meant to cover more at waypoints than its parsed targets do.
pub(crate) fn targets_may_be_lost(
    targets: &[Target],
    selector: Option<&kinds::Selector>,
    defects: &DefectReport,
) -> bool {
    match (targets, selector) {
        ([], None) => defects.may_hide_scope(),
        ([], Some(_)) => false,
        _ => targets.iter().any(|target| target.key.is_err()),
    }
}

/// The `targetRef` and the `targetRefs` of a resource.
pub(crate) type TargetRefs<'r> = (
    Option<&'r kinds::TargetReference>,
    &'r [kinds::TargetReference],
);

/// The most `targetRefs` that the admission policy accepts.
const MAX_TARGETS: usize = 16;

fn with_fields(
    (single, list): TargetRefs<'_>,
) -> impl Iterator<Item = (String, &kinds::TargetReference)> {
    let single = single.map(|reference| ("spec.targetRef".to_owned(), reference));
    let list = list.iter().enumerate();
    let list = list.map(|(i, reference)| (format!("spec.targetRefs[{i}]"), reference));
    single.into_iter().chain(list)
}

/// Adds the invalid references of a security resource to its defects.
pub(crate) fn add_invalid_targets(
    references: TargetRefs<'_>,
    namespace: &str,
    defects: &mut DefectReport,
) {
    for (field, reference) in with_fields(references) {
        // A GatewayClass is a valid reference in any namespace, although it has an effect only in the root namespace.
        if let Err(reason) = parse_target(reference, namespace, namespace).key {
            defects.add_invalid(field, reason);
        }
    }
}

/// Warnings for references that the admission policy rejects although their meaning is clear.
pub(crate) fn target_warnings(references: TargetRefs<'_>, namespace: &str) -> Vec<Problem> {
    let mut warnings = Vec::new();
    if references.0.is_some() && !references.1.is_empty() {
        warnings.push(Problem::new(
            "spec.targetRef",
            "must not be set with targetRefs; both apply",
        ));
    }
    if references.1.len() > MAX_TARGETS {
        let reason = format!("has more than {MAX_TARGETS} entries; all apply");
        warnings.push(Problem::new("spec.targetRefs", reason));
    }
    for (field, reference) in with_fields(references) {
        if reference.namespace.as_deref() == Some(namespace) {
            let reason = "must not be set; the reference applies";
            warnings.push(Problem::new(format!("{field}.namespace"), reason));
        }
    }
    warnings
}

/// Parses the references of a policy. An invalid one is reported, and the others still apply.
pub(crate) fn parse_targets(
    references: TargetRefs<'_>,
    namespace: &str,
    root_namespace: &str,
    problems: &mut Vec<Problem>,
) -> Vec<Target> {
    let parse = |(field, reference): (String, &kinds::TargetReference)| {
        let target = parse_target(reference, namespace, root_namespace);
        if let Err(reason) = &target.key {
            problems.push(Problem::new(field, format!("{reason}; it is ignored")));
        }
        target
    };
    with_fields(references).map(parse).collect()
}

fn parse_target(
    reference: &kinds::TargetReference,
    namespace: &str,
    root_namespace: &str,
) -> Target {
    let kinds::TargetReference {
        group, kind, name, ..
    } = reference;
    let other = reference.namespace.as_deref();
    let other = other.filter(|other| !other.is_empty() && *other != namespace);
    let object = || NamespacedName::new(namespace, name.as_str());
    let key = match (group.as_str(), kind.as_str()) {
        _ if name.is_empty() => Err("has no name".to_owned()),
        _ if kinds::check_subdomain(name).is_err() || kind == "Service" && name.contains('.') => {
            Err(format!("{name:?} cannot be the name of a {kind}"))
        }
        _ if other.is_some() => Err("is in another namespace than the policy".to_owned()),
        ("gateway.networking.k8s.io", "Gateway") => Ok(TargetKey::Gateway(object())),
        ("gateway.networking.k8s.io", "GatewayClass") if namespace == root_namespace => {
            Ok(TargetKey::GatewayClass(name.clone()))
        }
        ("gateway.networking.k8s.io", "GatewayClass") => Err(format!(
            "names a GatewayClass, which only policies in {root_namespace} may target"
        )),
        ("" | "core", "Service") => Ok(TargetKey::Service(object())),
        ("networking.istio.io", "ServiceEntry") => Ok(TargetKey::ServiceEntry(object())),
        _ => Err(format!(
            "is not one of Gateway, GatewayClass, Service, ServiceEntry: {kind:?} of group {group:?}"
        )),
    };
    let group = if group.is_empty() { "core" } else { group };
    let target_namespace = other.unwrap_or(namespace);
    Target {
        display_name: format!("{kind}.{group}:{target_namespace}/{name}"),
        key,
    }
}
