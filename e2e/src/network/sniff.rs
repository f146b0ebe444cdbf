// SPDX-License-Identifier: Apache-2.0
//! Packet capture on a node, using AF_PACKET.
//!
//! A packet crosses several devices of a node, so it is captured only at ingress: on a pod's device or on the uplink.
//! Every packet is thus seen once, including those between two pods of the node. Packets from the node itself to its
//! pods (health probes) are captured at egress.

use std::collections::BTreeMap;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use capture::contract::{PROBE_SOURCE_V4, PROBE_SOURCE_V6};
use nix::net::if_::{Interface, if_nameindex};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::{
    AddressFamily, LinkAddr, SockFlag, SockProtocol, SockType, recvfrom, setsockopt, socket,
    sockopt,
};
use serde::{Deserialize, Serialize};

use crate::network::wire::{Packet, RST, SYN, TlsRecordTracker};
use crate::network::{self, POD_BRIDGE, link, wire};
use crate::topology::Node;

/// The HBONE port.
pub(crate) const TUNNEL_PORT: u16 = capture::contract::INBOUND_HBONE_PORT;

/// The captured traffic, by flow.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    pub packets: u64,
    pub flows: Vec<Flow>,
}

/// One direction of one connection.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Flow {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    pub packets: u64,
    pub bytes: u64,
    /// Whether a SYN was seen.
    pub opened: bool,
    pub reset: bool,
    /// Whether the flow contained only TLS records.
    pub tls: bool,
    pub tls_records: u64,
    /// Whether the marker text was seen.
    pub marker: bool,
    /// Description of the first payload.
    pub first: String,
}

impl Traffic {
    /// Returns the flows that contained the marker in plaintext.
    pub fn with_marker(&self) -> impl Iterator<Item = &Flow> {
        self.flows.iter().filter(|flow| flow.marker)
    }

    /// Returns the flows between two hosts, in either direction.
    pub fn between(&self, a: IpAddr, b: IpAddr) -> impl Iterator<Item = &Flow> {
        self.flows.iter().filter(move |flow| {
            let pair = (flow.source.ip(), flow.destination.ip());
            pair == (a, b) || pair == (b, a)
        })
    }
}

impl Flow {
    /// Whether either end is the HBONE port.
    pub fn is_tunnel(&self) -> bool {
        self.source.port() == TUNNEL_PORT || self.destination.port() == TUNNEL_PORT
    }

    /// Whether the flow has payload to or from an application port, outside any tunnel. Excludes the node's health
    /// probes, which must be plaintext.
    pub fn is_plaintext(&self) -> bool {
        let is_app_port = |address: SocketAddr| matches!(address.port(), 8080 | 8090 | 9000..=9003);
        let is_probe_source = |address: IpAddr| {
            address == IpAddr::from(PROBE_SOURCE_V4)
                || address == IpAddr::from(PROBE_SOURCE_V6)
                || Node::ALL
                    .iter()
                    .any(|node| node.gateway().both().contains(&address))
        };
        let is_probe = is_probe_source(self.source.ip()) || is_probe_source(self.destination.ip());
        self.bytes > 0 && !is_probe && (is_app_port(self.source) || is_app_port(self.destination))
    }
}

/// When to stop.
#[derive(Debug, Clone, Copy, Default)]
pub struct CaptureLimits {
    pub packets: Option<u64>,
    pub time: Option<Duration>,
}

/// How packets are printed during the capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PacketOutput {
    /// One line for each packet that has a payload or opens or closes a connection.
    Packets,
    /// The same as JSON objects.
    PacketsAsJson,
    /// Nothing until the end.
    Nothing,
}

/// The printed form of a packet.
#[derive(Debug, Serialize)]
struct PacketLine<'a> {
    seconds: f64,
    device: &'a str,
    source: SocketAddr,
    destination: SocketAddr,
    flags: String,
    bytes: usize,
    #[serde(rename = "what")]
    description: String,
}

/// An open capture.
pub struct Capture {
    socket: OwnedFd,
    devices: BTreeMap<usize, String>,
    /// Source addresses of the node's own traffic to its pods.
    node_addresses: Vec<IpAddr>,
    marker: Option<Vec<u8>>,
    flows: BTreeMap<(SocketAddr, SocketAddr), FlowState>,
    packets: u64,
}

#[derive(Default)]
struct FlowState {
    flow: Option<Flow>,
    records: TlsRecordTracker,
    /// The last bytes of the previous payload, to find a marker that spans two packets.
    tail: Vec<u8>,
}

/// A GSO segment can be far longer than the MTU.
const MAX_FRAME_LEN: usize = 256 << 10;

impl Capture {
    /// Opens a capture in the caller's network namespace. No packet is missed after it returns.
    pub fn open(node: Node, marker: Option<&str>) -> Result<Self> {
        let socket = socket(
            AddressFamily::Packet,
            SockType::Raw,
            SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK,
            SockProtocol::EthAll,
        )
        .context("cannot open a packet socket; it needs CAP_NET_RAW")?;
        // The kernel caps this at `net.core.rmem_max`.
        setsockopt(&socket, sockopt::RcvBuf, &(8 << 20))
            .context("cannot set the receive buffer size")?;
        let mut capture = Self {
            socket,
            devices: BTreeMap::new(),
            node_addresses: node
                .gateway()
                .both()
                .into_iter()
                .chain([PROBE_SOURCE_V4.into(), PROBE_SOURCE_V6.into()])
                .collect(),
            marker: marker.map(|text| text.as_bytes().to_vec()),
            flows: BTreeMap::new(),
            packets: 0,
        };
        capture.refresh_devices()?;
        Ok(capture)
    }

    fn refresh_devices(&mut self) -> Result<()> {
        let found = if_nameindex().context("cannot list devices")?;
        let entry = |device: &Interface| {
            Some((
                usize::try_from(device.index()).ok()?,
                device.name().to_string_lossy().into_owned(),
            ))
        };
        self.devices = found.iter().filter_map(entry).collect();
        Ok(())
    }

    /// Captures until a limit is reached or the input `until` closes, then drains the queued packets.
    pub fn run(
        &mut self,
        limits: CaptureLimits,
        output: PacketOutput,
        until: Option<&OwnedFd>,
        out: &mut impl Write,
    ) -> Result<()> {
        let started = Instant::now();
        let mut frame = vec![0; MAX_FRAME_LEN];
        let mut stop_at = None;
        while stop_at.is_none_or(|deadline| Instant::now() < deadline)
            && limits.packets.is_none_or(|max| self.packets < max)
        {
            while limits.packets.is_none_or(|max| self.packets < max)
                && self.read_packet(&mut frame, started, output, out)?
            {}
            let mut watched = vec![PollFd::new(
                std::os::fd::AsFd::as_fd(&self.socket),
                PollFlags::POLLIN,
            )];
            if let Some(input) = until.filter(|_| stop_at.is_none()) {
                watched.push(PollFd::new(
                    std::os::fd::AsFd::as_fd(input),
                    PollFlags::POLLIN,
                ));
            }
            poll(&mut watched, PollTimeout::from(50_u16)).context("cannot wait for packets")?;
            let input_closed = watched.get(1).and_then(PollFd::any).unwrap_or(false);
            let timed_out = limits.time.is_some_and(|time| started.elapsed() >= time);
            if stop_at.is_none() && (input_closed || timed_out) {
                // The last packets may still be in flight inside the node.
                stop_at = Some(
                    Instant::now()
                        + if input_closed {
                            Duration::from_millis(150)
                        } else {
                            Duration::ZERO
                        },
                );
            }
        }
        Ok(())
    }

    /// Processes one packet. Returns false if none is queued.
    fn read_packet(
        &mut self,
        frame: &mut [u8],
        started: Instant,
        output: PacketOutput,
        out: &mut impl Write,
    ) -> Result<bool> {
        let (length, from) = match recvfrom::<LinkAddr>(self.socket.as_raw_fd(), frame) {
            Ok(received) => received,
            Err(nix::errno::Errno::EAGAIN) => return Ok(false),
            Err(nix::errno::Errno::ENETDOWN | nix::errno::Errno::EINTR) => return Ok(true),
            Err(error) => return Err(error).context("cannot read packets"),
        };
        let Some(from) = from else { return Ok(true) };
        if !self.devices.contains_key(&from.ifindex()) {
            // A new pod has added a device.
            self.refresh_devices()?;
        }
        let device = self
            .devices
            .get(&from.ifindex())
            .cloned()
            .unwrap_or_default();
        let frame = &frame[..length.min(frame.len())];
        let packet = match from.hatype() {
            ARPHRD_NONE => wire::parse_ip(frame),
            _ => wire::parse(frame),
        };
        let Some(packet) = packet else {
            return Ok(true);
        };
        if !self.is_capture_point(&device, from.pkttype(), packet.source.ip()) {
            return Ok(true);
        }
        self.packets += 1;
        let (printable, description) = self.record(&packet);
        if printable {
            let line = PacketLine {
                seconds: started.elapsed().as_secs_f64(),
                device: &device,
                source: packet.source,
                destination: packet.destination,
                flags: packet.segment.flags(),
                bytes: packet.payload.len(),
                description,
            };
            line.print(output, out)?;
        }
        Ok(true)
    }

    /// Packets are captured at the node's ingress, or at egress if the node itself sent them to a pod.
    fn is_capture_point(&self, device: &str, packet_type: u8, source: IpAddr) -> bool {
        // The devices of `ipam-cni`.
        let is_routed_pod = device.starts_with("lxc");
        match packet_type {
            PACKET_HOST | PACKET_OTHERHOST => {
                is_routed_pod
                    || device.starts_with("pod")
                    || [network::UPLINK, link::DEVICE].contains(&device)
            }
            PACKET_OUTGOING => {
                (is_routed_pod || device == POD_BRIDGE) && self.node_addresses.contains(&source)
            }
            _ => false,
        }
    }

    /// Adds a packet to its flow. Returns whether to print it, and its description.
    fn record(&mut self, packet: &Packet<'_>) -> (bool, String) {
        let state = self
            .flows
            .entry((packet.source, packet.destination))
            .or_default();
        let new = state.records.push(packet.segment, packet.payload);
        let flow = state.flow.get_or_insert_with(|| Flow {
            source: packet.source,
            destination: packet.destination,
            packets: 0,
            bytes: 0,
            opened: false,
            reset: false,
            tls: false,
            tls_records: 0,
            marker: false,
            first: String::new(),
        });
        flow.packets += 1;
        flow.bytes += new.len() as u64;
        flow.opened |= packet.segment.has(SYN);
        flow.reset |= packet.segment.has(RST);
        flow.tls = state.records.is_tls();
        flow.tls_records = state.records.application + state.records.handshake;
        let description = wire::describe(packet.payload);
        if flow.first.is_empty() {
            flow.first.clone_from(&description);
        }
        if let Some(marker) = &self.marker {
            state.tail.extend_from_slice(new);
            flow.marker |= contains(&state.tail, marker);
            let keep = state.tail.len().min(marker.len().saturating_sub(1));
            state.tail.drain(..state.tail.len() - keep);
        }
        let printable = !packet.payload.is_empty() || packet.segment.has(SYN | RST | wire::FIN);
        (printable, description)
    }

    /// Returns all captured flows.
    pub fn traffic(self) -> Traffic {
        let flows = self
            .flows
            .into_values()
            .filter_map(|state| state.flow)
            .collect();
        Traffic {
            packets: self.packets,
            flows,
        }
    }
}

impl PacketLine<'_> {
    fn print(&self, output: PacketOutput, out: &mut impl Write) -> Result<()> {
        match output {
            PacketOutput::Nothing => Ok(()),
            PacketOutput::PacketsAsJson => {
                let text = serde_json::to_string(self)?;
                writeln!(out, "{text}")
                    .and_then(|()| out.flush())
                    .context("output")
            }
            PacketOutput::Packets => {
                let description = if self.description.is_empty() {
                    &self.flags
                } else {
                    &self.description
                };
                let (source, destination) = (self.source.to_string(), self.destination.to_string());
                writeln!(
                    out,
                    "{:9.4}  {:<7} {source:>22} → {destination:<22} {description}",
                    self.seconds, self.device
                )
                .and_then(|()| out.flush())
                .context("output")
            }
        }
    }
}

/// The `sll_hatype` of devices without a link-layer header.
const ARPHRD_NONE: u16 = 0xfffe;

/// Values of `sll_pkttype`: addressed to this host, addressed to another host, sent by this host.
const PACKET_HOST: u8 = 0;
const PACKET_OTHERHOST: u8 = 3;
const PACKET_OUTGOING: u8 = 4;

fn contains(bytes: &[u8], text: &[u8]) -> bool {
    !text.is_empty() && memchr::memmem::find(bytes, text).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_to_an_application_port_is_plaintext() {
        for (port, expected) in [(8080, true), (8090, true), (9003, true), (15008, false)] {
            let flow = Flow {
                source: ([192, 0, 2, 1], 40_000).into(),
                destination: ([192, 0, 2, 2], port).into(),
                packets: 1,
                bytes: 1,
                opened: true,
                reset: false,
                tls: false,
                tls_records: 0,
                marker: false,
                first: String::new(),
            };
            assert_eq!(flow.is_plaintext(), expected, "{port}");
        }
    }
}
