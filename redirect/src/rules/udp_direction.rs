// SPDX-License-Identifier: Apache-2.0
//! Records which end is the client in the UDP flows that a pod had before it joined the mesh. Blocking.
//!
//! The pod's connection tracking starts with its rules, and would take the next sender for the client. Policies depend on the
//! direction, and the pod may opt in to UDP capture at any later time. The node's connection tracking knows the direction,
//! unless the pod network bypasses it, as with eBPF host routing. The ports decide then.

use std::io;
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::time::Duration;

use capture::Netns;
use capture::contract::{NAT_TABLE, UDP_TABLE};
use capture::socket_table::udp_connections;
use nftables::conntrack::{Tuple, udp_flows};

use super::conntrack::{adopt_udp, replace_udp};
use super::listeners;
use super::program::{ProgramError, in_netns};

/// The time between the pod's first rules and [`infer`]. The flows of an unconnected socket show only in their datagrams.
pub(crate) const OBSERVATION_TIME: Duration = Duration::from_secs(2);

/// With an entry, a pod's later queries would bypass DNS capture.
const DNS: u16 = 53;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Directions {
    Known,
    /// The pod has UDP sockets, and the node tracks no flow of theirs.
    Unknown,
}

/// Copies the node's entries. Does nothing once the pod has its rules.
pub(crate) fn copy_from_node(pod: &Netns, host: &Netns) -> Result<Directions, ProgramError> {
    let may_have_flows = in_netns(pod, || {
        Ok(listeners::has_other_udp()? && nftables::existing(&[NAT_TABLE, UDP_TABLE])?.is_empty())
    })?;
    if !may_have_flows {
        return Ok(Directions::Known);
    }

    let flows = tracked_by_node(pod, host)?;
    if flows.is_empty() {
        return Ok(Directions::Unknown);
    }
    in_netns(pod, move || Ok(adopt_udp(&flows)?))?;
    Ok(Directions::Known)
}

/// Takes the end with an ephemeral port for the client, in the flows that the pod has tracked so far and those of its connected sockets.
pub(crate) fn infer(pod: &Netns, host: &Netns) -> Result<(), ProgramError> {
    // The sockets were only idle, and these flows are new.
    if !tracked_by_node(pod, host)?.is_empty() {
        return Ok(());
    }

    in_netns(pod, || {
        let ephemeral = ephemeral_ports()?;
        let is_from_client = |flow: &Tuple| {
            let server = flow.destination.port();
            ephemeral.contains(&flow.source.port()) && !ephemeral.contains(&server) && server != DNS
        };

        let mut flows = udp_flows(|flow, _| Some(flow.original.reversed()))?;
        for [source, destination] in udp_connections()? {
            let sent = Tuple {
                source,
                destination,
            };
            flows.extend([sent, sent.reversed()]);
        }
        flows.retain(is_from_client);

        // An entry cannot be turned around, and a server's datagram may bring it back before it is replaced.
        for _ in 0..100 {
            replace_udp(&flows)?;
            flows = udp_flows(|flow, _| Some(flow.original.reversed()).filter(is_from_client))?;
            if flows.is_empty() {
                return Ok(());
            }
        }
        Err(
            io::Error::other("conntrack entries were recreated faster than they were replaced")
                .into(),
        )
    })
}

/// The pod's flows, from client to server and with the addresses that the pod sees.
fn tracked_by_node(pod: &Netns, host: &Netns) -> Result<Vec<Tuple>, ProgramError> {
    let addresses = pod.addresses()?;
    let is_pod = move |end: SocketAddr| !end.ip().is_loopback() && addresses.contains(&end.ip());
    in_netns(host, move || {
        Ok(udp_flows(|flow, _| {
            if is_pod(flow.original.source) {
                return (flow.original.destination.port() != DNS).then_some(flow.original);
            }
            is_pod(flow.reply.source).then_some(flow.reply.reversed())
        })?)
    })
}

fn ephemeral_ports() -> io::Result<RangeInclusive<u16>> {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")?;
    let first = text.split_whitespace().next().unwrap_or_default();
    // Other systems and NAT use the ports above Linux's range too.
    Ok(first.parse().map_err(io::Error::other)?..=u16::MAX)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    #[test]
    fn without_the_nodes_entries_the_end_with_an_ephemeral_port_is_the_client() {
        let flow = |[source, destination]: [u16; 2]| Tuple {
            source: ([127, 0, 0, 1], source).into(),
            destination: ([127, 0, 0, 2], destination).into(),
        };
        let [pod, host] = [(); 2].map(|()| Netns::create().unwrap());
        pod.loopback_up().unwrap();
        let silent = pod
            .enter(|| UdpSocket::bind("127.0.0.1:40003"))
            .unwrap()
            .unwrap();
        silent.connect("127.0.0.2:554").unwrap();
        assert_eq!(copy_from_node(&pod, &host).unwrap(), Directions::Unknown);

        let seen = [[5004, 40_001], [40_002, 5004], [5060, 5061]].map(flow);
        pod.enter(|| adopt_udp(&seen)).unwrap().unwrap();
        infer(&pod, &host).unwrap();

        let ports = || {
            udp_flows(|flow, _| {
                Some([
                    flow.original.source.port(),
                    flow.original.destination.port(),
                ])
            })
        };
        let mut ports = pod.enter(ports).unwrap().unwrap();
        ports.sort_unstable();
        assert_eq!(
            ports,
            [[5060, 5061], [40_001, 5004], [40_002, 5004], [40_003, 554]]
        );
    }
}
