// SPDX-License-Identifier: Apache-2.0
//! The roles that a Gateway can have, and the GatewayClasses that select them. No I/O.

use k8s_openapi::jiff::Timestamp;
use kinds::ObjectKey;
use serde_json::json;

use super::state::WriteTask;
use super::status::{ACCEPTED, contains_all, to_api};
use crate::status::{Verdict, condition};
use crate::wellknown;

/// The features that the mesh conformance tests select by, in the ascending order that GEP-2162 requires.
const WAYPOINT_FEATURES: &[&str] = &[
    "GRPCRoute",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteResponseHeaderModification",
    "Mesh",
    "MeshClusterIPMatching",
    "MeshConsumerRoute",
    "MeshHTTPRouteBackendRequestHeaderModification",
    "MeshHTTPRouteNamedRouteRule",
    "MeshHTTPRouteQueryParamMatching",
    "MeshHTTPRouteRedirectPath",
    "MeshHTTPRouteRedirectPort",
    "MeshHTTPRouteRewritePath",
    "MeshHTTPRouteSchemeRedirect",
];

/// The features of an ingress gateway, in ascending order.
const INGRESS_FEATURES: &[&str] = &[
    "BackendTLSPolicy",
    "BackendTLSPolicySANValidation",
    "GRPCRoute",
    "GRPCRouteNamedRouteRule",
    "GRPCRouteRequestHeaderModifier",
    "Gateway",
    "GatewayAddressEmpty",
    "GatewayBackendClientCertificate",
    "GatewayFrontendClientCertificateValidation",
    "GatewayFrontendClientCertificateValidationInsecureFallback",
    "GatewayHTTPListenerIsolation",
    "GatewayHTTPSListenerDetectMisdirectedRequests",
    "GatewayInfrastructure",
    "GatewayPort8080",
    "GatewayRouteHostnameIntersectionPrecedence",
    "GatewayStaticAddresses",
    "HTTPRoute",
    "HTTPRoute303RedirectStatusCode",
    "HTTPRoute307RedirectStatusCode",
    "HTTPRoute308RedirectStatusCode",
    "HTTPRouteBackendProtocolH2C",
    "HTTPRouteBackendProtocolWebSocket",
    "HTTPRouteBackendRequestHeaderModification",
    "HTTPRouteBackendTimeout",
    "HTTPRouteBackendURLRewrite",
    "HTTPRouteCORS",
    "HTTPRouteDestinationPortMatching",
    "HTTPRouteHostRewrite",
    "HTTPRouteMethodMatching",
    "HTTPRouteNamedRouteRule",
    "HTTPRouteParentRefPort",
    "HTTPRoutePathRedirect",
    "HTTPRoutePathRewrite",
    "HTTPRoutePortRedirect",
    "HTTPRouteQueryParamMatching",
    "HTTPRouteRequestMirror",
    "HTTPRouteRequestMultipleMirrors",
    "HTTPRouteRequestPercentageMirror",
    "HTTPRouteRequestTimeout",
    "HTTPRouteResponseHeaderModification",
    "HTTPRouteRetryCodes",
    "HTTPRouteRetryConnectionError",
    "HTTPRouteSchemeRedirect",
    "ListenerSet",
    "ReferenceGrant",
    "TCPRoute",
    "TLSRoute",
    "TLSRouteModeMixed",
    "TLSRouteModeTerminate",
    "UDPRoute",
];

/// What the proxies of a Gateway do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Waypoint,
    Ingress,
    EastWest,
}

impl Role {
    pub(super) const ALL: [Self; 3] = [Self::Waypoint, Self::Ingress, Self::EastWest];

    /// The name of the built-in GatewayClass.
    pub(super) fn class(self) -> &'static str {
        match self {
            Self::Waypoint => wellknown::WAYPOINT_CLASS,
            Self::Ingress => wellknown::GATEWAY_CLASS,
            Self::EastWest => wellknown::EAST_WEST_CLASS,
        }
    }

    pub(super) fn controller(self) -> &'static str {
        match self {
            Self::Waypoint => wellknown::MESH_CONTROLLER,
            Self::Ingress => wellknown::GATEWAY_CONTROLLER,
            Self::EastWest => "istio.io/eastwest-controller",
        }
    }

    /// The value of [`wellknown::GATEWAY_MANAGED`] on deployed objects.
    pub(super) fn managed_label(self) -> &'static str {
        match self {
            Self::Waypoint => wellknown::MESH_CONTROLLERS[0],
            Self::Ingress => "istio.io-gateway-controller",
            Self::EastWest => wellknown::EAST_WEST_MANAGED,
        }
    }

    /// The task that creates the built-in GatewayClass.
    pub(super) fn create_class(self, object: ObjectKey) -> WriteTask {
        let description = match self {
            Self::Waypoint => "Proxies for the services and workloads that ask for a waypoint",
            Self::Ingress => "Ingress gateways of the mesh",
            Self::EastWest => "Gateways through which other networks reach global services",
        };
        let body = json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "GatewayClass",
            "metadata": {"name": object.name},
            "spec": {"controllerName": self.controller(), "description": description},
        });
        WriteTask::Apply { object, body }
    }

    /// The task that updates the status of a GatewayClass of this role's controller, if it is out of date.
    pub(super) fn class_status(
        self,
        key: &ObjectKey,
        class: &kinds::GatewayClass,
        schema: ClassSchema,
        now: Timestamp,
    ) -> Option<WriteTask> {
        let (proxies, features) = match self {
            Self::Waypoint => ("waypoints", WAYPOINT_FEATURES),
            Self::Ingress => ("ingress gateways", INGRESS_FEATURES),
            Self::EastWest => ("east-west gateways", &[][..]),
        };
        let accepted = if class.spec.parameters_ref.is_some() {
            let message = format!(
                "spec.parametersRef is not supported and has no effect; use a ConfigMap with the label {}",
                wellknown::CLASS_DEFAULTS
            );
            condition(ACCEPTED, Verdict::False, "InvalidParameters", message)
        } else {
            let message = format!("{proxies} of this class are managed by this control plane");
            condition(ACCEPTED, Verdict::True, ACCEPTED, message)
        };
        let status = class.status.as_ref();
        let current = status.map_or(&[][..], |status| &status.conditions);
        let conditions = to_api(&[accepted], current, class.metadata.generation, now);
        let mut is_current = contains_all(current, &conditions);
        let mut desired = json!({"conditions": conditions});
        if schema == ClassSchema::WithFeatures {
            let features: Vec<_> = features.iter().map(|name| json!({"name": name})).collect();
            is_current &= status.is_some_and(|status| status.supported_features == features);
            desired[SUPPORTED_FEATURES] = features.into();
        }

        (!is_current).then(|| WriteTask::ApplyStatus {
            object: key.clone(),
            body: json!({
                "apiVersion": "gateway.networking.k8s.io/v1", "kind": "GatewayClass",
                "metadata": {"name": key.name, "uid": class.metadata.uid},
                "status": desired,
            }),
        })
    }
}

/// The field of a GatewayClass's status that the standard channel has only since v1.4.
pub(super) const SUPPORTED_FEATURES: &str = "supportedFeatures";

/// Whether the cluster's GatewayClass CRD takes [`SUPPORTED_FEATURES`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClassSchema {
    WithFeatures,
    WithoutFeatures,
}

/// The label selector of the objects that the controller manages. It never changes another object.
pub fn managed_selector() -> String {
    let values = Role::ALL.map(Role::managed_label).join(",");
    format!("{} in ({values})", wellknown::GATEWAY_MANAGED)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_meet_the_gateway_apis_limits() {
        for features in [WAYPOINT_FEATURES, INGRESS_FEATURES] {
            assert!(features.is_sorted() && features.len() <= 64);
        }
        for role in Role::ALL {
            let class = ObjectKey::cluster_scoped(kinds::Kind::GatewayClass, role.class());
            let WriteTask::Apply { body, .. } = role.create_class(class) else {
                panic!("no Apply task");
            };
            let description = body["spec"]["description"].as_str().unwrap();
            assert!(description.len() <= 64, "{description}");
        }
    }
}
