// SPDX-License-Identifier: Apache-2.0
//! The supported kinds, and one enum for an object of any of them.
//!
//! The `objects!` table is the only list of kinds. Each row has the type, the plural resource name, the [`Scope`], the
//! [`Feature`], the [`Watch`], the [`Status`], the API group and the supported versions. The control plane's watches follow from
//! it, and a test compares the chart's rights with it.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::cilium::{CiliumCIDRGroup, CiliumNetworkPolicy};
use crate::defect::Defect;
use crate::gateway_api::*;
use crate::gateway_policy::GatewayPolicy;
use crate::istio::*;
use crate::kubernetes::*;
use crate::linkerd::{
    EgressNetwork, ExternalWorkload, HTTPLocalRateLimitPolicy, LinkerdAuthorizationPolicy,
    LinkerdHTTPRoute, LinkerdServer, MeshTLSAuthentication, NetworkAuthentication,
    ServerAuthorization, ServiceProfile,
};
use crate::secret::Secret;

/// Identifies an object: at most one with this key exists at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ObjectKey {
    pub kind: Kind,
    /// None for cluster-scoped kinds.
    pub namespace: Option<String>,
    pub name: String,
}

impl ObjectKey {
    /// A key of a namespaced kind.
    pub fn namespaced(kind: Kind, namespace: impl Into<String>, name: impl Into<String>) -> Self {
        Self {
            kind,
            namespace: Some(namespace.into()),
            name: name.into(),
        }
    }

    /// A key of a cluster-scoped kind.
    pub fn cluster_scoped(kind: Kind, name: impl Into<String>) -> Self {
        Self {
            kind,
            namespace: None,
            name: name.into(),
        }
    }
}

/// Prints `Pod default/web` and `Node a`.
impl fmt::Display for ObjectKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{} {namespace}/{}", self.kind, self.name),
            None => write!(f, "{} {}", self.kind, self.name),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// Whether a kind is cluster-scoped or namespaced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scope {
    Cluster,
    Namespace,
}

/// What must be turned on for the control plane to read a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Nothing.
    Mesh,
    /// Ingress gateways.
    Gateways,
    /// Ingress gateways that serve Kubernetes' Ingresses.
    Ingresses,
    Linkerd,
    CidrGroups,
    CiliumPolicies,
}

/// What the control plane reads of a kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Watch {
    Objects,
    Metadata,
    /// The objects that it has deployed for Gateways. The index gets none.
    Managed,
    /// Only the objects that it knows by name.
    ByName,
}

/// Whether a kind has a status, and how the control plane writes to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Status {
    Absent,
    /// Only others write it.
    Foreign,
    /// The deployment controller writes all of it.
    Deployed,
    /// Other controllers may write their own conditions or fields.
    Shared,
    /// The list `parents` has an entry for each controller and parent.
    Parents,
    /// The same with the list `ancestors`.
    Ancestors,
}

/// The operations common to all kinds.
pub trait Resource:
    Clone + PartialEq + Serialize + for<'de> Deserialize<'de> + Send + Sync + 'static
{
    fn metadata_mut(&mut self) -> &mut ObjectMeta;
    /// Wraps the object for transport in an event.
    fn into_object(self) -> Object;
    /// `None` if the object is of another kind.
    fn from_object(object: &Object) -> Option<&Arc<Self>>;
}

impl Object {
    pub fn key(&self) -> ObjectKey {
        ObjectKey {
            kind: self.kind(),
            namespace: self.metadata().namespace.clone(),
            name: self.name().to_owned(),
        }
    }

    pub fn name(&self) -> &str {
        self.metadata().name.as_deref().unwrap_or_default()
    }

    /// Empty for cluster-scoped kinds.
    pub fn namespace(&self) -> &str {
        self.metadata().namespace.as_deref().unwrap_or_default()
    }

    /// Never empty: an object without a UID gets a stable one derived from its kind, namespace and name.
    pub fn uid(&self) -> &str {
        self.metadata().uid.as_deref().unwrap_or_default()
    }

    pub fn labels(&self) -> &BTreeMap<String, String> {
        self.metadata().labels.as_ref().unwrap_or(&EMPTY_MAP)
    }

    pub fn annotations(&self) -> &BTreeMap<String, String> {
        self.metadata().annotations.as_ref().unwrap_or(&EMPTY_MAP)
    }
}

static EMPTY_MAP: BTreeMap<String, String> = BTreeMap::new();

/// Reads or replaces the status of an `Arc` of a typed object, depending on whether its kind has one.
macro_rules! status {
    (Absent, $object:ident) => {
        Ok(serde_json::Value::Null)
    };
    (Absent, $object:ident = $json:ident) => {{}};
    ($status:ident, $object:ident) => {
        serde_json::to_value(&$object.status)
    };
    ($status:ident, $object:ident = $json:ident) => {
        Arc::make_mut($object).status = serde_json::from_value($json)?
    };
}

macro_rules! objects {
    (all { $( $kind:ident, $($row:tt),+; )+ } advisory { $( $advisory:ident, $($advisory_row:tt),+; )+ }
     linkerd { $( $linkerd:ident, $($linkerd_row:tt),+; )+ } cilium { $( $cilium:ident, $($cilium_row:tt),+; )+ }
     by_name { $($by_name:tt)+ }) => {
        objects! {
            $( $kind, $($row),+; )+ $( $advisory, $($advisory_row),+; )+ $( $linkerd, $($linkerd_row),+; )+
            $( $cilium, $($cilium_row),+; )+ $($by_name)+
        }

        impl Kind {
            /// The kinds that configure the mesh or a cluster's workloads.
            pub const ALL: &[Self] = &[ $( Self::$kind, )+ ];
            /// The kinds that are read only to report configuration errors. They are not in [`Self::ALL`], and the
            /// initial sync does not wait for them. The control plane still requires the watch of EnvoyFilters, and that of
            /// NetworkPolicies if it enforces them.
            pub const ADVISORY: &[Self] = &[ $( Self::$advisory, )+ ];
            /// Linkerd's kinds. They are not in [`Self::ALL`], and are watched only if Linkerd support is enabled.
            pub const LINKERD: &[Self] = &[ $( Self::$linkerd, )+ ];
            /// Cilium's kinds. They are not in [`Self::ALL`], and are watched only if CIDR groups are enabled.
            pub const CILIUM: &[Self] = &[ $( Self::$cilium, )+ ];
        }
    };
    ($( $kind:ident, $plural:literal, $scope:ident, $feature:ident, $watch:ident, $status:ident, $group:literal, [$($version:literal),+]; )+) => {
        /// The supported kinds, ordered so that referenced kinds come before the kinds that refer to them.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[non_exhaustive]
        pub enum Kind {
            $( $kind, )+
        }

        impl Kind {
            /// Unique among the kinds, so a name that two groups use has the group appended, as kubectl accepts it.
            pub fn as_str(self) -> &'static str {
                match self {
                    Self::IstioGateway => return "Gateway.networking.istio.io",
                    Self::LinkerdServer => return "Server",
                    Self::LinkerdAuthorizationPolicy => return "AuthorizationPolicy.policy.linkerd.io",
                    Self::LinkerdHTTPRoute => return "HTTPRoute.policy.linkerd.io",
                    _ => {}
                }
                match self { $( Self::$kind => stringify!($kind), )+ }
            }

            /// The resource name in API server URLs.
            pub fn plural(self) -> &'static str {
                match self { $( Self::$kind => $plural, )+ }
            }

            pub fn scope(self) -> Scope {
                match self { $( Self::$kind => Scope::$scope, )+ }
            }

            pub fn feature(self) -> Feature {
                match self { $( Self::$kind => Feature::$feature, )+ }
            }

            pub fn watch(self) -> Watch {
                match self { $( Self::$kind => Watch::$watch, )+ }
            }

            pub fn status(self) -> Status {
                match self { $( Self::$kind => Status::$status, )+ }
            }

            /// The API group, empty for the core one.
            pub fn group(self) -> &'static str {
                match self { $( Self::$kind => $group, )+ }
            }

            /// The supported API versions, the preferred one first.
            pub fn versions(self) -> &'static [&'static str] {
                match self { $( Self::$kind => &[ $($version),+ ], )+ }
            }
        }

        /// An object of any supported kind. Cheap to clone.
        #[derive(Clone, Debug, PartialEq)]
        #[non_exhaustive]
        pub enum Object {
            $( $kind(Arc<$kind>), )+
        }

        impl Object {
            pub fn kind(&self) -> Kind {
                match self { $( Self::$kind(_) => Kind::$kind, )+ }
            }

            pub fn metadata(&self) -> &ObjectMeta {
                match self { $( Self::$kind(object) => &object.metadata, )+ }
            }

            /// Copies the object first if it is shared.
            pub fn metadata_mut(&mut self) -> &mut ObjectMeta {
                match self { $( Self::$kind(object) => &mut Arc::make_mut(object).metadata, )+ }
            }

            /// The status as JSON; `Null` when there is none.
            pub fn status_json(&self) -> Result<serde_json::Value, serde_json::Error> {
                match self { $( Self::$kind(_object) => status!($status, _object), )+ }
            }

            /// Replaces the status; kinds without one accept and drop it.
            pub fn set_status_json(&mut self, json: serde_json::Value) -> Result<(), serde_json::Error> {
                match self { $( Self::$kind(_object) => status!($status, _object = json), )+ }
                Ok(())
            }
        }

        $(
            impl Resource for $kind {
                fn metadata_mut(&mut self) -> &mut ObjectMeta {
                    &mut self.metadata
                }

                fn into_object(self) -> Object {
                    Object::$kind(Arc::new(self))
                }

                fn from_object(object: &Object) -> Option<&Arc<Self>> {
                    match object {
                        Object::$kind(object) => Some(object),
                        _ => None,
                    }
                }
            }
        )+

        /// Runs `$body` with `$T` bound to the type of a [`Kind`].
        macro_rules! with_type {
            ($value:expr, $T:ident => $body:expr) => {
                match $value { $( $crate::object::Kind::$kind => { type $T = $crate::$kind; $body } )+ }
            };
        }

        pub(crate) use with_type;

        /// Runs `$body` with `$object` bound to the `Arc` inside an [`Object`].
        macro_rules! with_object {
            ($value:expr, $object:ident => $body:expr) => {
                match $value { $( $crate::object::Object::$kind($object) => $body, )+ }
            };
        }
    };
}

objects! {
    all {
        Namespace, "namespaces", Cluster, Mesh, Metadata, Foreign, "", ["v1"];
        Node, "nodes", Cluster, Mesh, Metadata, Foreign, "", ["v1"];
        ServiceAccount, "serviceaccounts", Namespace, Mesh, Managed, Absent, "", ["v1"];
        ConfigMap, "configmaps", Namespace, Mesh, ByName, Absent, "", ["v1"];
        Pod, "pods", Namespace, Mesh, Objects, Foreign, "", ["v1"];
        ServiceCIDR, "servicecidrs", Cluster, Mesh, Objects, Foreign, "networking.k8s.io", ["v1"];
        Service, "services", Namespace, Mesh, Objects, Shared, "", ["v1"];
        Deployment, "deployments", Namespace, Mesh, Managed, Foreign, "apps", ["v1"];
        HorizontalPodAutoscaler, "horizontalpodautoscalers", Namespace, Mesh, Managed, Foreign, "autoscaling", ["v2", "v1"];
        PodDisruptionBudget, "poddisruptionbudgets", Namespace, Mesh, Managed, Foreign, "policy", ["v1", "v1beta1"];
        EndpointSlice, "endpointslices", Namespace, Mesh, Objects, Absent, "discovery.k8s.io", ["v1"];
        GatewayClass, "gatewayclasses", Cluster, Mesh, Objects, Deployed, "gateway.networking.k8s.io", ["v1", "v1beta1"];
        Gateway, "gateways", Namespace, Mesh, Objects, Deployed, "gateway.networking.k8s.io", ["v1", "v1beta1"];
        ListenerSet, "listenersets", Namespace, Gateways, Objects, Deployed, "gateway.networking.k8s.io", ["v1"];
        ServiceEntry, "serviceentries", Namespace, Mesh, Objects, Shared, "networking.istio.io", ["v1", "v1beta1", "v1alpha3"];
        WorkloadEntry, "workloadentries", Namespace, Mesh, Objects, Shared, "networking.istio.io", ["v1", "v1beta1", "v1alpha3"];
        ReferenceGrant, "referencegrants", Namespace, Gateways, Objects, Absent, "gateway.networking.k8s.io", ["v1", "v1beta1"];
        HTTPRoute, "httproutes", Namespace, Mesh, Objects, Parents, "gateway.networking.k8s.io", ["v1", "v1beta1"];
        GRPCRoute, "grpcroutes", Namespace, Mesh, Objects, Parents, "gateway.networking.k8s.io", ["v1", "v1alpha2"];
        TLSRoute, "tlsroutes", Namespace, Mesh, Objects, Parents, "gateway.networking.k8s.io", ["v1", "v1alpha3", "v1alpha2"];
        TCPRoute, "tcproutes", Namespace, Mesh, Objects, Parents, "gateway.networking.k8s.io", ["v1", "v1alpha2"];
        UDPRoute, "udproutes", Namespace, Gateways, Objects, Parents, "gateway.networking.k8s.io", ["v1", "v1alpha2"];
        BackendTLSPolicy, "backendtlspolicies", Namespace, Mesh, Objects, Ancestors, "gateway.networking.k8s.io", ["v1", "v1alpha3"];
        PeerAuthentication, "peerauthentications", Namespace, Mesh, Objects, Shared, "security.istio.io", ["v1", "v1beta1"];
        AuthorizationPolicy, "authorizationpolicies", Namespace, Mesh, Objects, Shared, "security.istio.io", ["v1", "v1beta1"];
        DestinationRule, "destinationrules", Namespace, Mesh, Objects, Shared, "networking.istio.io", ["v1", "v1beta1", "v1alpha3"];
        IstioGateway, "gateways", Namespace, Mesh, Objects, Shared, "networking.istio.io", ["v1", "v1beta1", "v1alpha3"];
        VirtualService, "virtualservices", Namespace, Mesh, Objects, Shared, "networking.istio.io", ["v1", "v1beta1", "v1alpha3"];
        RequestAuthentication, "requestauthentications", Namespace, Mesh, Objects, Shared, "security.istio.io", ["v1", "v1beta1"];
        Telemetry, "telemetries", Namespace, Mesh, Objects, Shared, "telemetry.istio.io", ["v1", "v1alpha1"];
        WasmPlugin, "wasmplugins", Namespace, Mesh, Objects, Shared, "extensions.istio.io", ["v1alpha1"];
        TrafficExtension, "trafficextensions", Namespace, Mesh, Objects, Shared, "extensions.istio.io", ["v1alpha1"];
        IngressClass, "ingressclasses", Cluster, Ingresses, Objects, Absent, "networking.k8s.io", ["v1"];
        Ingress, "ingresses", Namespace, Ingresses, Objects, Shared, "networking.k8s.io", ["v1"];
        GatewayPolicy, "gatewaypolicies", Namespace, Gateways, Objects, Shared, "culvert.io", ["v1alpha1"];
    }
    advisory {
        NetworkPolicy, "networkpolicies", Namespace, Mesh, Objects, Absent, "networking.k8s.io", ["v1"];
        EnvoyFilter, "envoyfilters", Namespace, Mesh, Objects, Absent, "networking.istio.io", ["v1alpha3"];
        ProxyConfig, "proxyconfigs", Namespace, Mesh, Metadata, Absent, "networking.istio.io", ["v1beta1"];
        Sidecar, "sidecars", Namespace, Mesh, Metadata, Absent, "networking.istio.io", ["v1", "v1beta1", "v1alpha3"];
        WorkloadGroup, "workloadgroups", Namespace, Mesh, Metadata, Absent, "networking.istio.io", ["v1", "v1beta1", "v1alpha3"];
    }
    linkerd {
        ExternalWorkload, "externalworkloads", Namespace, Linkerd, Objects, Foreign, "workload.linkerd.io", ["v1beta1", "v1alpha1"];
        LinkerdServer, "servers", Namespace, Linkerd, Objects, Absent, "policy.linkerd.io", ["v1beta3", "v1beta2", "v1beta1", "v1alpha1"];
        EgressNetwork, "egressnetworks", Namespace, Linkerd, Objects, Shared, "policy.linkerd.io", ["v1alpha1"];
        LinkerdHTTPRoute, "httproutes", Namespace, Linkerd, Objects, Parents, "policy.linkerd.io", ["v1beta3", "v1beta2", "v1beta1", "v1alpha1"];
        MeshTLSAuthentication, "meshtlsauthentications", Namespace, Linkerd, Objects, Absent, "policy.linkerd.io", ["v1alpha1"];
        NetworkAuthentication, "networkauthentications", Namespace, Linkerd, Objects, Absent, "policy.linkerd.io", ["v1alpha1"];
        LinkerdAuthorizationPolicy, "authorizationpolicies", Namespace, Linkerd, Objects, Absent, "policy.linkerd.io", ["v1alpha1"];
        ServerAuthorization, "serverauthorizations", Namespace, Linkerd, Objects, Absent, "policy.linkerd.io", ["v1beta1", "v1alpha1"];
        HTTPLocalRateLimitPolicy, "httplocalratelimitpolicies", Namespace, Linkerd, Objects, Shared, "policy.linkerd.io", ["v1alpha1"];
        ServiceProfile, "serviceprofiles", Namespace, Linkerd, Objects, Absent, "linkerd.io", ["v1alpha2", "v1alpha1"];
    }
    cilium {
        CiliumCIDRGroup, "ciliumcidrgroups", Cluster, CidrGroups, Objects, Absent, "cilium.io", ["v2", "v2alpha1"];
        CiliumNetworkPolicy, "ciliumnetworkpolicies", Namespace, CiliumPolicies, Objects, Absent, "cilium.io", ["v2"];
    }
    // In no list: only the objects that a gateway or a plugin refers to are read from an API server.
    by_name {
        Secret, "secrets", Namespace, Gateways, ByName, Absent, "", ["v1"];
    }
}

pub(crate) const SECURITY_GROUP: &str = "security.istio.io";

/// Implements access to the defects of the kinds that store them.
macro_rules! defects {
    ($($kind:ident),+) => {
        impl Object {
            /// The fields that were dropped or converted during decoding. Only the kinds with security settings store these;
            /// for other kinds they are in the source's problems.
            pub fn defects(&self) -> &[Defect] {
                match self {
                    $( Self::$kind(object) => &object.defects, )+
                    _ => &[],
                }
            }

            pub(crate) fn defects_mut(&mut self) -> Option<&mut Vec<Defect>> {
                match self {
                    $( Self::$kind(object) => Some(&mut Arc::make_mut(object).defects), )+
                    _ => None,
                }
            }
        }
    };
}

defects!(
    AuthorizationPolicy,
    DestinationRule,
    Gateway,
    GatewayPolicy,
    GRPCRoute,
    HTTPRoute,
    IstioGateway,
    ListenerSet,
    PeerAuthentication,
    RequestAuthentication,
    ServiceEntry,
    TCPRoute,
    Telemetry,
    TLSRoute,
    TrafficExtension,
    UDPRoute,
    VirtualService,
    WasmPlugin,
    WorkloadEntry,
    EgressNetwork,
    ExternalWorkload,
    HTTPLocalRateLimitPolicy,
    LinkerdAuthorizationPolicy,
    LinkerdHTTPRoute,
    LinkerdServer,
    MeshTLSAuthentication,
    NetworkAuthentication,
    ServerAuthorization,
    ServiceProfile,
    CiliumCIDRGroup
);

impl Kind {
    /// The kinds of all lists.
    pub fn listed() -> impl Iterator<Item = Self> {
        [Self::ALL, Self::ADVISORY, Self::LINKERD, Self::CILIUM]
            .into_iter()
            .flatten()
            .copied()
    }

    /// The supported kind with this API group and `kind` field, if any.
    pub fn find(group: &str, name: &str) -> Option<Self> {
        Self::listed().find(|kind| kind.group() == group && kind.name() == name)
    }

    /// The `kind` field of its objects. It is not unique among the groups.
    pub fn name(self) -> &'static str {
        match self {
            Self::IstioGateway => "Gateway",
            Self::LinkerdAuthorizationPolicy => "AuthorizationPolicy",
            Self::LinkerdHTTPRoute => "HTTPRoute",
            _ => self.as_str(),
        }
    }

    /// The listed kind with this name, unless it is advisory.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::listed().find(|kind| !kind.is_advisory() && kind.as_str() == name)
    }

    /// Whether it is one of [`Self::ADVISORY`].
    pub fn is_advisory(self) -> bool {
        Self::ADVISORY.contains(&self)
    }

    /// Whether Istio defines the kind.
    pub fn is_istio(self) -> bool {
        self.group().ends_with(".istio.io")
    }

    /// Whether it is one of [`Self::LINKERD`].
    pub fn is_linkerd(self) -> bool {
        self.feature() == Feature::Linkerd
    }

    /// Whether the kind restricts access, so that a missing object of it admits more callers.
    pub fn is_security(self) -> bool {
        self.group() == SECURITY_GROUP
    }

    /// Whether the kind is a security resource of Istio or Linkerd, a plugin, a GatewayPolicy or a NetworkPolicy.
    pub fn restricts_access(self) -> bool {
        self.is_security()
            || self.is_plugin()
            || matches!(self, Self::GatewayPolicy | Self::NetworkPolicy)
            || self.group() == crate::linkerd::POLICY_GROUP
    }

    /// Whether the kind runs a plugin, which may restrict access.
    pub(crate) fn is_plugin(self) -> bool {
        matches!(self, Self::WasmPlugin | Self::TrafficExtension)
    }

    /// The status list that holds one entry per controller and parent, for kinds that have one. The list is atomic:
    /// each controller writes all of it.
    pub fn controller_status_list(self) -> Option<&'static str> {
        match self.status() {
            Status::Parents => Some("parents"),
            Status::Ancestors => Some("ancestors"),
            Status::Absent | Status::Foreign | Status::Deployed | Status::Shared => None,
        }
    }

    /// Whether it is a route of the Gateway API or Linkerd, or a VirtualService.
    pub fn is_route(self) -> bool {
        self.status() == Status::Parents || self == Self::VirtualService
    }

    /// Whether the control plane writes to a status list of this kind that other controllers may also write to.
    pub fn has_shared_status(self) -> bool {
        matches!(
            self.status(),
            Status::Shared | Status::Parents | Status::Ancestors
        )
    }
}

impl Object {
    /// Serializes the object to deterministic JSON. Some kinds omit `apiVersion` and `kind`.
    pub fn to_json(&self) -> Vec<u8> {
        with_object!(self, object => serde_json::to_vec(object.as_ref()))
            .expect("broken invariant: a Kubernetes object can be written as JSON")
    }

    /// The address of the shared allocation.
    pub(crate) fn address(&self) -> usize {
        with_object!(self, object => Arc::as_ptr(object).addr())
    }
}
