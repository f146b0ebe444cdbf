// SPDX-License-Identifier: Apache-2.0
//! Tests what Culvert's own pod network needs from the kernel: a VXLAN tunnel, masquerading, and the log of denied packets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, UdpSocket};

use capture::Netns;
use rtnetlink::LinkVxlan;

use super::{
    CONNECT_TIMEOUT, bring_up, create_namespaces, link_namespaces, node_ip, pod_ip, with_rtnetlink,
};
use crate::rules::model::{Action, BaseChain, ChainKind, Family, Hook, Match, Rule, Table};
use crate::rules::nftables;

const TUNNEL: &str = "tunnel";
const NEAR: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1));
const FAR: IpAddr = IpAddr::V4(Ipv4Addr::new(203, 0, 113, 2));
/// An address of the near end that the far end has no route to.
const PRIVATE: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));

/// Sends a masqueraded datagram through a tunnel between two namespaces.
///
/// # Errors
/// The kernel's error, with the module that it lacks.
pub(crate) fn run() -> Result<(), String> {
    let family = Family::V4;
    let (near, far) = create_namespaces().map_err(|error| error.to_string())?;
    link_namespaces(&near, &far, family)?;
    add_tunnel(&near, NEAR, pod_ip(family))?;
    add_tunnel(&far, FAR, node_ip(family))?;
    with_rtnetlink(&near, async |handle| bring_up(&handle, "lo", PRIVATE).await)?;

    let log = Action::Log {
        group: 0,
        prefix: "",
    };
    let rules = vec![
        Rule::new([Match::Rate(1)], log),
        Rule::new([Match::SourceRange(PRIVATE.into())], Action::Masquerade),
    ];
    let source_nat = BaseChain {
        kind: ChainKind::Nat,
        hook: Hook::Postrouting,
        priority: 0,
    };
    let table = Table {
        name: "self-test",
        sets: Vec::new(),
        chains: vec![source_nat.with_rules(rules)],
    };
    near.enter(|| nftables::recreate(&table))
        .map_err(|error| error.to_string())?
        .map_err(|error| error.to_string())?;

    match send(&near, &far) {
        Ok(NEAR) => Ok(()),
        Ok(source) => Err(format!("a datagram arrived from {source}, not from {NEAR}")),
        Err(error) => Err(format!("a datagram did not pass the tunnel: {error}")),
    }
}

fn add_tunnel(netns: &Netns, address: IpAddr, peer: IpAddr) -> Result<(), String> {
    let IpAddr::V4(peer) = peer else {
        unreachable!("the test uses IPv4");
    };
    let link = LinkVxlan::new(TUNNEL, 1).remote(peer).build();
    with_rtnetlink(netns, async move |handle| {
        handle.link().add(link).execute().await
    })
    .map_err(|cause| format!("creating a tunnel, which needs the module vxlan: {cause}"))?;
    with_rtnetlink(netns, async move |handle| {
        bring_up(&handle, TUNNEL, address).await
    })
}

/// Returns the source address with which the datagram has arrived.
fn send(near: &Netns, far: &Netns) -> io::Result<IpAddr> {
    let client = near.enter(|| UdpSocket::bind((PRIVATE, 0)))??;
    let server = far.enter(|| UdpSocket::bind((FAR, 0)))??;
    server.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    client.send_to(b"?", server.local_addr()?)?;
    Ok(server.recv_from(&mut [0])?.1.ip())
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_masqueraded_datagram_passes_the_tunnel() {
        assert_eq!(super::run(), Ok(()));
    }
}
