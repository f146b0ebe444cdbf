// SPDX-License-Identifier: Apache-2.0
//! What Linkerd adds to the model of a Pod, and the checks of the annotations for enrolment and ports.

use std::sync::Arc;

use ipnet::IpNet;
use k8s_openapi::api::core::v1 as core;
use kinds::linkerd::annotations::{self, Annotations, Inject, MAX_ENTRIES};
use kinds::linkerd::{self, PortSet};

use crate::object::Problem;

const CONTROL_PORT: u16 = 4190;
const ADMIN_PORT: u16 = 4191;
/// The default tap and admin ports of a sidecar.
pub(crate) const ADMIN_PORTS: [u16; 2] = [CONTROL_PORT, ADMIN_PORT];
/// The container that installs a sidecar's rules, unless Linkerd's CNI plugin does.
const INIT_CONTAINER: &str = "linkerd-init";

/// A pod's Linkerd annotations and sidecar. Replicas share one value.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub(crate) struct LinkerdPod {
    /// Its own, without those of its namespace.
    pub annotations: Annotations,
    pub sidecar: Option<Sidecar>,
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Sidecar {
    pub inbound_port: u16,
    pub admin_ports: [u16; 2],
    /// The ports that meshed callers dial directly, including its own control and admin ports.
    pub skipped: PortSet,
}

/// Returns `None` for a pod with neither annotations nor a sidecar.
pub(crate) fn parse(pod: &core::Pod) -> Option<Arc<LinkerdPod>> {
    let annotations = Annotations::of(&pod.metadata);
    let sidecar = linkerd::sidecar(pod).map(|proxy| parse_sidecar(pod, proxy, &annotations));
    let value = LinkerdPod {
        annotations,
        sidecar,
    };
    (value != LinkerdPod::default()).then(|| Arc::new(value))
}

/// Reads the ports from the pod's spec, because the rules of a running sidecar do not follow later annotations.
fn parse_sidecar(pod: &core::Pod, proxy: &core::Container, annotations: &Annotations) -> Sidecar {
    let listen_port = |name: &str, default| {
        let variable = proxy
            .env
            .iter()
            .flatten()
            .find(|variable| variable.name == name);
        let port =
            variable.and_then(|variable| variable.value.as_ref()?.rsplit_once(':')?.1.parse().ok());
        port.unwrap_or(default)
    };
    let mut init = pod
        .spec
        .iter()
        .flat_map(|spec| spec.init_containers.iter().flatten());
    let init = init.find(|container| container.name == INIT_CONTAINER);
    let arguments = init.into_iter().flat_map(|init| init.args.iter().flatten());
    let ignored = arguments
        .skip_while(|argument| *argument != "--inbound-ports-to-ignore")
        .nth(1);

    // Linkerd's control plane knows only the annotation. A port that only the chart's values ignore still gets mutual TLS,
    // through the inbound port.
    let annotated = annotations.get(annotations::SKIP_INBOUND_PORTS);
    let ignored = annotated.map(|annotated| ignored.map_or(annotated, String::as_str));
    let (ignored, _) = PortSet::parse(ignored.unwrap_or_default(), &|name| {
        linkerd::named_port(pod, name)
    });

    let own = [
        listen_port("LINKERD2_PROXY_CONTROL_LISTEN_ADDR", CONTROL_PORT),
        listen_port("LINKERD2_PROXY_ADMIN_LISTEN_ADDR", ADMIN_PORT),
    ];
    Sidecar {
        admin_ports: own,
        inbound_port: listen_port("LINKERD2_PROXY_INBOUND_LISTEN_ADDR", linkerd::INBOUND_PORT),
        skipped: ignored
            .ranges()
            .iter()
            .cloned()
            .chain(own.map(|port| port..=port))
            .collect(),
    }
}

/// Reports invalid values. `named` resolves the object's port names.
pub(crate) fn check(own: &Annotations, named: &dyn Fn(&str) -> Option<u16>) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut report = |key: &str, value: &str, reason: &str| {
        let field = format!("metadata.annotations[{key:?}]");
        problems.push(Problem::new(field, format!("{value:?} {reason}")));
    };
    if let Some(value) = own.get(annotations::INJECT)
        && Inject::parse(Some(value)).is_none()
    {
        let reason =
            "is not enabled, ingress or disabled; no pod joins the mesh by this annotation";
        report(annotations::INJECT, value, reason);
    }
    let port_lists = [
        annotations::OPAQUE_PORTS,
        annotations::SKIP_INBOUND_PORTS,
        annotations::SKIP_OUTBOUND_PORTS,
    ];
    for key in port_lists.into_iter().chain([annotations::SKIP_SUBNETS]) {
        let mut excess = own
            .get(key)
            .unwrap_or_default()
            .split(',')
            .skip(MAX_ENTRIES);
        if let Some(entry) = excess.find(|entry| !entry.trim().is_empty()) {
            report(
                key,
                entry,
                &format!("and later entries are left out: the limit is {MAX_ENTRIES}"),
            );
        }
    }
    for key in port_lists {
        for entry in PortSet::parse(own.get(key).unwrap_or_default(), named).1 {
            report(
                key,
                entry,
                "is not a port, a range of ports or a port's name; it is left out",
            );
        }
    }
    for entry in annotations::entries(own.get(annotations::SKIP_SUBNETS).unwrap_or_default()) {
        if entry.parse::<IpNet>().is_err() {
            report(
                annotations::SKIP_SUBNETS,
                entry,
                "is not a CIDR; it is left out",
            );
        }
    }
    problems
}
