// SPDX-License-Identifier: Apache-2.0
//! Classifies an `apiVersion` and `kind` as supported, ignored or unknown.

use crate::object::{Kind, SECURITY_GROUP};
use crate::restriction::resembles;

/// How a source treats a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KindSupport {
    Supported(Kind),
    /// A well-known kind that is skipped silently.
    Ignored,
    /// A supported kind in an unsupported API version.
    UnknownVersion(Kind),
    /// An unknown kind in the group of the security kinds: probably one of them, misspelt.
    UnknownSecurityKind,
    UnknownKind,
}

/// Kinds that are skipped silently in a manifest directory, by API group.
const IGNORED_KINDS: &[(&str, &[&str])] = &[
    (
        "",
        &[
            "Endpoints",
            "Event",
            "LimitRange",
            "PersistentVolume",
            "PersistentVolumeClaim",
            "PodTemplate",
            "ReplicationController",
            "ResourceQuota",
            "Secret",
        ],
    ),
    (
        "admissionregistration.k8s.io",
        &[
            "MutatingWebhookConfiguration",
            "ValidatingWebhookConfiguration",
            "ValidatingAdmissionPolicy",
            "ValidatingAdmissionPolicyBinding",
        ],
    ),
    ("apiextensions.k8s.io", &["CustomResourceDefinition"]),
    (
        "apps",
        &[
            "ControllerRevision",
            "DaemonSet",
            "ReplicaSet",
            "StatefulSet",
        ],
    ),
    ("batch", &["CronJob", "Job"]),
    (
        "certificates.k8s.io",
        &["CertificateSigningRequest", "ClusterTrustBundle"],
    ),
    ("coordination.k8s.io", &["Lease"]),
    ("events.k8s.io", &["Event"]),
    (
        "rbac.authorization.k8s.io",
        &["ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"],
    ),
    ("scheduling.k8s.io", &["PriorityClass"]),
    (
        "storage.k8s.io",
        &["CSIDriver", "CSINode", "StorageClass", "VolumeAttachment"],
    ),
];

/// Classifies an API version and kind, such as `apps/v1` and `Deployment`.
pub(crate) fn classify(api_version: &str, name: &str) -> KindSupport {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let is_near_group = group.is_empty() || group.ends_with(".k8s.io") || group.contains("istio");
    match Kind::find(group, name) {
        // Their metadata is the same in every version.
        Some(kind) if kind.is_advisory() || kind.versions().contains(&version) => {
            KindSupport::Supported(kind)
        }
        Some(kind) => KindSupport::UnknownVersion(kind),
        None if IGNORED_KINDS
            .iter()
            .any(|(known, names)| *known == group && names.contains(&name)) =>
        {
            KindSupport::Ignored
        }
        // It may restrict access, and no other product has a kind of this name in such a group.
        None if name == Kind::GatewayPolicy.name()
            && (group.is_empty()
                || group.contains("culvert")
                || resembles(group, Kind::GatewayPolicy.group())) =>
        {
            KindSupport::UnknownVersion(Kind::GatewayPolicy)
        }
        // Without them, their hosts could get plaintext.
        None if resembles(name, Kind::BackendTLSPolicy.name()) && is_near_group => {
            KindSupport::UnknownVersion(Kind::BackendTLSPolicy)
        }
        None if resembles(name, Kind::DestinationRule.name()) && is_near_group => {
            KindSupport::UnknownVersion(Kind::DestinationRule)
        }
        // Without them, another route or listener could serve their hosts without authorization.
        None if resembles(name, Kind::IstioGateway.name()) && group.contains("istio") => {
            KindSupport::UnknownVersion(Kind::IstioGateway)
        }
        None if resembles(name, Kind::HTTPRoute.name()) && is_near_group => {
            KindSupport::UnknownVersion(Kind::HTTPRoute)
        }
        None if resembles(name, Kind::GRPCRoute.name()) && is_near_group => {
            KindSupport::UnknownVersion(Kind::GRPCRoute)
        }
        None if resembles(name, Kind::HTTPRoute.name()) && group.contains("linkerd") => {
            KindSupport::UnknownVersion(Kind::LinkerdHTTPRoute)
        }
        None if resembles(name, Kind::LinkerdServer.name()) && group.contains("linkerd") => {
            KindSupport::UnknownVersion(Kind::LinkerdServer)
        }
        None if resembles(name, Kind::NetworkPolicy.name())
            && (is_near_group || group == "extensions") =>
        {
            KindSupport::UnknownVersion(Kind::NetworkPolicy)
        }
        None if resembles(name, Kind::ListenerSet.name()) && is_near_group => {
            KindSupport::UnknownVersion(Kind::ListenerSet)
        }
        None if group == Kind::GatewayPolicy.group() => KindSupport::UnknownSecurityKind,
        // A security resource under a mistyped group must not pass for another product's kind.
        None if group.is_empty() || group.contains("istio") || group.starts_with("security.") => {
            let mut security = Kind::ALL
                .iter()
                .filter(|kind| kind.is_security() || kind.is_plugin());
            match security.find(|kind| {
                kind.as_str() == name || kind.is_plugin() && resembles(name, kind.as_str())
            }) {
                Some(kind) => KindSupport::UnknownVersion(*kind),
                None if group == SECURITY_GROUP => KindSupport::UnknownSecurityKind,
                None => KindSupport::UnknownKind,
            }
        }
        None => KindSupport::UnknownKind,
    }
}

/// Whether any group has a kind of this name.
pub(crate) fn is_kind_name(name: &str) -> bool {
    Kind::listed().any(|kind| kind.name() == name)
        || IGNORED_KINDS.iter().any(|(_, names)| names.contains(&name))
}
