// SPDX-License-Identifier: Apache-2.0
//! Renders the Kubernetes objects of a waypoint or a gateway from its Gateway and the controller's settings. No I/O.

use std::collections::BTreeMap;
use std::path::PathBuf;

use kinds::parse::{check_label, check_subdomain};
use kinds::{Kind, ObjectKey};
use serde_json::{Value, json};
use xxhash_rust::xxh64::xxh64;

use super::class::Role;
use super::mode::requested_ips;
use super::overlay::{Overlays, merge};
use super::privileges::{PatchStages, Privileges};
use crate::input::gateway_api::names;
use crate::input::gateway_api::report::GatewayReport;
use crate::object::{annotation, label, namespace_of};
use crate::wellknown;

/// Annotation of a deployed object: a hash of what was applied. It changes when a field is no longer rendered, which
/// a comparison with the object cannot tell from a field that someone else added.
pub(super) const APPLIED_HASH: &str = "culvert.io/applied-hash";
const DATAPLANE_MODE: &str = "istio.io/dataplane-mode";
const CLASS_NAME: &str = "gateway.networking.k8s.io/gateway-class-name";
/// Prefixes of the labels and annotations that are not copied from the Gateway.
const NOT_COPIED: [&str; 4] = [
    "gateway.networking.k8s.io/",
    "gateway.istio.io/",
    "kubectl.kubernetes.io/",
    "networking.istio.io/service-type",
];
const HBONE_PORT: i32 = 15008;
const STATUS_PORT: i32 = 15021;
const METRICS_PORT: i32 = 15020;
const ROOTS_DIR: &str = "/var/run/secrets/istio";
const CRL_DIR: &str = "/var/run/secrets/istio/crl";
const TOKENS_DIR: &str = "/var/run/secrets/tokens";
const GRACE_PERIOD_SECS: u32 = 30;
/// How long a rollout keeps an old pod after its successor is ready, so that clients learn of the new one first.
const MIN_READY_SECS: u32 = 5;

/// Settings common to all waypoints and ingress gateways.
#[derive(Debug, Clone)]
pub struct WaypointSettings {
    pub pods: PodSettings,
    pub cluster_id: String,
    /// The cluster's DNS domain.
    pub cluster_domain: String,
    /// The SPIFFE trust domain.
    pub trust_domain: String,
    /// The address of the xDS and CA server.
    pub control_plane: String,
    /// The control plane's revision, then its tags. Pods are annotated with the first.
    pub revisions: Vec<String>,
    /// The namespace that has the cluster's network label and the class defaults ConfigMap.
    pub root_namespace: String,
    /// Whether Linkerd support is on.
    pub linkerd: bool,
}

/// Pod settings common to all waypoints and ingress gateways.
#[derive(Debug, Clone)]
pub struct PodSettings {
    /// The container image.
    pub image: String,
    /// `None` uses the Kubernetes default.
    pub pull_policy: Option<String>,
    /// Names of Secrets in each Gateway's namespace.
    pub pull_secrets: Vec<String>,
    /// The user and group ID; None where the platform assigns them, as OpenShift does.
    pub user: Option<u32>,
    /// The proxies' `COMPLIANCE_POLICY`.
    pub compliance_policy: Option<String>,
    /// The other trust domains whose clients the proxies accept.
    pub remote_trust_domains: spiffe::RemoteTrustDomains,
    /// `None` if the control plane signs.
    pub external_signer: Option<ExternalSigner>,
}

/// What issues the mesh's certificates in place of the control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ExternalSigner {
    /// A server of Istio's certificate service, such as istio-csr.
    Ca { address: String },
    /// The node's SPIRE agent. The CSI driver provides the directory of the Workload API's socket.
    Spire { socket: PathBuf, csi_driver: String },
}

impl PodSettings {
    /// Istio's ID for proxies.
    pub const DEFAULT_USER: u32 = 1337;

    fn apply(&self, pod: &mut Value) {
        if let Some(user) = self.user {
            for field in ["runAsUser", "runAsGroup"] {
                pod["securityContext"][field] = json!(user);
                pod["containers"][0]["securityContext"][field] = json!(user);
            }
        }
        if let Some(policy) = &self.pull_policy {
            pod["containers"][0]["imagePullPolicy"] = json!(policy);
        }
        if !self.pull_secrets.is_empty() {
            let secrets = self.pull_secrets.iter();
            pod["imagePullSecrets"] = secrets.map(|name| json!({"name": name})).collect();
        }
        if let Some(ExternalSigner::Spire { socket, csi_driver }) = &self.external_signer {
            append(
                &mut pod["volumes"],
                json!({"name": "spire", "csi": {"driver": csi_driver, "readOnly": true}}),
            );
            let container = &mut pod["containers"][0];
            append(
                &mut container["volumeMounts"],
                json!({"name": "spire", "mountPath": socket.parent(), "readOnly": true}),
            );
            append(
                &mut container["env"],
                json!({"name": "SPIRE_SOCKET", "value": socket}),
            );
        }
    }
}

fn append(list: &mut Value, item: Value) {
    if let Some(list) = list.as_array_mut() {
        list.push(item);
    }
}

/// The names of a Gateway's objects.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ObjectNames {
    namespace: String,
    common: String,
    account: String,
}

impl ObjectNames {
    pub(super) fn new(gateway: &kinds::Gateway) -> Self {
        Self {
            namespace: namespace_of(&gateway.metadata).to_owned(),
            common: names::common_name(gateway),
            account: names::service_account(gateway),
        }
    }

    /// Checks the names that the Gateway's annotations choose. They become parts of request paths.
    pub(super) fn check(gateway: &kinds::Gateway) -> Result<(), String> {
        let checks = [
            (
                wellknown::GATEWAY_NAME_OVERRIDE,
                check_label as fn(&str) -> _,
            ),
            (wellknown::GATEWAY_SERVICE_ACCOUNT, check_subdomain),
        ];
        for (key, check) in checks {
            if let Some(name) = annotation(&gateway.metadata, key).filter(|name| !name.is_empty()) {
                check(name).map_err(|reason| format!("metadata.annotations[{key}]: {reason}"))?;
            }
        }
        Ok(())
    }

    pub(super) fn key(&self, kind: Kind) -> ObjectKey {
        let name = match kind {
            Kind::ServiceAccount => &self.account,
            _ => &self.common,
        };
        ObjectKey::namespaced(kind, self.namespace.as_str(), name.as_str())
    }
}

/// One rendered and patched object of a Gateway.
pub(super) struct PlannedObject {
    pub(super) key: ObjectKey,
    pub(super) body: Value,
    pub(super) privileges: Privileges,
}

/// Renders a Gateway's objects, dependencies first. Only a gateway with listeners for outside clients has a `report`.
///
/// # Errors
/// A message, if the Gateway or its overlay is invalid.
pub(super) fn objects(
    gateway: &kinds::Gateway,
    (role, report): (Role, Option<&GatewayReport>),
    settings: &WaypointSettings,
    network: &str,
    overlays: &Overlays,
) -> Result<Vec<PlannedObject>, String> {
    let names = ObjectNames::new(gateway);
    let common = CommonMetadata::new(gateway, role, network);
    let mut workload = deployment(&common, settings, &names);
    settings
        .pods
        .apply(&mut workload["spec"]["template"]["spec"]);
    if settings.linkerd {
        adapt_to_linkerd(&mut workload["spec"]["template"], role);
    }
    let pod = &mut workload["spec"]["template"]["spec"];
    match role {
        Role::Waypoint => {}
        Role::Ingress => make_ingress(pod, "gateway"),
        Role::EastWest if report.is_some() => make_ingress(pod, "east-west-passthrough"),
        Role::EastWest => make_east_west(pod),
    }
    let account = json!({ "metadata": common.metadata() });
    let mut objects = vec![
        (Kind::ServiceAccount, "v1", account),
        (Kind::Deployment, "apps/v1", workload),
        (
            Kind::Service,
            "v1",
            service(gateway, (role, report), &common)?,
        ),
    ];
    for kind in optional_kinds(overlays) {
        objects.push(match kind {
            Kind::HorizontalPodAutoscaler => (kind, "autoscaling/v2", autoscaler(&common, &names)),
            _ => (kind, "policy/v1", disruption_budget(&common)),
        });
    }
    let owner = json!([{
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
        "name": gateway.metadata.name, "uid": gateway.metadata.uid,
    }]);
    let finish = |(kind, version, mut unpatched): (Kind, &str, Value)| {
        let key = names.key(kind);
        unpatched["apiVersion"] = json!(version);
        unpatched["kind"] = json!(kind.as_str());

        let defaults = overlays.class.patched(kind, &unpatched);
        let mut object = overlays.own.patched(kind, &defaults);
        let stages = PatchStages {
            kind,
            unpatched: &unpatched,
            defaults: &defaults,
            patched: &object,
        };
        let privileges = stages.privileges();

        // An overlay may not change the object's identity or ownership.
        let meta = &mut object["metadata"];
        meta["name"] = json!(key.name);
        meta["namespace"] = json!(key.namespace);
        meta["ownerReferences"] = owner.clone();
        meta["labels"][wellknown::GATEWAY_MANAGED] = json!(role.managed_label());
        let hash = xxh64(object.to_string().as_bytes(), 0);
        object["metadata"]["annotations"][APPLIED_HASH] = json!(format!("{hash:x}"));
        PlannedObject {
            key,
            body: object,
            privileges,
        }
    };
    Ok(objects.into_iter().map(finish).collect())
}

/// Turns a waypoint's pod into an ingress gateway's. It names no listener, so that changing one restarts no pod.
fn make_ingress(pod: &mut Value, proxy_mode: &str) {
    let patch = json!({
        // Lets the proxy bind ports below 1024 without a capability.
        "securityContext": {"sysctls": [{"name": "net.ipv4.ip_unprivileged_port_start", "value": "0"}]},
        "containers": [{
            "name": "istio-proxy", "args": ["proxy", "router"],
            "env": [{"name": "PROXY_MODE", "value": proxy_mode}],
        }],
    });
    merge(pod, &patch);
}

fn make_east_west(pod: &mut Value) {
    let env = json!([{"name": "PROXY_MODE", "value": "east-west"}]);
    merge(
        pod,
        &json!({"containers": [{"name": "istio-proxy", "env": env}]}),
    );
}

/// The kinds that are created only if the overlay has a patch for them.
pub(super) const OPTIONAL_KINDS: [Kind; 2] =
    [Kind::HorizontalPodAutoscaler, Kind::PodDisruptionBudget];

/// The kinds of [`OPTIONAL_KINDS`] that an overlay enables.
pub(super) fn optional_kinds(overlays: &Overlays) -> impl Iterator<Item = Kind> {
    OPTIONAL_KINDS
        .into_iter()
        .filter(|kind| overlays.has_patch(*kind))
}

/// The metadata shared by all objects of a Gateway.
struct CommonMetadata {
    gateway: String,
    /// The value of the label that selects its pods.
    selected: String,
    network: String,
    /// The value of its pods' label [`DATAPLANE_MODE`].
    dataplane_mode: String,
    labels: BTreeMap<String, String>,
    annotations: BTreeMap<String, String>,
}

impl CommonMetadata {
    fn new(gateway: &kinds::Gateway, role: Role, network: &str) -> Self {
        let meta = &gateway.metadata;
        let (labels, annotations) = match &gateway.spec.infrastructure {
            Some(infra) if !(infra.labels.is_empty() && infra.annotations.is_empty()) => {
                (infra.labels.clone(), infra.annotations.clone())
            }
            _ => (
                meta.labels.clone().unwrap_or_default(),
                meta.annotations.clone().unwrap_or_default(),
            ),
        };
        let copied = |mut map: BTreeMap<String, String>| {
            map.retain(|key, _| !NOT_COPIED.iter().any(|prefix| key.starts_with(prefix)));
            map
        };
        let (mut labels, annotations) = (copied(labels), copied(annotations));
        let name = meta.name.clone().unwrap_or_default();
        let own_network = label(meta, wellknown::NETWORK);
        let network = own_network.unwrap_or(network).to_owned();
        let selected = names::label_value(&name);
        for (key, value) in [
            (wellknown::GATEWAY_MANAGED, role.managed_label()),
            (wellknown::GATEWAY_NAME, &selected),
            (
                CLASS_NAME,
                &names::label_value(&gateway.spec.gateway_class_name),
            ),
        ] {
            labels.insert(key.to_owned(), value.to_owned());
        }

        // Only an ingress gateway can be captured by ztunnel: the others end tunnels themselves.
        let mode = labels.get(DATAPLANE_MODE).map(String::as_str);
        let mode = mode
            .or(label(meta, DATAPLANE_MODE))
            .filter(|_| role == Role::Ingress);
        let dataplane_mode = mode.unwrap_or("none").to_owned();

        if !network.is_empty() {
            labels.insert(wellknown::NETWORK.to_owned(), network.clone());
        }
        Self {
            gateway: name,
            selected,
            network,
            dataplane_mode,
            labels,
            annotations,
        }
    }

    fn metadata(&self) -> Value {
        json!({"labels": self.labels, "annotations": self.annotations})
    }
}

fn autoscaler(common: &CommonMetadata, names: &ObjectNames) -> Value {
    json!({
        "metadata": common.metadata(),
        "spec": {"scaleTargetRef": {
            "apiVersion": "apps/v1", "kind": "Deployment", "name": names.common,
        }},
    })
}

fn disruption_budget(common: &CommonMetadata) -> Value {
    json!({
        "metadata": common.metadata(),
        "spec": {"selector": {"matchLabels": { wellknown::GATEWAY_NAME: common.selected }}},
    })
}

fn service(
    gateway: &kinds::Gateway,
    (role, report): (Role, Option<&GatewayReport>),
    common: &CommonMetadata,
) -> Result<Value, String> {
    let requested = annotation(&gateway.metadata, wellknown::SERVICE_TYPE);
    let default = match role {
        Role::Waypoint => "ClusterIP",
        Role::Ingress | Role::EastWest => "LoadBalancer",
    };
    let kind = match requested.unwrap_or(default) {
        kind @ ("ClusterIP" | "NodePort" | "LoadBalancer") => kind,
        other => {
            return Err(format!(
                "annotation {}: {other:?} is not one of ClusterIP, NodePort, LoadBalancer",
                wellknown::SERVICE_TYPE
            ));
        }
    };
    let mut ports = vec![json!({
        "name": "status-port", "port": STATUS_PORT, "targetPort": STATUS_PORT, "protocol": "TCP",
        "appProtocol": "tcp",
    })];
    let mut metadata = common.metadata();
    if role != Role::Ingress {
        let mut listeners = gateway.spec.listeners.iter();
        let listener = listeners.find(|listener| is_hbone(listener));
        ports.push(json!({
            "name": listener.map_or("mesh", |listener| listener.name.as_str()), "port": HBONE_PORT,
            "targetPort": HBONE_PORT, "protocol": "TCP", "appProtocol": "all",
        }));
        metadata["annotations"][wellknown::TRAFFIC_DISTRIBUTION] = json!("PreferClose");
    }
    if let Some(report) = report {
        let listeners = report.ports.iter();
        let listeners = listeners.filter(|(port, _)| i32::from(**port) != STATUS_PORT);
        ports.extend(listeners.map(|(port, used)| {
            json!({
                "name": format!("{}-{port}", used.protocol), "port": port, "targetPort": used.target,
                "protocol": "TCP", "appProtocol": used.protocol,
            })
        }));
        ports.extend(report.udp_ports.iter().map(|port| {
            json!({"name": format!("udp-{port}"), "port": port, "targetPort": port, "protocol": "UDP"})
        }));
    }

    let mut service = json!({
        "metadata": metadata,
        "spec": {
            "type": kind, "ipFamilyPolicy": "PreferDualStack", "ports": ports,
            "selector": { wellknown::GATEWAY_NAME: common.selected },
        },
    });
    // As in Istio, only a Service of type LoadBalancer requests an address.
    if let ("LoadBalancer", [ip]) = (kind, &requested_ips(gateway)[..]) {
        service["spec"]["loadBalancerIP"] = json!(ip);
    }
    Ok(service)
}

/// Whether this is the HBONE listener, the only one that a waypoint serves.
pub(super) fn is_hbone(listener: &kinds::Listener) -> bool {
    listener.protocol == "HBONE" && listener.port == HBONE_PORT
}

fn deployment(common: &CommonMetadata, settings: &WaypointSettings, names: &ObjectNames) -> Value {
    let mut labels = common.labels.clone();
    for (key, value) in [
        (DATAPLANE_MODE, common.dataplane_mode.as_str()),
        ("sidecar.istio.io/inject", "false"),
        (wellknown::CANONICAL_NAME[0], common.selected.as_str()),
        (wellknown::CANONICAL_REVISION[0], "latest"),
    ] {
        labels.insert(key.to_owned(), value.to_owned());
    }
    let mut annotations = common.annotations.clone();
    for (key, value) in [
        ("prometheus.io/scrape", "true"),
        ("prometheus.io/port", "15020"),
        ("prometheus.io/path", "/stats/prometheus"),
        (
            wellknown::REVISION,
            settings.revisions.first().map_or("", String::as_str),
        ),
    ] {
        annotations.insert(key.to_owned(), value.to_owned());
    }
    json!({
        "metadata": common.metadata(),
        "spec": {
            "minReadySeconds": MIN_READY_SECS,
            "selector": {"matchLabels": { wellknown::GATEWAY_NAME: common.selected }},
            "template": {
                "metadata": {"labels": labels, "annotations": annotations},
                "spec": {
                    "nodeSelector": {"kubernetes.io/os": "linux"},
                    "serviceAccountName": names.account,
                    // It uses only the projected token below, for the control plane.
                    "automountServiceAccountToken": false,
                    "terminationGracePeriodSeconds": GRACE_PERIOD_SECS,
                    "securityContext": {
                        "runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"},
                    },
                    "containers": [container(common, settings)],
                    "volumes": [
                        {"name": "roots", "configMap": {"name": "istio-ca-root-cert"}},
                        {"name": "ca-crl", "configMap": {"name": "istio-ca-crl", "optional": true}},
                        {"name": "token", "projected": {"sources": [{"serviceAccountToken": {
                            "audience": "istio-ca", "expirationSeconds": 43200, "path": "istio-token",
                        }}]}},
                    ],
                },
            },
        },
    })
}

/// Keeps Linkerd's sidecar out of the pod, and declares the port on which a waypoint serves sidecars.
fn adapt_to_linkerd(template: &mut Value, role: Role) {
    template["metadata"]["annotations"][kinds::linkerd::annotations::INJECT] = json!("disabled");
    if role == Role::Waypoint
        && let Some(ports) = template["spec"]["containers"][0]["ports"].as_array_mut()
    {
        ports.push(json!({"name": "linkerd", "containerPort": kinds::linkerd::INBOUND_PORT, "protocol": "TCP"}));
    }
}

fn container(common: &CommonMetadata, settings: &WaypointSettings) -> Value {
    let ca_address = match &settings.pods.external_signer {
        Some(ExternalSigner::Ca { address }) => address,
        _ => &settings.control_plane,
    };
    let literal = [
        ("GATEWAY_NAME", common.gateway.as_str()),
        ("CA_ADDRESS", ca_address),
        ("XDS_ADDRESS", &settings.control_plane),
        ("CA_ROOT_CA", &format!("{ROOTS_DIR}/root-cert.pem")),
        ("XDS_ROOT_CA", &format!("{ROOTS_DIR}/root-cert.pem")),
        ("CRL_PATH", &format!("{CRL_DIR}/ca-crl.pem")),
        ("AUTH_TOKEN", &format!("{TOKENS_DIR}/istio-token")),
        ("TRUST_DOMAIN", &settings.trust_domain),
        ("ROOT_NAMESPACE", &settings.root_namespace),
        ("NETWORK", &common.network),
        ("ISTIO_META_CLUSTER_ID", &settings.cluster_id),
        (
            "TERMINATION_GRACE_PERIOD_SECONDS",
            &GRACE_PERIOD_SECS.to_string(),
        ),
        ("RUST_LOG", "info"),
        ("RUST_BACKTRACE", "1"),
        ("LOG_FORMAT", "json"),
    ]
    .map(|(name, value)| json!({"name": name, "value": value}));
    let downward_api = [
        ("POD_NAME", "metadata.name"),
        ("POD_NAMESPACE", "metadata.namespace"),
        ("NODE_NAME", "spec.nodeName"),
        ("INSTANCE_IP", "status.podIP"),
        ("SERVICE_ACCOUNT", "spec.serviceAccountName"),
    ]
    .map(|(name, path)| json!({"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}));
    let mut env: Vec<Value> = literal.into_iter().chain(downward_api).collect();
    if let Some(policy) = &settings.pods.compliance_policy {
        env.push(json!({"name": "COMPLIANCE_POLICY", "value": policy}));
    }
    let domains = &settings.pods.remote_trust_domains;
    if !domains.is_empty() {
        env.push(json!({"name": "REMOTE_TRUST_DOMAINS", "value": domains.to_string()}));
    }
    let ready = json!({"path": "/healthz/ready", "port": STATUS_PORT});
    json!({
        "name": "istio-proxy", "image": settings.pods.image, "args": ["proxy", "waypoint"], "env": env,
        "ports": [
            {"name": "metrics", "containerPort": METRICS_PORT, "protocol": "TCP"},
            {"name": "status-port", "containerPort": STATUS_PORT, "protocol": "TCP"},
        ],
        "startupProbe": {"httpGet": ready, "periodSeconds": 1, "timeoutSeconds": 1, "failureThreshold": 30},
        "readinessProbe": {"httpGet": ready, "periodSeconds": 15, "timeoutSeconds": 1, "failureThreshold": 4},
        "resources": {
            "requests": {"cpu": "100m", "memory": "128Mi"}, "limits": {"cpu": "2", "memory": "1Gi"},
        },
        "securityContext": {
            "runAsNonRoot": true, "privileged": false,
            "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "capabilities": {"drop": ["ALL"]},
        },
        "volumeMounts": [
            {"name": "roots", "mountPath": ROOTS_DIR, "readOnly": true},
            {"name": "ca-crl", "mountPath": CRL_DIR, "readOnly": true},
            {"name": "token", "mountPath": TOKENS_DIR, "readOnly": true},
        ],
    })
}
