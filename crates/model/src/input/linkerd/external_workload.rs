// SPDX-License-Identifier: Apache-2.0
//! Reads an ExternalWorkload as a WorkloadEntry that runs a Linkerd proxy.
//!
//! It is stored among the WorkloadEntries, under a name with a prefix that no object's name can have.

use std::net::IpAddr;

use kinds::Kind;
use kinds::linkerd::annotations::Annotations;
use kinds::linkerd::{INBOUND_PORT, PROXY_NAME};
use linkerd_policy::Settings;

use crate::input::istio::endpoint::{Endpoint, EndpointAddress, is_server_name};
use crate::input::istio::workload_entry::WorkloadEntry;
use crate::input::kubernetes::pod::{Health, Tunnel};
use crate::input::kubernetes::service::port_number;
use crate::object::{NamespacedName, Problem, created, label, namespace_of};

const PREFIX: &str = "ExternalWorkload/";

/// What an ExternalWorkload has beyond a WorkloadEntry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct External {
    pub server_name: String,
    /// The SPIFFE ID that its certificate has instead of the server name, or empty.
    pub uri_identity: String,
    pub inbound_port: u16,
    pub health: Health,
    pub annotations: Annotations,
}

/// The name under which an ExternalWorkload is stored.
pub(crate) fn entry_name(name: &NamespacedName) -> NamespacedName {
    NamespacedName::new(name.namespace.clone(), format!("{PREFIX}{}", name.name))
}

/// The kind and name of the object that is stored as this WorkloadEntry.
pub(crate) fn origin(entry: &str) -> (Kind, &str) {
    match entry.strip_prefix(PREFIX) {
        Some(name) => (Kind::ExternalWorkload, name),
        None => (Kind::WorkloadEntry, entry),
    }
}

/// Whether Linkerd's control plane wrote the slice for a Service that selects ExternalWorkloads.
pub(crate) fn is_own_slice(slice: &kinds::EndpointSlice) -> bool {
    label(&slice.metadata, "endpointslice.kubernetes.io/managed-by")
        == Some("linkerd-external-workloads-controller")
}

/// Returns `None` if the address or the identity is invalid.
pub(crate) fn parse(
    workload: &kinds::ExternalWorkload,
    settings: &Settings,
    problems: &mut Vec<Problem>,
) -> Option<WorkloadEntry> {
    let (meta, spec, tls) = (&workload.metadata, &workload.spec, &workload.spec.mesh_tls);
    let mut leave_out = |field: &str, value: &str, reason: &str| {
        problems.push(Problem::new(
            field,
            format!("{value:?} {reason}; the workload is left out"),
        ));
        None
    };
    let address = spec.workload_ips.first().map_or("", |entry| &entry.ip);
    let ip = address.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
    let Some(ip) = ip.filter(|ip| !ip.is_unspecified() && !ip.is_multicast()) else {
        return leave_out(
            "spec.workloadIPs[0].ip",
            address,
            "is not a unicast IP address",
        );
    };
    if !is_server_name(&tls.server_name) {
        return leave_out(
            "spec.meshTLS.serverName",
            &tls.server_name,
            "is not a DNS name",
        );
    }
    let is_uri = tls.identity.starts_with("spiffe://");
    if !is_uri && tls.identity != tls.server_name {
        let reason = "is neither a SPIFFE ID nor the server name";
        return leave_out("spec.meshTLS.identity", &tls.identity, reason);
    }
    if spec.workload_ips.len() > 1 {
        problems.push(Problem::new(
            "spec.workloadIPs[1]",
            "is ignored: only the first address is used",
        ));
    }
    let mut ports = Vec::new();
    for (position, port) in spec.ports.iter().enumerate() {
        match (port_number(port.port), port.protocol.as_deref()) {
            (Some(number), None | Some("TCP")) => {
                ports.extend(port.name.clone().map(|name| (name, number)))
            }
            (Some(_), _) => {}
            (None, _) => problems.push(Problem::new(
                format!("spec.ports[{position}].port"),
                format!("{} is not a port number; the port is left out", port.port),
            )),
        }
    }
    let suffix = settings.identity(namespace_of(meta), "");
    let account = tls
        .identity
        .strip_suffix(&suffix)
        .filter(|account| kinds::check_subdomain(account).is_ok());
    let endpoint = Endpoint {
        address: EndpointAddress::Ip(ip),
        ports,
        labels: meta.labels.clone().unwrap_or_default(),
        network: None,
        locality: None,
        capacity: None,
        service_account: account.unwrap_or_default().to_owned(),
    };
    let mut conditions = workload.status.iter().flat_map(|status| &status.conditions);
    let is_ready =
        conditions.any(|condition| condition.r#type == "Ready" && condition.status == "True");
    let external = External {
        server_name: tls.server_name.clone(),
        uri_identity: if is_uri {
            tls.identity.clone()
        } else {
            String::new()
        },
        inbound_port: endpoint.port(PROXY_NAME).unwrap_or(INBOUND_PORT),
        health: if is_ready && meta.deletion_timestamp.is_none() {
            Health::Ready
        } else {
            Health::NotReady
        },
        annotations: Annotations::of(meta),
    };
    Some(WorkloadEntry {
        endpoint,
        created: created(meta),
        workload_name: meta.name.clone().unwrap_or_default(),
        tunnel: Tunnel::None,
        bypass: None,
        external: Some(Box::new(external)),
        machine: None,
    })
}
