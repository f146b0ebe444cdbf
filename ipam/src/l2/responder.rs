// SPDX-License-Identifier: Apache-2.0
//! Packet sockets that answer ARP requests and Neighbor Solicitations, send unsolicited advertisements and probes, and
//! notice other hosts' advertisements.
//!
//! An address's [`Claim`] is checked before each frame. Sockets are open only on interfaces that have an address to
//! announce.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io::{self, Read as _};
use std::net::IpAddr;
use std::os::fd::AsRawFd as _;
use std::sync::Arc;

use cluster::lease::LeaseTimes;
use ipam_core::Family;
use ipam_core::neighbor::{self, Advertisement, Mac, Solicitation};
use ops::metrics::Metrics;
use parking_lot::Mutex;
use socket2::{Domain, Protocol, SockFilter, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tracing::{debug, info, warn};

use super::claim::{Claim, Tenure};
use super::interfaces::Interface;
use super::plan::Announcement;

const ADDRESSES: &str = "culvert_ipam_l2_addresses";
const UNCONFIRMED: &str = "culvert_ipam_l2_unconfirmed_addresses";
const YIELDS: &str = "culvert_ipam_l2_yields_total";
const FRAMES: &str = "culvert_ipam_l2_frames_total";
const MAX_FRAME_BYTES: usize = 1514;

pub(super) struct Responder {
    times: LeaseTimes,
    listeners: HashMap<(Interface, Family), Listener>,
}

impl Responder {
    /// Fails if the process may not open packet sockets.
    pub(super) fn new(times: LeaseTimes, metrics: &Metrics) -> io::Result<Self> {
        Socket::new(Domain::PACKET, Type::RAW, None)?;
        metrics.describe(
            ADDRESSES,
            "Addresses that this node announces, counted per interface.",
        );
        metrics.describe(
            UNCONFIRMED,
            "Announced addresses whose Lease this node could not renew, counted per interface.",
        );
        metrics.describe(
            YIELDS,
            "Times that this node stopped answering because another host announced the address.",
        );
        metrics.describe(
            FRAMES,
            "ARP and NDP frames that this node has sent or failed to send.",
        );
        Ok(Self {
            times,
            listeners: HashMap::new(),
        })
    }

    /// Claims exactly these addresses from now on. Call it in each retry period: it also repeats, probes and retries.
    pub(super) fn update(
        &mut self,
        interfaces: &[Interface],
        held: &BTreeMap<Announcement, watch::Receiver<Tenure>>,
    ) {
        let mut wanted: HashMap<_, BTreeMap<IpAddr, _>> = HashMap::new();
        for (Announcement { interface, address }, tenure) in held {
            if let Some(interface) = interfaces.iter().find(|it| it.name == *interface) {
                let addresses = wanted
                    .entry((interface.clone(), Family::of(*address)))
                    .or_default();
                addresses.insert(*address, tenure.clone());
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
            *listener.socket.own_macs.lock() = interfaces.iter().map(|it| it.mac).collect();
            listener.update(addresses, self.times);
        }
        self.update_gauges();
    }

    /// The addresses that this node has left to another host.
    pub(super) fn yielded(&self) -> BTreeSet<Announcement> {
        let mut yielded = BTreeSet::new();
        for Listener {
            interface, socket, ..
        } in self.listeners.values()
        {
            for (address, announced) in &*socket.announced.lock() {
                if announced.claim.has_yielded() {
                    yielded.insert(Announcement {
                        interface: interface.name.clone(),
                        address: *address,
                    });
                }
            }
        }
        yielded
    }

    fn update_gauges(&self) {
        let now = Instant::now();
        let mut answered = 0;
        let mut unconfirmed = 0;
        for listener in self.listeners.values() {
            for announced in listener.socket.announced.lock().values() {
                let tenure = *announced.tenure.borrow();
                if announced.claim.answers(tenure, now) {
                    answered += 1;
                    unconfirmed += u32::from(!tenure.is_confirmed(now));
                }
            }
        }
        metrics::gauge!(ADDRESSES).set(answered);
        metrics::gauge!(UNCONFIRMED).set(unconfirmed);
    }
}

/// Answers for the addresses of one family on one interface.
struct Listener {
    interface: Interface,
    socket: Arc<PacketSocket>,
    task: JoinHandle<()>,
}

struct Announced {
    tenure: watch::Receiver<Tenure>,
    claim: Claim,
    /// Keeps the interface, and switches with MLD snooping, from filtering the solicitations for an IPv6 address.
    membership: Option<Socket>,
    /// When joining that group may be tried again.
    next_join: Instant,
}

struct PacketSocket {
    /// Not UDP: `recv` works on any datagram socket, and this type needs no `unsafe` to register one.
    fd: UdpSocket,
    mac: Mac,
    /// Of all interfaces for announcements. Two may be on one segment, and receive each other's frames.
    own_macs: Mutex<BTreeSet<Mac>>,
    announced: Mutex<BTreeMap<IpAddr, Announced>>,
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
            own_macs: Mutex::default(),
            announced: Mutex::default(),
        });
        Ok(Self {
            interface: interface.clone(),
            task: ops::task::spawn("L2 responder", socket.clone().answer()),
            socket,
        })
    }

    fn update(&self, addresses: BTreeMap<IpAddr, watch::Receiver<Tenure>>, times: LeaseTimes) {
        let interface = &self.interface.name;
        let now = Instant::now();
        let mut all = self.socket.announced.lock();
        all.retain(|address, _| addresses.contains_key(address));

        for (address, tenure) in addresses {
            let announced = all.entry(address).or_insert_with(|| {
                info!(%address, interface, "announcing an address");
                Announced {
                    tenure: tenure.clone(),
                    claim: Claim::new(times),
                    membership: None,
                    next_join: now,
                }
            });
            // An election replaces what was restored.
            announced.tenure = tenure;

            if announced.membership.is_none() && now >= announced.next_join {
                announced.next_join = now + times.retry_period;
                match join_group(&self.interface, address) {
                    Ok(membership) => announced.membership = membership,
                    Err(error) => {
                        warn!(%address, interface, %error, "failed to join the solicited-node group")
                    }
                }
            }

            let frames = announced.claim.tick(*announced.tenure.borrow(), now);
            if frames.advertisement {
                for frame in neighbor::unsolicited(address, self.socket.mac) {
                    self.socket.send(address, &frame, "unsolicited");
                }
            }
            if frames.probe {
                self.socket
                    .send(address, &neighbor::probe(address, self.socket.mac), "probe");
            }
        }
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.socket.announced.lock().clear();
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
                        self.on_request(request);
                    } else if let Some(advertisement) = Advertisement::parse(&frame[..length]) {
                        self.on_advertisement(advertisement);
                    }
                }
                // Reported once, when the interface goes down.
                Err(error) => debug!(%error, "failed to receive a frame"),
            }
            tokio::task::yield_now().await;
        }
    }

    fn on_request(&self, request: Solicitation) {
        let all = self.announced.lock();
        let Some(Announced { tenure, claim, .. }) = all.get(&request.target()) else {
            return;
        };

        let tenure = *tenure.borrow();
        let now = Instant::now();
        let answers = match request.prober() {
            Some(prober) if self.own_macs.lock().contains(&prober) => false,
            Some(prober) => claim.answers_probe(tenure, now, self.mac, prober),
            None => claim.answers(tenure, now),
        };
        if answers {
            self.send(request.target(), &request.reply(self.mac), "solicited");
        }
    }

    fn on_advertisement(&self, Advertisement { address, mac }: Advertisement) {
        let mut all = self.announced.lock();
        let Some(Announced { tenure, claim, .. }) = all.get_mut(&address) else {
            return;
        };

        if !self.own_macs.lock().contains(&mac) && claim.contest(*tenure.borrow(), Instant::now()) {
            let by = mac.map(|byte| format!("{byte:02x}")).join(":");
            warn!(%address, by, "another host announces an address whose Lease was not renewed, no longer answering");
            metrics::counter!(YIELDS).increment(1);
        }
    }

    fn send(&self, address: IpAddr, frame: &[u8], kind: &'static str) {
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
/// Neighbor Solicitations and Advertisements, so the node's traffic is not copied to this process.
fn filter(interface: &Interface, family: Family) -> Vec<SockFilter> {
    use libc::{BPF_ABS, BPF_B, BPF_JEQ, BPF_JGE, BPF_JGT, BPF_JMP, BPF_LD, BPF_RET, BPF_W};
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
            BPF_JGE,
            neighbor::NEIGHBOR_SOLICITATION.into(),
            true,
        ));
        program.extend(require(
            BPF_B,
            ICMP_TYPE_OFFSET,
            BPF_JGT,
            neighbor::NEIGHBOR_ADVERTISEMENT.into(),
            false,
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
