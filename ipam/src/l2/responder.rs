// SPDX-License-Identifier: Apache-2.0
//! Packet sockets that answer ARP requests and Neighbor Solicitations, and send unsolicited advertisements.
//!
//! The Lease is checked before each frame, so a node that was suspended or cut off from the API server is silent before
//! another can take over. Sockets are open only on interfaces that have an address to announce.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, HashMap};
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use cluster::lease::Leadership;
use ipam_core::Family;
use ipam_core::neighbor::{self, Mac, Solicitation};
use ops::metrics::Metrics;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::task::JoinHandle;
use tracing::{debug, info, warn};

use super::interfaces::Interface;
use super::plan::Announcement;

const ADDRESSES: &str = "culvert_ipam_l2_addresses";
const FRAMES: &str = "culvert_ipam_l2_frames_total";
/// How often a new address is advertised, in case a frame is lost.
const UNSOLICITED_ROUNDS: u8 = 3;
const MAX_FRAME_BYTES: usize = 1514;

pub(super) struct Responder {
    /// The time between rounds of unsolicited advertisements.
    interval: Duration,
    listeners: HashMap<(Interface, Family), Listener>,
}

impl Responder {
    /// Fails if the process may not open packet sockets.
    pub(super) fn new(interval: Duration, metrics: &Metrics) -> io::Result<Self> {
        Socket::new(Domain::PACKET, Type::RAW, None)?;
        metrics.describe(
            ADDRESSES,
            "Addresses that this node announces, counted per interface.",
        );
        metrics.describe(
            FRAMES,
            "ARP and NDP frames that this node has sent or failed to send.",
        );
        Ok(Self {
            interval,
            listeners: HashMap::new(),
        })
    }

    /// Answers for exactly these addresses from now on. Call it periodically: it also repeats and retries.
    pub(super) fn update(
        &mut self,
        interfaces: &[Interface],
        held: &BTreeMap<Announcement, Leadership>,
    ) {
        let mut wanted: HashMap<_, BTreeMap<IpAddr, Leadership>> = HashMap::new();
        for (Announcement { interface, address }, leadership) in held {
            if let Some(interface) = interfaces.iter().find(|it| it.name == *interface) {
                let addresses = wanted
                    .entry((interface.clone(), Family::of(*address)))
                    .or_default();
                addresses.insert(*address, leadership.clone());
            }
        }
        self.listeners.retain(|key, _| wanted.contains_key(key));
        for (key, addresses) in wanted {
            let listener = match self.listeners.entry(key) {
                Entry::Occupied(entry) => entry.into_mut(),
                Entry::Vacant(entry) => match Listener::open(&entry.key().0, entry.key().1) {
                    Ok(listener) => entry.insert(listener),
                    Err(error) => {
                        warn!(interface = entry.key().0.name, %error, "failed to open a packet socket");
                        continue;
                    }
                },
            };
            listener.update(addresses, self.interval);
        }
        let counts = self
            .listeners
            .values()
            .map(|listener| listener.announced.len());
        metrics::gauge!(ADDRESSES).set(counts.sum::<usize>() as f64);
    }
}

/// Answers for the addresses of one family on one interface.
struct Listener {
    interface: Interface,
    socket: Arc<PacketSocket>,
    announced: BTreeMap<IpAddr, Announced>,
    task: JoinHandle<()>,
}

struct Announced {
    rounds: u8,
    next_round: Instant,
    /// Keeps the interface, and switches with MLD snooping, from filtering the solicitations for an IPv6 address.
    membership: Option<Socket>,
}

struct PacketSocket {
    /// Not UDP: `recv` works on any datagram socket, and this type needs no `unsafe` to register one.
    fd: UdpSocket,
    mac: Mac,
    leases: Mutex<BTreeMap<IpAddr, Leadership>>,
}

impl Listener {
    fn open(interface: &Interface, family: Family) -> io::Result<Self> {
        let ethertype = match family {
            Family::Ipv4 => neighbor::ETHERTYPE_ARP,
            Family::Ipv6 => neighbor::ETHERTYPE_IPV6,
        };
        let protocol = Protocol::from(i32::from(ethertype.to_be()));
        let socket = Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol))?;
        socket.attach_filter(&filter(interface, family))?;
        // This address has no protocol, so the socket keeps its own.
        nix::sys::socket::bind(socket.as_raw_fd(), &interface.link)?;
        // Frames from before the filter may be from any interface.
        while (&socket).read(&mut [0]).is_ok() {}
        let socket = Arc::new(PacketSocket {
            fd: UdpSocket::from_std(socket.into())?,
            mac: interface.mac,
            leases: Mutex::default(),
        });
        Ok(Self {
            interface: interface.clone(),
            task: ops::task::spawn("L2 responder", socket.clone().answer()),
            socket,
            announced: BTreeMap::new(),
        })
    }

    fn update(&mut self, addresses: BTreeMap<IpAddr, Leadership>, interval: Duration) {
        let (interface, now) = (&self.interface.name, Instant::now());
        self.announced
            .retain(|address, _| addresses.contains_key(address));
        *self.socket.leases.lock() = addresses.clone();
        for address in addresses.into_keys() {
            let announced = self.announced.entry(address).or_insert_with(|| {
                info!(%address, interface, "announcing an address");
                Announced {
                    rounds: 0,
                    next_round: now,
                    membership: None,
                }
            });
            if now < announced.next_round {
                continue;
            }
            announced.next_round = now + interval;
            if announced.membership.is_none() {
                match join_group(&self.interface, address) {
                    Ok(membership) => announced.membership = membership,
                    Err(error) => {
                        warn!(%address, interface, %error, "failed to join the solicited-node group")
                    }
                }
            }
            if announced.rounds < UNSOLICITED_ROUNDS {
                announced.rounds += 1;
                for frame in neighbor::unsolicited(address, self.socket.mac) {
                    self.socket.send(address, &frame, "unsolicited");
                }
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.socket.leases.lock().clear();
        self.task.abort();
    }
}

impl PacketSocket {
    async fn answer(self: Arc<Self>) {
        let mut frame = vec![0; MAX_FRAME_BYTES];
        loop {
            match self.fd.recv(&mut frame).await {
                Ok(length) => {
                    if let Some(request) = Solicitation::parse(&frame[..length]) {
                        self.send(request.target(), &request.reply(self.mac), "solicited");
                    }
                }
                // Reported once, when the interface goes down.
                Err(error) => debug!(%error, "failed to receive a frame"),
            }
            tokio::task::yield_now().await;
        }
    }

    /// Sends a frame about `address`, if this node holds its Lease.
    fn send(&self, address: IpAddr, frame: &[u8], kind: &'static str) {
        if !self
            .leases
            .lock()
            .get(&address)
            .is_some_and(Leadership::is_held)
        {
            return;
        }
        let sent = SockRef::from(&self.fd).send(frame);
        let result = if sent.is_ok() { "sent" } else { "failed" };
        debug!(%address, kind, ?sent, "advertising an address");
        let family = Family::of(address).as_str();
        metrics::counter!(FRAMES, "family" => family, "kind" => kind, "result" => result)
            .increment(1);
    }
}

fn join_group(interface: &Interface, address: IpAddr) -> io::Result<Option<Socket>> {
    let IpAddr::V6(address) = address else {
        return Ok(None);
    };
    let socket = Socket::new(Domain::IPV6, Type::DGRAM, None)?;
    socket.join_multicast_v6(
        &neighbor::solicited_node(address),
        interface.link.ifindex() as u32,
    )?;
    Ok(Some(socket))
}

/// A classic BPF program that passes frames to this host on this interface, not on its VLANs. Of IPv6 it passes only
/// Neighbor Solicitations, so the node's traffic is not copied to this process.
fn filter(interface: &Interface, family: Family) -> Vec<SockFilter> {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
    const NEXT_HEADER_OFFSET: u32 = 20;
    const ICMP_TYPE_OFFSET: u32 = 54;
    let ancillary = |field: i32| (libc::SKF_AD_OFF + field).cast_unsigned();
    let statement = |code: u32, value| SockFilter::new(code as u16, 0, 0, value);
    // Loads a value, and drops the frame unless the comparison has the expected result.
    let require = |size, offset, comparison: u32, value, expected: bool| {
        [
            statement(BPF_LD | size | BPF_ABS, offset),
            SockFilter::new(
                (BPF_JMP | comparison) as u16,
                expected.into(),
                (!expected).into(),
                value,
            ),
            statement(BPF_RET, 0),
        ]
    };
    let index = interface.link.ifindex() as u32;
    let mut program = Vec::new();
    if family == Family::Ipv6 {
        program.extend(require(
            BPF_B,
            NEXT_HEADER_OFFSET,
            BPF_JEQ,
            neighbor::PROTOCOL_ICMPV6.into(),
            true,
        ));
        program.extend(require(
            BPF_B,
            ICMP_TYPE_OFFSET,
            BPF_JEQ,
            neighbor::NEIGHBOR_SOLICITATION.into(),
            true,
        ));
    }
    program.extend(require(
        BPF_W,
        ancillary(libc::SKF_AD_IFINDEX),
        BPF_JEQ,
        index,
        true,
    ));
    // Unicast to this host, broadcast or multicast.
    program.extend(require(
        BPF_W,
        ancillary(libc::SKF_AD_PKTTYPE),
        BPF_JGT,
        libc::PACKET_MULTICAST.into(),
        false,
    ));
    program.push(statement(BPF_RET, MAX_FRAME_BYTES as u32));
    program
}
