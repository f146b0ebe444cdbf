// SPDX-License-Identifier: Apache-2.0
//! Translates a network (east-west) gateway for ztunnel: a Workload for the gateway itself, and the reference that the
//! workloads of its network have to it.

use proto::workload::gateway_address::Destination;
use proto::workload::{GatewayAddress, NamespacedHostname, TunnelProtocol, Workload};

use crate::input::gateway_api::network_gateway::{GatewayHost, NetworkGateway};
use crate::mesh::{Mesh, network_address, octets};

/// The uid of the workload for one address of a gateway.
pub(crate) fn uid(gateway: &NetworkGateway, address: &GatewayHost) -> String {
    format!(
        "NetworkGateway/{}/{address}/{}",
        gateway.network, gateway.port
    )
}

/// Builds the Workload for one address of a gateway in `namespace`.
pub(crate) fn workload(
    mesh: &Mesh,
    namespace: &str,
    gateway: &NetworkGateway,
    address: &GatewayHost,
) -> Workload {
    let uid = uid(gateway, address);
    let (addresses, hostname) = match address {
        GatewayHost::Ip(ip) => (vec![octets(*ip)], String::new()),
        GatewayHost::Hostname(host) => (Vec::new(), host.clone()),
    };
    Workload {
        name: uid.clone(),
        uid,
        namespace: namespace.to_owned(),
        addresses,
        hostname,
        network: gateway.network.clone(),
        // The referencing GatewayAddress specifies how to connect.
        tunnel_protocol: TunnelProtocol::None.into(),
        trust_domain: mesh.wire_trust_domain(),
        service_account: gateway.service_account.clone(),
        ..Workload::default()
    }
}

/// How workloads of its network refer to one address of a gateway in `namespace`.
pub(crate) fn reference(
    namespace: &str,
    gateway: &NetworkGateway,
    address: &GatewayHost,
) -> GatewayAddress {
    let destination = match address {
        GatewayHost::Ip(ip) => Destination::Address(network_address(&gateway.network, *ip)),
        GatewayHost::Hostname(host) => Destination::Hostname(NamespacedHostname {
            namespace: namespace.to_owned(),
            hostname: host.clone(),
        }),
    };
    GatewayAddress {
        destination: Some(destination),
        hbone_mtls_port: gateway.port.into(),
    }
}
