// SPDX-License-Identifier: Apache-2.0
//! Discovers all proxies: ztunnels, waypoints and ingress gateways.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};

use admin_api::waypoint;
use clap::Args;

use crate::client::admin::Error;
use crate::client::port::Port;
use crate::client::response::ConfigDump;
use crate::client::ztunnels::{
    ADMIN_PORT, CONFIG_DUMP, GATEWAY_NAME, Ztunnels, runs_ingress_gateway,
};
use crate::kubernetes::{Metadata, Pod};

const METRICS_PORT: u16 = 15020;
/// The label by which Istio's own Gateway kind usually selects its pods.
pub(crate) const ISTIO_GATEWAY: &str = "istio";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProxyKind {
    Ztunnel,
    Waypoint,
    Gateway,
}

impl ProxyKind {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Ztunnel => "ztunnel",
            Self::Waypoint => "waypoint",
            Self::Gateway => "gateway",
        }
    }
}

/// A proxy's pod. For a proxy given by address, `pod` is that address, and `namespace` and `node` are empty.
pub(crate) struct Proxy {
    pub(crate) kind: ProxyKind,
    pub(crate) namespace: String,
    pub(crate) pod: String,
    pub(crate) node: String,
    /// The name of its Gateway; empty for a ztunnel.
    pub(crate) gateway: String,
    /// The namespace and name of its workload, as in the labels of metrics.
    pub(crate) workload: (String, String),
    admin: Port,
    metrics: Port,
}

impl Proxy {
    /// NAMESPACE/POD, or the address.
    pub(crate) fn name(&self) -> String {
        match self.namespace.as_str() {
            "" => self.pod.clone(),
            namespace => format!("{namespace}/{}", self.pod),
        }
    }

    /// NAMESPACE/NAME of its Gateway.
    pub(crate) fn gateway_name(&self) -> String {
        format!("{}/{}", self.workload.0, self.gateway)
    }

    pub(crate) fn admin(&self) -> &Port {
        &self.admin
    }

    pub(crate) fn metrics(&self) -> &Port {
        &self.metrics
    }

    /// The metrics port is as far above the admin port as it is in a pod.
    fn at(kind: ProxyKind, address: &str) -> Result<Self, Error> {
        let metrics = address.rsplit_once(':').and_then(|(host, port)| {
            let port = port.parse::<u16>().ok()?;
            let port = port.checked_add(METRICS_PORT - ADMIN_PORT)?;
            Some(format!("{host}:{port}"))
        });
        let metrics = metrics.ok_or_else(|| Error {
            target: format!("{} {address}", kind.as_str()),
            cause: "expected HOST:PORT, with a port up to 65515".to_owned(),
        })?;
        Ok(Self {
            kind,
            namespace: String::new(),
            pod: address.to_owned(),
            node: String::new(),
            gateway: String::new(),
            workload: Default::default(),
            admin: Port::at(address.to_owned()),
            metrics: Port::at(metrics),
        })
    }

    /// A waypoint or gateway at an address. Its config dump has its names.
    pub(crate) fn gateway_at(address: &str) -> Result<Self, Error> {
        let mut proxy = Self::at(ProxyKind::Waypoint, address)?;
        // The caller's own query reports a proxy that does not respond.
        let dump: ConfigDump<waypoint::State> = proxy.admin.json(CONFIG_DUMP).unwrap_or_default();
        let setting = |name: &str| dump.state.config.get(name).cloned().unwrap_or_default();
        if setting("PROXY_MODE") == "gateway" {
            proxy.kind = ProxyKind::Gateway;
        }

        let namespace = setting("POD_NAMESPACE");
        let pod = setting("POD_NAME");
        let mut workloads = dump.mesh.workloads.into_iter();
        let own =
            workloads.find(|workload| workload.namespace == namespace && workload.name == pod);
        let name = own.map_or_else(|| setting("SERVICE_ACCOUNT"), |own| own.workload_name);
        proxy.workload = (namespace, name);
        proxy.gateway = setting("GATEWAY_NAME");
        Ok(proxy)
    }
}

/// The proxies that were found, and the lists that could not be read.
pub(crate) struct Discovery {
    pub(crate) proxies: Vec<Arc<Proxy>>,
    pub(crate) errors: Vec<Error>,
}

#[derive(Args)]
pub(crate) struct Proxies {
    /// Admin address of a waypoint or ingress gateway to query instead of a cluster's; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    waypoint: Vec<String>,
    #[command(flatten)]
    pub(crate) ztunnels: Ztunnels,
    /// The result of the last discovery, by name.
    #[arg(skip)]
    known: Mutex<BTreeMap<String, Arc<Proxy>>>,
}

impl std::fmt::Debug for Proxies {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxies").finish_non_exhaustive()
    }
}

impl From<Ztunnels> for Proxies {
    fn from(ztunnels: Ztunnels) -> Self {
        Self {
            waypoint: Vec::new(),
            ztunnels,
            known: Mutex::default(),
        }
    }
}

impl Proxies {
    /// Whether the proxies are discovered in a cluster, rather than given by address.
    pub(crate) fn uses_cluster(&self) -> bool {
        self.ztunnels.uses_cluster() && self.waypoint.is_empty()
    }

    /// Lists the running proxies. Those of the previous call keep their port-forwards. A user who may not list the
    /// pods of all namespaces gets the waypoints and gateways of `namespace`, or of the context's.
    ///
    /// # Errors
    /// No proxy is found.
    pub(crate) fn discover(&self, namespace: Option<&str>) -> Result<Discovery, Error> {
        let (mut found, mut errors) = (Vec::new(), Vec::new());
        for address in &self.ztunnels.ztunnel {
            found.push(Proxy::at(ProxyKind::Ztunnel, address)?);
        }
        for address in &self.waypoint {
            found.push(Proxy::gateway_at(address)?);
        }
        if self.uses_cluster() {
            let mut gateways = self.gateway_pods("/api/v1/pods");
            if let Err(error) = &gateways
                && error.is_forbidden()
            {
                let own = || self.ztunnels.cluster.namespace();
                let scope = namespace.map_or_else(own, |name| Ok(name.to_owned()))?;
                let scoped = self.gateway_pods(&format!("/api/v1/namespaces/{scope}/pods"));
                let refused = std::mem::replace(&mut gateways, scoped);
                // Without a namespace, the user expects all of them.
                errors.extend(refused.err().filter(|_| namespace.is_none()));
            }
            for listed in [self.ztunnel_pods(), gateways] {
                match listed {
                    Ok(proxies) => found.extend(proxies),
                    Err(error) => errors.push(error),
                }
            }
        }
        if found.is_empty() && !errors.is_empty() {
            return Err(errors.remove(0));
        }
        let mut known = self.known.lock().unwrap_or_else(PoisonError::into_inner);
        let current = found.into_iter().map(|proxy| {
            let name = proxy.name();
            let same = known
                .get(&name)
                .filter(|known| known.workload == proxy.workload);
            let proxy = same.cloned().unwrap_or_else(|| Arc::new(proxy));
            (name, proxy)
        });
        *known = current.collect();
        let proxies = known.values().cloned().collect();
        Ok(Discovery { proxies, errors })
    }

    fn ztunnel_pods(&self) -> Result<Vec<Proxy>, Error> {
        let node = self.ztunnels.node.as_deref();
        let pods = self.ztunnels.running("ztunnel", node)?.into_iter();
        let proxies = pods
            .filter(|pod| pod.phase != "Pending")
            .map(|pod| self.in_pod(ProxyKind::Ztunnel, pod.namespace, pod.name, pod.node));
        Ok(proxies.collect())
    }

    fn gateway_pods(&self, path: &str) -> Result<Vec<Proxy>, Error> {
        let mut proxies = Vec::new();
        for label in [ISTIO_GATEWAY, GATEWAY_NAME] {
            let path = format!("{path}?labelSelector={label}");
            for pod in self.ztunnels.cluster.items::<Pod>(&path)? {
                let Some(kind) = gateway_kind(&pod) else {
                    continue;
                };
                let metadata = pod.metadata;
                proxies.push(Proxy {
                    gateway: metadata.label(label).unwrap_or_default().to_owned(),
                    workload: (metadata.namespace.clone(), workload_name(&metadata)),
                    ..self.in_pod(kind, metadata.namespace, metadata.name, pod.spec.node_name)
                });
            }
        }
        Ok(proxies)
    }

    fn in_pod(&self, kind: ProxyKind, namespace: String, pod: String, node: String) -> Proxy {
        let port = |port| Port::of_pod(&self.ztunnels.cluster, &namespace, &pod, port);
        Proxy {
            admin: port(ADMIN_PORT),
            metrics: port(METRICS_PORT),
            kind,
            namespace,
            pod,
            node,
            gateway: String::new(),
            workload: Default::default(),
        }
    }
}

/// The pod's Deployment or other owner, or else the pod itself.
pub(crate) fn workload_name(metadata: &Metadata) -> String {
    let suffix = format!(
        "-{}",
        metadata.label("pod-template-hash").unwrap_or_default()
    );
    let owner = metadata.owner_references.first();
    let owner = owner.map(|owner| owner.name.strip_suffix(&suffix).unwrap_or(&owner.name));
    let name = metadata.label("service.istio.io/workload-name").or(owner);
    name.unwrap_or(&metadata.name).to_owned()
}

/// None for a pod that does not run, and for the gateway of another implementation.
fn gateway_kind(pod: &Pod) -> Option<ProxyKind> {
    let arguments: Vec<&String> = pod.spec.containers.iter().flat_map(|c| &c.args).collect();
    let runs =
        |role: &str| (arguments.windows(2)).any(|pair| pair[0] == "proxy" && pair[1] == role);
    if matches!(&*pod.status.phase, "Pending" | "Succeeded" | "Failed") {
        None
    } else if runs_ingress_gateway(pod) || runs("router") {
        Some(ProxyKind::Gateway)
    } else {
        runs("waypoint").then_some(ProxyKind::Waypoint)
    }
}
