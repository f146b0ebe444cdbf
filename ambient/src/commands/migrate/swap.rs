// SPDX-License-Identifier: Apache-2.0
//! The objects of a cluster once Culvert's gateways have replaced Istio's, with the same labels and ports. No I/O.

use cluster::Document;
use serde_json::json;

use crate::json::parse_leniently;
use crate::kubernetes::Pod;

/// Which proxy a pod or a pod template has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Proxy {
    IstioGateway,
    CulvertGateway,
    Sidecar,
}

impl Proxy {
    pub(super) fn of(pod: &Pod) -> Option<Self> {
        let setting = |name: &str| pod.metadata.label(name).or(pod.metadata.annotation(name));
        let proxy = pod
            .all_containers()
            .find(|container| container.name == "istio-proxy");
        let role = proxy
            .and_then(|proxy| proxy.args.get(1))
            .map_or("", String::as_str);
        let mut variables = proxy.into_iter().flat_map(|proxy| &proxy.env);

        if variables.any(|variable| {
            variable.name == "PROXY_MODE" && variable.value.as_deref() == Some("gateway")
        }) {
            Some(Self::CulvertGateway)
        } else if role == "router" || setting("inject.istio.io/templates") == Some("gateway") {
            Some(Self::IstioGateway)
        } else if role == "sidecar"
            || setting("sidecar.istio.io/status").is_some()
            || setting("sidecar.istio.io/inject") == Some("true")
        {
            Some(Self::Sidecar)
        } else {
            None
        }
    }
}

/// Manifests have no pods, so a gateway's workload that has none gets one.
pub(super) fn after_swap(documents: &[Document]) -> Vec<Document> {
    let is_gateway = |pod: &Pod| {
        matches!(
            Proxy::of(pod),
            Some(Proxy::IstioGateway | Proxy::CulvertGateway)
        )
    };
    let mut swapped = Vec::new();
    let mut gateways = Vec::new();
    for document in documents {
        let pod: Option<Pod> = (document.kind() == "Pod").then(|| parse_leniently(&document.value));
        match pod.filter(is_gateway) {
            Some(pod) => {
                swapped.push(with_culverts_proxy(document.clone()));
                gateways.push((document.namespace(), pod.metadata.labels));
            }
            None => swapped.push(document.clone()),
        }
    }

    for simulated in documents.iter().filter_map(model::analysis::pod_of) {
        let pod: Pod = parse_leniently(&simulated.value);
        let is_running = gateways.iter().any(|(namespace, labels)| {
            let mut wanted = pod.metadata.labels.iter();
            *namespace == simulated.namespace()
                && wanted.all(|(key, value)| labels.get(key) == Some(value))
        });
        if is_gateway(&pod) && !is_running {
            swapped.push(with_culverts_proxy(simulated));
        }
    }
    swapped
}

/// Only the named ports of Istio's containers matter to the control plane.
fn with_culverts_proxy(mut pod: Document) -> Document {
    let containers = pod.value["spec"]["containers"]
        .as_array()
        .into_iter()
        .flatten();
    let ports = containers
        .filter_map(|container| container["ports"].as_array())
        .flatten();
    let container = json!({
        "name": "istio-proxy",
        "env": [{"name": "PROXY_MODE", "value": "gateway"}],
        "ports": Vec::from_iter(ports),
    });

    if let Some(spec) = pod
        .value
        .get_mut("spec")
        .and_then(|spec| spec.as_object_mut())
    {
        spec.remove("initContainers");
        spec.insert("containers".to_owned(), json!([container]));
    }
    pod
}
