// SPDX-License-Identifier: Apache-2.0
//! A client's view of ARP and NDP on its segment. It shares no code with the announcer.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::AsRawFd as _;

use anyhow::{Context as _, Result, ensure};
use capture::Netns;
use nix::sys::socket::LinkAddr;
use socket2::{Domain, Protocol, Socket, Type};

use crate::fixture::wait;

pub(super) type Mac = [u8; 6];

const ETH_P_ALL: u16 = 3;

/// An ARP packet or Neighbor Advertisement that says where an address is.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Advertisement {
    pub(super) address: IpAddr,
    pub(super) mac: Mac,
    /// The client that is answered; `None` if the frame goes to all.
    pub(super) to: Option<IpAddr>,
}

pub(super) struct Segment {
    socket: Socket,
    mac: Mac,
    /// Each request has its own source address, which the reply repeats.
    requests: u16,
    seen: Vec<Advertisement>,
}

fn eth0(netns: &Netns) -> Result<LinkAddr> {
    let entries = netns.enter(nix::ifaddrs::getifaddrs)??;
    let mut entries = entries.filter(|entry| entry.interface_name == "eth0");
    let link = entries.find_map(|entry| entry.address?.as_link_addr().copied());
    link.context("there is no eth0")
}

pub(super) fn mac_of(netns: &Netns) -> Result<Mac> {
    eth0(netns)?.addr().context("eth0 has no address")
}

impl Segment {
    /// Starts to listen on `eth0` of a namespace.
    pub(super) fn open(netns: &Netns) -> Result<Self> {
        let protocol = Protocol::from(i32::from(ETH_P_ALL.to_be()));
        let socket = netns
            .enter(|| Socket::new(Domain::PACKET, Type::RAW.nonblocking(), Some(protocol)))??;
        socket.set_recv_buffer_size(4 << 20)?;
        nix::sys::socket::bind(socket.as_raw_fd(), &eth0(netns)?)?;
        Ok(Self {
            socket,
            mac: mac_of(netns)?,
            requests: 0,
            seen: Vec::new(),
        })
    }

    /// Everything that has arrived since [`Self::open`].
    pub(super) fn seen(&mut self) -> &[Advertisement] {
        let mut frame = [0; 128];
        while let Ok(length) = (&self.socket).read(&mut frame) {
            self.seen.extend(parse(&frame[..length]));
        }
        &self.seen
    }

    /// Sends one request, and returns its source address.
    pub(super) fn ask(&mut self, address: IpAddr) -> Result<IpAddr> {
        self.requests += 1;
        let (source, frame): (IpAddr, _) = match address {
            IpAddr::V4(target) => {
                let source = Ipv4Addr::from_bits(0xc612_0000 | u32::from(self.requests));
                let header = [8, 6, 0, 1, 8, 0, 6, 4, 0, 1];
                let parts = [
                    &[0xff; 6][..],
                    &self.mac,
                    &header,
                    &self.mac,
                    &source.octets(),
                    &[0; 6],
                    &target.octets(),
                ];
                (source.into(), parts.concat())
            }
            IpAddr::V6(target) => {
                let source = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 1, self.requests);
                (source.into(), solicitation(self.mac, source, target))
            }
        };
        self.socket.send(&frame)?;
        Ok(source)
    }

    /// The hosts that have answered the request that [`Self::ask`] sent from `source`.
    pub(super) fn answers_to(&mut self, source: IpAddr) -> BTreeSet<Mac> {
        let replies = self.seen().iter().filter(|seen| seen.to == Some(source));
        replies.map(|reply| reply.mac).collect()
    }

    /// The hosts that answer one request. An announcer answers in order, so it has dealt with that request once it has
    /// answered a later one for its address among `markers`.
    pub(super) fn answers(&mut self, address: IpAddr, markers: &[IpAddr]) -> Result<BTreeSet<Mac>> {
        let source = self.ask(address)?;
        for marker in markers
            .iter()
            .filter(|ip| ip.is_ipv4() == address.is_ipv4())
        {
            let mut sources = Vec::new();
            wait(&format!("{marker} is answered"), || {
                sources.push(self.ask(*marker)?);
                let is_answered = sources
                    .iter()
                    .any(|source| !self.answers_to(*source).is_empty());
                ensure!(is_answered, "no reply yet");
                Ok(())
            })?;
        }
        Ok(self.answers_to(source))
    }

    /// Waits for a gratuitous ARP or an unsolicited Neighbor Advertisement.
    pub(super) fn wait_for_unsolicited(&mut self, address: IpAddr, mac: Mac) -> Result<()> {
        let expected = Advertisement {
            address,
            mac,
            to: None,
        };
        wait(&format!("{expected:?} is seen"), || {
            ensure!(self.seen().contains(&expected), "not yet");
            Ok(())
        })
    }
}

fn solicitation(mac: Mac, source: Ipv6Addr, target: Ipv6Addr) -> Vec<u8> {
    let low = &target.octets()[13..];
    let group = [&[0xff, 2][..], &[0; 9], &[1, 0xff], low].concat();
    let mut packet = [
        &source.octets()[..],
        &group,
        &[135],
        &[0; 7],
        &target.octets(),
    ]
    .concat();
    let words = packet
        .chunks(2)
        .map(|pair| u32::from(pair[0]) << 8 | u32::from(pair[1]));
    let checksum = 0xffff - (words.sum::<u32>() + 24 + 58) % 0xffff;
    packet[34..36].copy_from_slice(&checksum.to_be_bytes()[2..]);
    let header = [0x86, 0xdd, 0x60, 0, 0, 0, 0, 24, 58, 255];
    [&[0x33, 0x33, 0xff][..], low, &mac, &header, &packet].concat()
}

fn parse(frame: &[u8]) -> Option<Advertisement> {
    fn at<const N: usize>(frame: &[u8], offset: usize) -> Option<[u8; N]> {
        frame.get(offset..)?.first_chunk().copied()
    }
    let (address, mac, to): (IpAddr, _, IpAddr) = match at(frame, 12)? {
        [8, 6] => (
            at::<4>(frame, 28)?.into(),
            at(frame, 22)?,
            at::<4>(frame, 38)?.into(),
        ),
        [0x86, 0xdd] if at(frame, 20)? == [58] && at(frame, 54)? == [136] => (
            at::<16>(frame, 62)?.into(),
            at(frame, 80)?,
            at::<16>(frame, 38)?.into(),
        ),
        _ => return None,
    };
    let is_unicast = frame[0] & 1 == 0;
    (is_unicast || to == address || to.is_multicast()).then_some(Advertisement {
        address,
        mac,
        to: is_unicast.then_some(to),
    })
}
