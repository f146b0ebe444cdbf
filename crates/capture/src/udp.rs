// SPDX-License-Identifier: Apache-2.0
//! Receives a pod's captured datagrams, and sends datagrams between any two addresses, many with one system call.
//!
//! Sending uses raw sockets. A UDP socket could not bind the source port where the application has it too, as with
//! protocols whose two sides use the same port, and each flow would need its own.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::{AsFd, AsRawFd as _};
use std::{mem, ptr};

use nix::sys::socket::{setsockopt, sockopt};
use socket2::{Protocol, SockAddr, SockFilter, Socket, Type};

use crate::Netns;
use crate::contract::UDP_CAPTURED_MARK;
use crate::socket::{ListenOptions, domain_of, is_ipv6_unavailable};

/// The most datagrams in one system call.
pub const BATCH: usize = 32;

const MAX_DATAGRAM: usize = 1 << 16;
const UDP_HEADER: usize = 8;
const CONTROL_HEADER: usize = size_of::<libc::cmsghdr>();
const CONTROL_BYTES: usize = 160;

/// All flows of a pod share a socket, whose buffer also bridges a hot restart.
const SOCKET_BUFFER: usize = 2 << 20;

/// The fields of a datagram's IP and UDP headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Envelope {
    pub source: SocketAddr,
    pub destination: SocketAddr,
    /// DSCP and ECN.
    pub traffic_class: u8,
    pub hop_limit: u8,
}

impl Envelope {
    pub fn new(source: SocketAddr, destination: SocketAddr) -> Self {
        Self {
            source,
            destination,
            traffic_class: 0,
            hop_limit: 64,
        }
    }

    /// That of a datagram in the other direction.
    #[must_use]
    pub fn reversed(self) -> Self {
        Self::new(self.destination, self.source)
    }
}

/// Opens a transparent socket for the datagrams that the rules assign to `port`. It drops those that are addressed to it.
pub fn listen(netns: &Netns, port: u16, options: ListenOptions) -> io::Result<UdpSocket> {
    let ip: IpAddr = if options.v6 {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    };
    let socket =
        match netns.enter(|| Socket::new(domain_of(ip), Type::DGRAM.nonblocking(), None))? {
            Err(error) if options.v6 && is_ipv6_unavailable(&error) => {
                return listen(
                    netns,
                    port,
                    ListenOptions {
                        v6: false,
                        ..options
                    },
                );
            }
            socket => socket?,
        };

    socket.attach_filter(&[
        instruction(
            libc::BPF_LD | libc::BPF_W | libc::BPF_ABS,
            0,
            (libc::SKF_AD_OFF + libc::SKF_AD_MARK) as u32,
        ),
        instruction(
            libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K,
            1,
            UDP_CAPTURED_MARK.value,
        ),
        instruction(libc::BPF_RET | libc::BPF_K, 0, 0),
        instruction(libc::BPF_RET | libc::BPF_K, 0, u32::MAX),
    ])?;
    socket.set_ip_transparent_v4(true)?;
    socket.set_reuse_port(options.reuse_port)?;
    setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER)
        .or_else(|_| socket.set_recv_buffer_size(SOCKET_BUFFER))?;

    setsockopt(&socket, sockopt::Ipv4OrigDstAddr, &true)?;
    setsockopt(&socket, sockopt::Ipv4RecvTtl, &true)?;
    socket.set_recv_tos_v4(true)?;
    if options.v6 {
        socket.set_only_v6(false)?;
        setsockopt(&socket, sockopt::Ipv6OrigDstAddr, &true)?;
        socket.set_recv_hoplimit_v6(true)?;
        socket.set_recv_tclass_v6(true)?;
    }
    socket.bind(&SocketAddr::new(ip, port).into())?;
    Ok(socket.into())
}

/// An instruction of classic BPF. A jump skips this many others if its condition holds.
fn instruction(code: u32, skipped: u8, operand: u32) -> SockFilter {
    SockFilter::new(code as u16, skipped, 0, operand)
}

/// The buffers for one batch. Only the pages that datagrams have used take memory.
pub struct Receiver {
    payloads: Vec<u8>,
    names: [[u8; size_of::<libc::sockaddr_in6>()]; BATCH],
    controls: [[u8; CONTROL_BYTES]; BATCH],
}

impl Default for Receiver {
    fn default() -> Self {
        Self {
            payloads: vec![0; BATCH * MAX_DATAGRAM],
            names: Default::default(),
            controls: [[0; CONTROL_BYTES]; BATCH],
        }
    }
}

impl Receiver {
    /// Reads up to [`BATCH`] datagrams from a socket of [`listen`], and returns their number.
    pub fn receive(
        &mut self,
        socket: &impl AsFd,
        mut each: impl FnMut(Envelope, &[u8]),
    ) -> io::Result<usize> {
        let mut vectors = [vector(&[]); BATCH];
        let mut messages = empty_messages();
        let buffers = self
            .payloads
            .chunks_mut(MAX_DATAGRAM)
            .zip(&mut self.names)
            .zip(&mut self.controls);
        for ((message, vector), ((payload, name), control)) in
            messages.iter_mut().zip(&mut vectors).zip(buffers)
        {
            *vector = libc::iovec {
                iov_base: payload.as_mut_ptr().cast(),
                iov_len: payload.len(),
            };
            let header = &mut message.msg_hdr;
            header.msg_iov = vector;
            header.msg_iovlen = 1;
            header.msg_namelen = name.len() as _;
            header.msg_name = name.as_mut_ptr().cast();
            header.msg_control = control.as_mut_ptr().cast();
            header.msg_controllen = CONTROL_BYTES as _;
        }

        // SAFETY: each message points to its own writable buffers of the stated lengths, which outlive the call.
        #[expect(unsafe_code, reason = "the safe wrapper allocates for each call")]
        let count = unsafe {
            libc::recvmmsg(
                socket.as_fd().as_raw_fd(),
                messages.as_mut_ptr(),
                BATCH as _,
                0,
                ptr::null_mut(),
            )
        };
        let count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;

        for (index, message) in messages[..count].iter().enumerate() {
            let control_length: usize = message.msg_hdr.msg_controllen as _;
            if let Some(envelope) =
                read_envelope(&self.names[index], &self.controls[index][..control_length])
            {
                each(
                    envelope,
                    &self.payloads[index * MAX_DATAGRAM..][..message.msg_len as usize],
                );
            }
        }
        Ok(count)
    }
}

fn read_envelope(name: &[u8], mut control: &[u8]) -> Option<Envelope> {
    let source = read_address(name)?;
    let mut envelope = Envelope::new(source, source);
    let mut destination = None;
    while let Some((length, rest)) = control.split_first_chunk() {
        let length = usize::from_ne_bytes(*length);
        let int = |bytes: &[u8]| bytes.first_chunk().copied().map(i32::from_ne_bytes);
        let data = control.get(CONTROL_HEADER..length)?;
        match (int(rest)?, int(&rest[4..])?) {
            (libc::SOL_IP, libc::IP_ORIGDSTADDR) | (libc::SOL_IPV6, libc::IPV6_ORIGDSTADDR) => {
                destination = read_address(data)
            }
            (libc::SOL_IP, libc::IP_TTL) | (libc::SOL_IPV6, libc::IPV6_HOPLIMIT) => {
                envelope.hop_limit = int(data)?.max(1) as u8
            }
            (libc::SOL_IP, libc::IP_TOS) => envelope.traffic_class = *data.first()?,
            (libc::SOL_IPV6, libc::IPV6_TCLASS) => envelope.traffic_class = int(data)? as u8,
            _ => {}
        }
        control = control
            .get(length.next_multiple_of(size_of::<usize>())..)
            .unwrap_or_default();
    }
    Some(Envelope {
        destination: destination?,
        ..envelope
    })
}

/// Reads a `sockaddr_in` or a `sockaddr_in6`.
fn read_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (family, rest) = bytes.split_first_chunk()?;
    let (port, rest) = rest.split_first_chunk()?;
    let ip = match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_INET => IpAddr::from(*rest.first_chunk::<4>()?),
        _ => IpAddr::from(*rest.get(4..)?.first_chunk::<16>()?).to_canonical(),
    };
    Some(SocketAddr::new(ip, u16::from_be_bytes(*port)))
}

/// Sends datagrams of one address family with one mark.
pub struct Sender(Socket);

impl Sender {
    /// Needs `CAP_NET_RAW`.
    pub fn open(netns: &Netns, family: IpAddr, mark: u32) -> io::Result<Self> {
        let socket = netns.enter(|| {
            Socket::new(
                domain_of(family),
                Type::RAW.nonblocking(),
                Some(Protocol::UDP),
            )
        })??;
        socket.set_mark(mark)?;
        setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER)
            .or_else(|_| socket.set_send_buffer_size(SOCKET_BUFFER))?;

        // A raw socket gets a copy of each datagram to its address. No datagram has one of these (RFC 5771, RFC 6666).
        // The first is a multicast address, because before Linux 5.17 an IPv4 raw socket cannot bind another foreign one.
        let unused: IpAddr = if family.is_ipv4() {
            socket.set_ip_transparent_v4(true)?;
            Ipv4Addr::new(233, 252, 0, 8).into()
        } else {
            socket.set_ip_transparent_v6(true)?;
            Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1).into()
        };
        socket.bind(&SocketAddr::new(unused, 0).into())?;
        Ok(Self(socket))
    }

    /// Sends up to [`BATCH`] payloads without blocking. Returns how many were sent, or the error of the first.
    pub fn send(&self, envelope: Envelope, payloads: &[&[u8]]) -> io::Result<usize> {
        let name = SockAddr::from(SocketAddr::new(envelope.destination.ip(), 0));
        let control = write_control(envelope);
        let mut headers = [[0; UDP_HEADER]; BATCH];
        let mut vectors = [[vector(&[]); 2]; BATCH];
        let mut messages = empty_messages();
        for (((payload, udp), vectors), message) in payloads
            .iter()
            .zip(&mut headers)
            .zip(&mut vectors)
            .zip(&mut messages)
        {
            *udp = udp_header(envelope, payload);
            *vectors = [vector(udp), vector(payload)];
            let header = &mut message.msg_hdr;
            header.msg_iov = vectors.as_mut_ptr();
            header.msg_iovlen = 2;
            header.msg_name = name.as_ptr().cast_mut().cast();
            header.msg_namelen = name.len();
            header.msg_control = control.as_ptr().cast_mut().cast();
            header.msg_controllen = control.len() as _;
        }

        // SAFETY: that many messages point to buffers of the stated lengths, which outlive the call and are only read.
        #[expect(unsafe_code, reason = "the safe wrapper allocates for each call")]
        let count = unsafe {
            libc::sendmmsg(
                self.0.as_raw_fd(),
                messages.as_mut_ptr(),
                payloads.len().min(BATCH) as _,
                0,
            )
        };
        usize::try_from(count).map_err(|_| io::Error::last_os_error())
    }
}

fn write_control(envelope: Envelope) -> Vec<u8> {
    let mut control = Vec::with_capacity(CONTROL_BYTES);
    let mut add = |level: i32, kind: i32, parts: &[&[u8]]| {
        let length = CONTROL_HEADER + parts.iter().map(|part| part.len()).sum::<usize>();
        control.extend(length.to_ne_bytes());
        control.extend([level.to_ne_bytes(), kind.to_ne_bytes()].as_flattened());
        parts.iter().for_each(|part| control.extend(*part));
        control.resize(control.len().next_multiple_of(size_of::<usize>()), 0);
    };

    let (level, class_option, limit_option) = match envelope.source.ip() {
        IpAddr::V4(source) => {
            add(
                libc::SOL_IP,
                libc::IP_PKTINFO,
                &[&[0; 4], &source.octets(), &[0; 4]],
            );
            (libc::SOL_IP, libc::IP_TOS, libc::IP_TTL)
        }
        IpAddr::V6(source) => {
            add(
                libc::SOL_IPV6,
                libc::IPV6_PKTINFO,
                &[&source.octets(), &[0; 4]],
            );
            (libc::SOL_IPV6, libc::IPV6_TCLASS, libc::IPV6_HOPLIMIT)
        }
    };
    // The kernel allocates for more than one control message.
    if envelope != Envelope::new(envelope.source, envelope.destination) {
        add(
            level,
            class_option,
            &[&i32::from(envelope.traffic_class).to_ne_bytes()],
        );
        add(
            level,
            limit_option,
            &[&i32::from(envelope.hop_limit).to_ne_bytes()],
        );
    }
    control
}

/// With the checksum of RFC 768. The kernel refuses a payload whose length does not fit.
fn udp_header(
    Envelope {
        source,
        destination,
        ..
    }: Envelope,
    payload: &[u8],
) -> [u8; UDP_HEADER] {
    let length = (UDP_HEADER + payload.len()) as u16;
    let mut header = [0; UDP_HEADER];
    header[..6].copy_from_slice(
        [source.port(), destination.port(), length]
            .map(u16::to_be_bytes)
            .as_flattened(),
    );

    let of_address = |address: SocketAddr| match address.ip() {
        IpAddr::V4(ip) => word_sum(&ip.octets()),
        IpAddr::V6(ip) => word_sum(&ip.octets()),
    };
    let pseudo_header = of_address(source)
        + of_address(destination)
        + word_sum(&[0, libc::IPPROTO_UDP as u8, header[4], header[5]]);
    // A ones' complement sum is the remainder by 0xffff. Its complement is then never 0, which means "no checksum".
    let sum = (pseudo_header + word_sum(&header) + word_sum(payload)) % 0xffff;
    header[6..].copy_from_slice(&(!(sum as u16)).to_ne_bytes());
    header
}

/// In native byte order, which gives the same bytes in the end (RFC 1071 §2).
fn word_sum(bytes: &[u8]) -> u64 {
    let (words, rest) = bytes.as_chunks();
    let mut last = [0; 4];
    last[..rest.len()].copy_from_slice(rest);
    let value = |word: &[u8; 4]| u64::from(u32::from_ne_bytes(*word));
    words
        .iter()
        .map(value)
        .fold(value(&last), u64::wrapping_add)
}

fn vector(bytes: &[u8]) -> libc::iovec {
    libc::iovec {
        iov_base: bytes.as_ptr().cast_mut().cast(),
        iov_len: bytes.len(),
    }
}

#[expect(unsafe_code, reason = "the type has private padding on some targets")]
fn empty_messages() -> [libc::mmsghdr; BATCH] {
    // SAFETY: the type has only integers and raw pointers, for which zero is valid.
    unsafe { mem::zeroed() }
}
