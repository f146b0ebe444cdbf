// SPDX-License-Identifier: Apache-2.0
//! A network device whose other end is this process, which reads and writes IP packets there.
//!
//! It is a TUN device where `/dev/net/tun` may be opened. Many containers reserve that file for root, so otherwise it is
//! a veth pair with a packet socket on the far end. That socket's buffer is limited by `net.core.rmem_max`, so it can
//! drop packets of a burst. Either device goes away with this process.

use std::io::ErrorKind;
use std::os::fd::{AsFd, AsRawFd as _, BorrowedFd, OwnedFd};

use anyhow::{Context as _, Result};
use capture::Netns;
use netlink_packet_route::link::LinkAttribute;
use nix::sys::socket::{self, AddressFamily, SockFlag, SockProtocol, SockType, sockopt};
use nix::unistd::{read, write};
use rtnetlink::{LinkUnspec, LinkVeth};

use super::DEVICE;
use crate::network::{in_namespace, link_index, set_link, with_netlink};

const FAR_END: &str = "link-far";
const MAC: [u8; 6] = [2, 0, 0, 0, 0, 1];
const ETHERNET_HEADER: usize = 14;
const MAX_MTU: u32 = 65_535;
const RECEIVE_BUFFER: usize = 16 << 20;
const TCP: u8 = 6;
const UDP: u8 = 17;

pub(super) struct Device {
    file: OwnedFd,
    /// For a veth pair, the namespace of its far end. Only this process keeps it alive.
    far: Option<Netns>,
}

impl Device {
    /// Creates [`DEVICE`] in a namespace. It is down and has no address.
    pub(super) fn create(netns: &Netns) -> Result<Self> {
        match capture::tun::create(netns, DEVICE) {
            Ok(file) => Ok(Self { file, far: None }),
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::NotFound
                ) =>
            {
                Self::veth(netns)
            }
            Err(error) => Err(error.into()),
        }
    }

    fn veth(netns: &Netns) -> Result<Self> {
        let far = Netns::create().context("cannot create a network namespace")?;
        let target = far.as_fd().as_raw_fd();
        with_netlink(netns, async move |link| {
            // One segment per packet, or the kernel would hand over TCP's unsegmented buffers.
            let pair =
                LinkVeth::new(DEVICE, FAR_END).append_attribute(LinkAttribute::GsoMaxSegs(1));
            link.link()
                .add(pair.build())
                .execute()
                .await
                .context("cannot create a veth pair")?;
            let (near, far) = (
                link_index(&link, DEVICE).await?,
                link_index(&link, FAR_END).await?,
            );
            set_link(&link, LinkUnspec::new_with_ifindex(far).setns_by_fd(target)).await?;
            set_link(
                &link,
                LinkUnspec::new_with_ifindex(near)
                    .address(MAC.to_vec())
                    .arp(false),
            )
            .await
        })?;
        with_netlink(&far, async |link| {
            let device = link_index(&link, FAR_END).await?;
            set_link(
                &link,
                LinkUnspec::new_with_ifindex(device).mtu(MAX_MTU).up(),
            )
            .await
        })?;
        let file = in_namespace(&far, || {
            let mut devices =
                nix::ifaddrs::getifaddrs()?.filter(|entry| entry.interface_name == FAR_END);
            let address = devices.find_map(|entry| entry.address?.as_link_addr().copied());
            let flags = SockFlag::SOCK_NONBLOCK | SockFlag::SOCK_CLOEXEC;
            let file = socket::socket(
                AddressFamily::Packet,
                SockType::Raw,
                flags,
                SockProtocol::EthAll,
            )?;
            socket::bind(
                file.as_raw_fd(),
                &address.context("the far end has no address")?,
            )?;
            socket::setsockopt(&file, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
            Ok(file)
        });
        Ok(Self {
            file: file.context("cannot open a packet socket")?,
            far: Some(far),
        })
    }

    /// Returns the next packet routed to the device, without blocking.
    pub(super) fn receive<'b>(&self, buffer: &'b mut [u8]) -> nix::Result<&'b [u8]> {
        let length = read(&self.file, buffer)?;
        if self.far.is_none() {
            return Ok(&buffer[..length]);
        }
        let packet = buffer.get_mut(ETHERNET_HEADER..length).unwrap_or_default();
        // A veth device leaves checksums to hardware that does not exist.
        fill_checksum(packet);
        Ok(packet)
    }

    /// Injects a packet as if the device had received it.
    pub(super) fn send(&self, packet: &[u8]) -> nix::Result<usize> {
        if self.far.is_none() {
            return write(&self.file, packet);
        }
        let is_v6 = packet.first().is_some_and(|first| first >> 4 == 6);
        let ether_type: [u8; 2] = if is_v6 { [0x86, 0xdd] } else { [0x08, 0x00] };
        write(&self.file, &[&MAC[..], &MAC, &ether_type, packet].concat())
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

impl Drop for Device {
    fn drop(&mut self) {
        let Some(far) = &self.far else { return };
        // Destroying the namespace also removes the pair, but asynchronously.
        let _removed_later = with_netlink(far, async |link| {
            Ok(link
                .link()
                .del_ifindex(link_index(&link, FAR_END).await?)
                .execute()
                .await?)
        });
    }
}

/// Computes the checksum of an unfragmented TCP or UDP packet (RFC 1071). Leaves other packets as they are.
fn fill_checksum(packet: &mut [u8]) -> Option<()> {
    let (protocol, addresses, header) = match *packet {
        [first, _, _, _, _, _, flags, 0, _, protocol, ..]
            if first >> 4 == 4 && flags & 0x3f == 0 =>
        {
            (protocol, 12..20, usize::from(first & 0x0f) * 4)
        }
        [first, _, _, _, _, _, protocol, ..] if first >> 4 == 6 => (protocol, 8..40, 40),
        _ => return None,
    };
    let offset = match protocol {
        TCP => header + 16,
        UDP => header + 6,
        _ => return None,
    };
    packet.get_mut(offset..offset + 2)?.fill(0);
    let segment = &packet[header..];
    let words = packet.get(addresses)?.chunks(2).chain(segment.chunks(2));
    let words =
        words.map(|word| usize::from(u16::from_be_bytes([word[0], *word.get(1).unwrap_or(&0)])));
    let sum = words.sum::<usize>() + usize::from(protocol) + segment.len();
    let checksum = u16::try_from(0xffff - sum % 0xffff).ok()?;
    // Never zero, which means "no checksum" in UDP.
    packet[offset..offset + 2].copy_from_slice(&checksum.to_be_bytes());
    Some(())
}
