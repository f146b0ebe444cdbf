// SPDX-License-Identifier: Apache-2.0
//! The primary plugin: gets addresses from the agent or from another IPAM plugin, and connects the pod with a veth pair.
//!
//! ADD allocates, creates the interface and confirms. If a step after the allocation fails, it runs DEL.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use capture::Netns;
use cni_plugin::{
    BAD_CONFIGURATION, BAD_ENVIRONMENT, CniError, IO_FAILURE, UNDECODABLE, required_var,
};
use ipnet::IpNet;
use serde_json::{Value, json};

use super::config::{Addresses, Call, IpConfig, Role};
use super::{CHECK_FAILED, delegate};
use crate::datapath::netlink::{block_on, default_route};
use crate::datapath::veth::{self, PodAddress};
use crate::rest::AttachmentKey;

// Gateways for a delegate that names none. They need no owner: the pod has a permanent neighbour entry for its gateway.
const FALLBACK_GATEWAY_V4: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 1);
const FALLBACK_GATEWAY_V6: Ipv6Addr = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);

pub(super) fn add(call: &Call<'_>, key: &AttachmentKey) -> Result<Value, CniError> {
    let netns = pod_netns(call)?;
    let connected = if call.role == Role::Delegating {
        // The specification requires a DEL of the delegate after its failed ADD too.
        delegated_addresses(call).and_then(|assigned| connect(call, key, &netns, assigned))
    } else {
        let attachment = call.agent().allocate(&call.add_request(key.clone())?)?;
        let ips = attachment.addresses.iter().map(|address| IpConfig {
            address: address.details.ip.into(),
            gateway: Some(address.router),
        });
        let (ips, dns) = (ips.collect(), None);
        connect(call, key, &netns, Addresses { ips, dns })
            .and_then(|result| call.agent().confirm(key).map(|()| result))
    };
    connected.map_err(|error| match del(call, key) {
        Err(undo) if undo != error => CniError {
            details: format!("undoing the ADD failed too: {}", undo.message),
            ..error
        },
        _ => error,
    })
}

pub(super) fn del(call: &Call<'_>, key: &AttachmentKey) -> Result<(), CniError> {
    block_on(veth::remove(key)).map_err(kernel_error)?;
    match call.role {
        Role::Delegating => delegate::run(call, "DEL").map(drop),
        Role::Ipam | Role::Primary => call.agent().release(key),
    }
}

pub(super) fn check(
    call: &Call<'_>,
    key: &AttachmentKey,
    addresses: &[IpAddr],
) -> Result<(), CniError> {
    block_on(veth::check(key, &pod_netns(call)?, addresses))
        .map_err(|cause| CniError::new(CHECK_FAILED, format!("attachment {key}: {cause}")))
}

/// Removes the interfaces of a network's attachments that are not `valid`.
pub(super) fn remove_stale(network: &str, valid: &BTreeSet<AttachmentKey>) -> Result<(), CniError> {
    let is_stale = |key: &AttachmentKey| key.network == network && !valid.contains(key);
    block_on(async {
        for key in veth::attachments().await?.into_iter().filter(is_stale) {
            veth::remove(&key).await?;
        }
        Ok(())
    })
    .map_err(kernel_error)
}

fn pod_netns(call: &Call<'_>) -> Result<Netns, CniError> {
    let path = required_var(call.environment, "CNI_NETNS")?;
    let invalid =
        |cause: String| CniError::new(BAD_ENVIRONMENT, format!("CNI_NETNS {path}: {cause}"));
    let netns = Netns::open(path).map_err(|cause| invalid(cause.to_string()))?;
    // ADD replaces the interface named CNI_IFNAME, which here would be the node's own.
    if netns == Netns::current().map_err(kernel_error)? {
        return Err(invalid("is the node's network namespace".to_owned()));
    }
    Ok(netns)
}

fn delegated_addresses(call: &Call<'_>) -> Result<Addresses, CniError> {
    let error = |code, cause: &str| {
        CniError::new(
            code,
            format!("IPAM plugin {}: {cause}", call.config.ipam_plugin()),
        )
    };
    let assigned: Addresses = serde_json::from_slice(&delegate::run(call, "ADD")?)
        .map_err(|cause| error(UNDECODABLE, &format!("invalid result: {cause}")))?;
    if assigned.ips.is_empty() {
        let cause = "IPAM did provide neither IPv4 nor IPv6 address";
        return Err(error(BAD_CONFIGURATION, cause));
    }
    Ok(assigned)
}

fn pod_address(config: &IpConfig) -> PodAddress {
    let ip = config.address.addr();
    let is_usable = |gateway: &IpAddr| gateway.is_ipv4() == ip.is_ipv4() && *gateway != ip;
    let gateway = config.gateway.filter(is_usable).unwrap_or(match ip {
        IpAddr::V4(_) => FALLBACK_GATEWAY_V4.into(),
        IpAddr::V6(_) => FALLBACK_GATEWAY_V6.into(),
    });
    PodAddress { ip, gateway }
}

/// Creates the interface, and returns the CNI result.
fn connect(
    call: &Call<'_>,
    key: &AttachmentKey,
    netns: &Netns,
    assigned: Addresses,
) -> Result<Value, CniError> {
    let addresses: Vec<_> = assigned.ips.iter().map(pod_address).collect();
    let pair = block_on(veth::create(key, netns, &addresses, call.settings.mtu));
    let pair = pair.map_err(kernel_error)?;
    let sandbox = required_var(call.environment, "CNI_NETNS")?;
    let mut interfaces = [
        json!({"name": veth::host_name(key), "mac": pair.host_mac}),
        json!({"name": key.interface, "mac": pair.pod_mac, "sandbox": sandbox}),
    ];
    if call.config.version == "1.1.0" {
        interfaces
            .iter_mut()
            .for_each(|interface| interface["mtu"] = pair.mtu.into());
    }
    let ips = addresses.iter().map(|address| {
        json!({"address": IpNet::from(address.ip), "gateway": address.gateway, "interface": 1})
    });
    let routes = veth::gateways(&addresses).flat_map(|gateway| {
        [
            json!({"dst": IpNet::from(gateway)}),
            json!({"dst": default_route(gateway), "gw": gateway}),
        ]
    });
    Ok(json!({
        "interfaces": interfaces,
        "ips": ips.collect::<Value>(),
        "routes": routes.collect::<Value>(),
        "dns": call.settings.dns.clone().or(assigned.dns).unwrap_or_default(),
    }))
}

fn kernel_error(cause: io::Error) -> CniError {
    CniError::new(IO_FAILURE, cause.to_string())
}
