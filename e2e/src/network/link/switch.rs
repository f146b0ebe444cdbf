// SPDX-License-Identifier: Apache-2.0
//! The link's devices, the routes to them, and the loop that forwards packets between them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use capture::Netns;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use rtnetlink::{Handle, LinkUnspec, RouteMessageBuilder};

use super::DEVICE;
use super::config::LinkConfig;
use super::device::Device;
use super::shaper::Shaper;
use crate::network::routes::remote_networks;
use crate::network::{link_index, set_link, with_netlink};
use crate::state::StateDir;
use crate::topology::{Cluster, IpPair, Layout, Location, Node, POD_PREFIX};

/// Transmit queue length of each device, in packets.
const TX_QUEUE_LEN: u32 = 10_000;
/// Packets read from one device before moving on to the next.
const BATCH_SIZE: usize = 64;
/// Maximum wait between checks for a new configuration or the end of stdin.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// One end of the link.
struct LinkEnd {
    location: Location,
    netns: Netns,
    device: Device,
}

/// A star of three ends, with a separate shaper for each direction between two of them.
pub(super) struct Switch {
    ends: Vec<LinkEnd>,
    shapers: Vec<Shaper>,
    started: Instant,
    frame: Vec<u8>,
}

/// The namespaces that the link connects. The DNS server stays on the normal network.
fn locations() -> [Location; 3] {
    [
        Location::Node(Node::A),
        Location::Node(Node::B),
        Location::ControlPlane(Cluster::First),
    ]
}

impl Switch {
    pub(super) fn open(state: &StateDir, config: &LinkConfig) -> Result<Self> {
        let mut ends = Vec::new();
        for location in locations() {
            let path = state.netns(&location);
            let netns = Netns::open(&path)
                .with_context(|| format!("no network namespace at {}", path.display()))?;
            let device = Device::create(&netns).with_context(|| {
                format!("cannot create a device in {location:?}; is another `e2e link` running?")
            })?;
            ends.push(LinkEnd {
                location,
                netns,
                device,
            });
        }
        let count = ends.len() as u64;
        let switch = Self {
            ends,
            shapers: (0..count * count)
                .map(|direction| Shaper::new(config, direction))
                .collect(),
            started: Instant::now(),
            frame: vec![0; 65 << 10],
        };
        for end in &switch.ends {
            end.configure(config.mtu)?;
        }
        let layout = state.read_record()?.layout;
        for end in &switch.ends {
            end.add_routes(layout)?;
        }
        Ok(switch)
    }

    pub(super) fn reconfigure(&mut self, config: &LinkConfig) -> Result<()> {
        for end in &self.ends {
            end.configure(config.mtu)?;
        }
        for (direction, shaper) in (0..).zip(&mut self.shapers) {
            shaper.reconfigure(config, direction);
        }
        Ok(())
    }

    /// Waits up to [`POLL_INTERVAL`] for a packet or a delivery time, then forwards the packets that are ready.
    pub(super) fn step(&mut self) -> Result<()> {
        let next = self.shapers.iter().filter_map(Shaper::next_delivery).min();
        let wait = next.map_or(POLL_INTERVAL, |next| {
            next.saturating_sub(self.started.elapsed())
                .min(POLL_INTERVAL)
        });
        // Rounded down, so the last fraction of a millisecond is busy-polled.
        let wait = PollTimeout::try_from(wait.as_millis()).unwrap_or(PollTimeout::ZERO);
        let mut watched: Vec<PollFd<'_>> = self
            .ends
            .iter()
            .map(|end| PollFd::new(end.device.as_fd(), PollFlags::POLLIN))
            .collect();
        match poll(&mut watched, wait) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error).context("cannot wait for packets"),
        }
        let readable: Vec<bool> = watched.iter().map(|fd| fd.any().unwrap_or(false)).collect();
        for (from, _) in readable.iter().enumerate().filter(|(_, any)| **any) {
            self.receive_from(from)?;
        }
        self.deliver()
    }

    fn receive_from(&mut self, from: usize) -> Result<()> {
        for _ in 0..BATCH_SIZE {
            let packet = match self.ends[from].device.receive(&mut self.frame) {
                Ok(packet) => packet,
                Err(Errno::EAGAIN | Errno::EINTR) => return Ok(()),
                Err(error) => return Err(error).context("cannot read from a device"),
            };
            let Some(to) = destination(packet).and_then(locate) else {
                continue;
            };
            let Some(to) = self.ends.iter().position(|end| end.location == to) else {
                continue;
            };
            let direction = from * self.ends.len() + to;
            self.shapers[direction].enqueue(self.started.elapsed(), packet.to_vec());
        }
        Ok(())
    }

    fn deliver(&mut self) -> Result<()> {
        let now = self.started.elapsed();
        let count = self.ends.len();
        for (direction, shaper) in self.shapers.iter_mut().enumerate() {
            let end = &self.ends[direction % count];
            while let Some(packet) = shaper.dequeue(now) {
                match end.device.send(&packet) {
                    // Drop the packet if it exceeds a newly lowered MTU or the buffer is full.
                    Ok(_)
                    | Err(Errno::EAGAIN | Errno::ENOBUFS | Errno::EINVAL | Errno::EMSGSIZE) => {}
                    Err(error) => return Err(error).context("cannot write to a device"),
                }
            }
        }
        Ok(())
    }
}

/// Returns the destination address of an IP packet.
fn destination(packet: &[u8]) -> Option<IpAddr> {
    match packet.first()? >> 4 {
        4 => {
            let octets: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
            Some(Ipv4Addr::from(octets).into())
        }
        6 => {
            let octets: [u8; 16] = packet.get(24..40)?.try_into().ok()?;
            Some(Ipv6Addr::from(octets).into())
        }
        _ => None,
    }
}

/// Returns the link end through which an address is reached.
fn locate(address: IpAddr) -> Option<Location> {
    if Cluster::First.control_plane().both().contains(&address) {
        return Some(Location::ControlPlane(Cluster::First));
    }
    // With two clusters, each one's load balancer addresses are on its node.
    let in_pool = |cluster: &Cluster| {
        let pool = cluster.load_balancer(0);
        match address {
            IpAddr::V4(address) => address.octets()[..3] == pool.v4.octets()[..3],
            IpAddr::V6(address) => address.segments()[..4] == pool.v6.segments()[..4],
        }
    };
    let cluster = Cluster::ALL.into_iter().find(in_pool);
    let node = Node::from_address(address).or(cluster.map(Cluster::node));
    node.map(Location::Node)
}

impl LinkEnd {
    fn configure(&self, mtu: u32) -> Result<()> {
        with_netlink(&self.netns, async move |link| {
            let device = link_index(&link, DEVICE).await?;
            let settings = LinkUnspec::new_with_ifindex(device)
                .mtu(mtu)
                .txqueuelen(TX_QUEUE_LEN)
                .up();
            set_link(&link, settings).await
        })
    }

    /// Adds routes to the other ends that are more specific than those of the lab's normal link.
    fn add_routes(&self, layout: Layout) -> Result<()> {
        let source = match self.location {
            Location::Node(node) => node.uplink(),
            Location::ControlPlane(cluster) => cluster.control_plane(),
            Location::Resolver | Location::External | Location::Pod(_) => {
                unreachable!("broken invariant: a link ends at nodes and the control plane")
            }
        };
        let location = self.location.clone();
        with_netlink(&self.netns, async move |link| {
            let device = link_index(&link, DEVICE).await?;
            for other in locations().into_iter().filter(|other| *other != location) {
                let host = match other {
                    Location::Node(node) => node.uplink(),
                    Location::ControlPlane(cluster) => cluster.control_plane(),
                    Location::Resolver | Location::External | Location::Pod(_) => {
                        unreachable!("broken invariant: a link ends at nodes and the control plane")
                    }
                };
                add_route(&link, device, source, host, PrefixLen::HOST).await?;
                let networks = match (&location, other) {
                    (Location::Node(own), Location::Node(_)) => remote_networks(*own, layout),
                    (_, Location::Node(node)) if layout == Layout::OneCluster => {
                        vec![node.pod_network()]
                    }
                    _ => Vec::new(),
                };
                for half in networks.into_iter().flat_map(halves) {
                    add_route(&link, device, source, half, PrefixLen::HALF).await?;
                }
            }
            Ok(())
        })
    }
}

#[derive(Debug, Clone, Copy)]
struct PrefixLen {
    v4: u8,
    v6: u8,
}

impl PrefixLen {
    const HOST: Self = Self { v4: 32, v6: 128 };
    const HALF: Self = Self {
        v4: POD_PREFIX.v4 + 1,
        v6: POD_PREFIX.v6 + 1,
    };
}

/// The two halves of a network of the lab.
fn halves(network: IpPair) -> [IpPair; 2] {
    let upper = IpPair {
        v4: Ipv4Addr::from_bits(network.v4.to_bits() | 1 << (31 - POD_PREFIX.v4)),
        v6: Ipv6Addr::from_bits(network.v6.to_bits() | 1 << (127 - POD_PREFIX.v6)),
    };
    [network, upper]
}

async fn add_route(
    link: &Handle,
    device: u32,
    source: IpPair,
    to: IpPair,
    prefix_len: PrefixLen,
) -> Result<()> {
    let v4 = RouteMessageBuilder::<Ipv4Addr>::new_static()
        .destination_prefix(to.v4, prefix_len.v4)
        .pref_source(source.v4)
        .output_interface(device);
    let v6 = RouteMessageBuilder::<Ipv6Addr>::new_static()
        .destination_prefix(to.v6, prefix_len.v6)
        .pref_source(source.v6)
        .output_interface(device);
    for message in [v4.build(), v6.build()] {
        link.route()
            .add(message)
            .execute()
            .await
            .with_context(|| format!("cannot route {} through the link", to.v4))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_map_to_link_ends() {
        for (address, location) in [
            ("10.77.1.12", Some(Location::Node(Node::A))),
            ("10.77.0.2", Some(Location::Node(Node::B))),
            ("fd77:2::12", Some(Location::Node(Node::B))),
            ("10.77.0.10", Some(Location::ControlPlane(Cluster::First))),
            ("fd77::10", Some(Location::ControlPlane(Cluster::First))),
            ("10.77.4.128", Some(Location::Node(Node::B))),
            ("192.0.2.1", None),
        ] {
            assert_eq!(locate(address.parse().unwrap()), location, "{address}");
        }
    }

    #[test]
    fn a_pod_network_has_two_halves() {
        let [lower, upper] = halves(Node::B.pod_network());
        assert_eq!(lower.v4.to_string(), "10.77.2.0");
        assert_eq!(upper.v4.to_string(), "10.77.2.128");
        assert_eq!(upper.v6.to_string(), "fd77:2:0:0:8000::");
    }

    #[test]
    fn malformed_packets_do_not_panic() {
        for packet in [&[][..], &[0x45], &[0x60; 39], &[0xff; 60]] {
            let _not_sent = destination(packet);
        }
        let mut packet = [0; 20];
        packet[0] = 0x45;
        packet[16..].copy_from_slice(&[10, 77, 2, 9]);
        assert_eq!(destination(&packet), Some("10.77.2.9".parse().unwrap()));
    }
}
