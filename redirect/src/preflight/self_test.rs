// SPDX-License-Identifier: Apache-2.0
//! Capture self-test. Creates two temporary network namespaces (node and pod), applies a mesh pod's rules and opens
//! real connections, to verify that this kernel supports capture. Leaves the real node untouched. Blocking.

pub(crate) mod pod_network;

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsFd, AsRawFd};
use std::path::Path;
use std::time::{Duration, Instant};

use capture::Netns;
use capture::contract::{PACKET_MARK, UDP_OUTBOUND_PORT, UDP_PASSED_MARK, UDP_PLAINTEXT_PORT};
use capture::socket::{self, ListenOptions, original_dst};
use capture::udp::{Envelope, Sender};
use futures_util::TryStreamExt;
use netlink_packet_route::address::{AddressAttribute, AddressFlags};
use rtnetlink::{Handle, LinkUnspec, LinkVeth, RouteMessageBuilder};

use crate::rules::model::Family;
use crate::rules::plan::{
    Dns, Families, HostOptions, Inbound, PodOptions, Skipped, Syns, Udp, pod_plan,
};
use crate::rules::pods_cgroup::PodsCgroup;
use crate::rules::probes::{ProbeKey, ProbeMode, ProbeOptions};
use crate::rules::program;

/// Ample for a connection within one kernel.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const OUTBOUND_PORT: u16 = 15001;
const PLAINTEXT_PORT: u16 = 15006;
const APP_PORT: u16 = 8080;
const POD_LINK: &str = "eth0";
const NODE_V4: Ipv4Addr = Ipv4Addr::new(198, 51, 100, 1);

/// The steps of the self-test, in order. Each depends on the previous ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SelfTestStep {
    Namespaces,
    Link,
    Rules,
    Outbound,
    Inbound,
    OriginalSource,
}

/// The step that failed, with the kernel's error.
#[derive(Debug, thiserror::Error)]
#[error("{cause}")]
pub(crate) struct SelfTestError {
    pub step: SelfTestStep,
    pub cause: String,
}

/// Runs all steps for one address family.
///
/// # Errors
/// The first step that fails.
pub(crate) fn run(family: Family) -> Result<(), SelfTestError> {
    let fail_at = |step: SelfTestStep| move |cause: String| SelfTestError { step, cause };
    let (node, pod) = create_namespaces()
        .map_err(|error| fail_at(SelfTestStep::Namespaces)(error.to_string()))?;
    link_namespaces(&node, &pod, family).map_err(fail_at(SelfTestStep::Link))?;
    let options = PodOptions {
        families: match family {
            Family::V4 => Families::V4,
            Family::V6 => Families::Dual,
        },
        inbound: Inbound::Captured,
        dns: Dns::Captured,
        udp: Udp::Untouched,
        outbound_interfaces: Vec::new(),
        probes: ProbeOptions::default(),
        skipped: Skipped::default(),
        syns: Syns::Passed,
    };
    program::apply(&pod, &pod_plan(&options))
        .map_err(|error| fail_at(SelfTestStep::Rules)(error.to_string()))?;

    let proxy = |port| listen(&pod, port, Some(PACKET_MARK.value));
    let remote = SocketAddr::new(node_ip(family), APP_PORT);
    let local = SocketAddr::new(pod_ip(family), APP_PORT);
    check_redirected(
        &pod,
        remote,
        &proxy(OUTBOUND_PORT).map_err(fail_at(SelfTestStep::Outbound))?,
    )
    .map_err(fail_at(SelfTestStep::Outbound))?;
    check_redirected(
        &node,
        local,
        &proxy(PLAINTEXT_PORT).map_err(fail_at(SelfTestStep::Inbound))?,
    )
    .map_err(fail_at(SelfTestStep::Inbound))?;
    check_original_source(&pod, local, node_ip(family))
        .map_err(fail_at(SelfTestStep::OriginalSource))
}

/// Sends a datagram out of a pod whose UDP is captured, and one into it. Each must reach ztunnel's socket, and its destination from there.
///
/// # Errors
/// The kernel's error, or where a datagram was lost.
pub(crate) fn udp() -> Result<(), String> {
    let family = Family::V4;
    let (node, pod) = create_namespaces().map_err(|error| error.to_string())?;
    link_namespaces(&node, &pod, family)?;
    let options = PodOptions {
        udp: Udp::Captured,
        ..PodOptions::for_pod(&BTreeMap::new(), Families::V4, Dns::Untouched)
    };
    program::apply(&pod, &pod_plan(&options)).map_err(|error| error.to_string())?;

    // The two flows differ in their ports, or the second datagram would be a reply.
    let bind = |netns: &Netns, ip| netns.enter(|| UdpSocket::bind((ip, 0)))?;
    let exchange = || -> io::Result<()> {
        relay(
            &pod,
            UDP_OUTBOUND_PORT,
            &bind(&pod, pod_ip(family))?,
            &bind(&node, node_ip(family))?,
        )?;
        relay(
            &pod,
            UDP_PLAINTEXT_PORT,
            &bind(&node, node_ip(family))?,
            &bind(&pod, pod_ip(family))?,
        )
    };
    exchange().map_err(|error| error.to_string())
}

/// Passes one datagram from `client` to `server` as ztunnel does, through its socket on `port`.
fn relay(pod: &Netns, port: u16, client: &UdpSocket, server: &UdpSocket) -> io::Result<()> {
    let lost = |place: &str| io::Error::other(format!("a datagram did not reach {place}"));
    let options = ListenOptions {
        mark: None,
        reuse_port: false,
        v6: false,
    };
    let proxy = capture::udp::listen(pod, port, options)?;
    proxy.set_nonblocking(false)?;
    for socket in [&proxy, server] {
        socket.set_read_timeout(Some(CONNECT_TIMEOUT))?;
    }

    let envelope = Envelope::new(client.local_addr()?, server.local_addr()?);
    client.send_to(b"?", envelope.destination)?;
    proxy.recv(&mut [0]).map_err(|_| lost("ztunnel's socket"))?;

    Sender::open(pod, envelope.source.ip(), UDP_PASSED_MARK.value)?.send(envelope, &[b"!"])?;
    match server.recv_from(&mut [0]) {
        Ok((_, source)) if source == envelope.source => Ok(()),
        _ => Err(lost("its destination with its source address")),
    }
}

/// Probes a captured pod as the kubelet does. The probe must reach the application directly, with the source address
/// that `mode` implies.
///
/// # Errors
/// The kernel's error, or how the probe was misrouted.
pub(crate) fn probe(mode: ProbeMode) -> Result<(), String> {
    call_probe_port(mode, None)
}

/// Finds the cgroup of the node's pods, and checks that a connection of this pod then passes for no probe. `None` outside a pod.
///
/// # Errors
/// What the node lacks for that.
pub(crate) fn pods_cgroup(host_root: &Path) -> Result<Option<PodsCgroup>, String> {
    let cgroup = PodsCgroup::find(host_root).map_err(|error| error.to_string())?;
    if cgroup.is_some() {
        call_probe_port(ProbeMode::Tagged, cgroup.clone())?;
    }
    Ok(cgroup)
}

fn call_probe_port(mode: ProbeMode, pods_cgroup: Option<PodsCgroup>) -> Result<(), String> {
    const UID: &str = "canary";
    let family = Family::V4;
    let (node, pod) = create_namespaces().map_err(|error| error.to_string())?;
    link_namespaces(&node, &pod, family)?;
    let host = HostOptions {
        families: Families::V4,
        probe_key: (mode == ProbeMode::Tagged).then(|| ProbeKey::new(&[0; 32])),
        pods_cgroup,
        ..HostOptions::default()
    };
    let mut options = PodOptions::for_pod(&BTreeMap::new(), host.families, Dns::Untouched);
    options.probes.tag = host.probe_key.as_ref().map(|key| key.tag(UID));
    program::apply(&pod, &pod_plan(&options)).map_err(|error| error.to_string())?;
    let probed = crate::rules::plan::ProbedPod {
        uid: UID.to_owned(),
        ports: [APP_PORT].into(),
    };
    let members = [(pod_ip(family), probed)].into();
    program::apply_host(&node, &host, &members).map_err(|error| error.to_string())?;
    with_rtnetlink(&pod, async |handle| {
        let default_route = RouteMessageBuilder::<Ipv4Addr>::new_static().gateway(NODE_V4);
        handle.route().add(default_route.build()).execute().await
    })?;

    let probed = SocketAddr::new(pod_ip(family), APP_PORT);
    if host.pods_cgroup.is_some() {
        let proxy = listen(&pod, PLAINTEXT_PORT, Some(PACKET_MARK.value))?;
        return check_redirected(&node, probed, &proxy);
    }

    let application = listen(&pod, APP_PORT, None)?;
    let _client = connect(&node, probed)?;
    let source = match mode {
        ProbeMode::Rewritten => host.probe_sources.for_family(family),
        ProbeMode::Tagged => node_ip(family),
    };
    check_peer_ip(&application, source)
}

/// Checks that a connection from `netns` to `to` is redirected to `proxy` with its original destination.
fn check_redirected(netns: &Netns, to: SocketAddr, proxy: &TcpListener) -> Result<(), String> {
    let _client = connect(netns, to)?;
    let (stream, _) = accept(proxy)?;
    let original =
        original_dst(&stream).map_err(|error| format!("original destination: {error}"))?;
    match original == to {
        true => Ok(()),
        false => Err(format!(
            "the original destination is {original} instead of {to}"
        )),
    }
}

/// Checks that ztunnel can connect to the application from a remote peer's address and receives the replies.
fn check_original_source(pod: &Netns, to: SocketAddr, peer: IpAddr) -> Result<(), String> {
    let application = listen(pod, to.port(), None)?;
    let connect = || -> io::Result<TcpStream> {
        let domain = socket::domain_of(to.ip());
        let socket = socket::tcp_socket(pod, domain, Some(PACKET_MARK.value), Some(peer))?;
        socket.set_nonblocking(false)?;
        socket.connect_timeout(&to.into(), CONNECT_TIMEOUT)?;
        Ok(socket.into())
    };
    let _client = connect().map_err(|error| format!("connecting from {peer} to {to}: {error}"))?;
    check_peer_ip(&application, peer)
}

fn connect(netns: &Netns, to: SocketAddr) -> Result<TcpStream, String> {
    let connecting = netns.enter(|| TcpStream::connect_timeout(&to, CONNECT_TIMEOUT));
    connecting
        .and_then(|connected| connected)
        .map_err(|error| format!("connecting to {to}: {error}"))
}

fn check_peer_ip(application: &TcpListener, peer: IpAddr) -> Result<(), String> {
    let (_, actual) = accept(application)?;
    match actual == peer {
        true => Ok(()),
        false => Err(format!("the application sees {actual} instead of {peer}")),
    }
}

fn listen(netns: &Netns, port: u16, mark: Option<u32>) -> Result<TcpListener, String> {
    let options = ListenOptions {
        mark,
        reuse_port: false,
        v6: true,
    };
    socket::listen(netns, port, options).map_err(|error| format!("listening on {port}: {error}"))
}

fn accept(listener: &TcpListener) -> Result<(TcpStream, IpAddr), String> {
    let deadline = Instant::now() + CONNECT_TIMEOUT;
    loop {
        match listener.accept() {
            Ok((stream, peer)) => return Ok((stream, peer.ip().to_canonical())),
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => {
                return Err(format!("accepting: {error}"));
            }
            Err(_) if Instant::now() > deadline => {
                return Err("the connection did not reach the redirect target".to_owned());
            }
            Err(_) => std::thread::park_timeout(Duration::from_millis(1)),
        }
    }
}

fn node_ip(family: Family) -> IpAddr {
    match family {
        Family::V4 => NODE_V4.into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into(),
    }
}

fn pod_ip(family: Family) -> IpAddr {
    match family {
        Family::V4 => Ipv4Addr::new(198, 51, 100, 2).into(),
        Family::V6 => Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 2).into(),
    }
}

fn create_namespaces() -> io::Result<(Netns, Netns)> {
    let (node, pod) = (Netns::create()?, Netns::create()?);
    node.loopback_up()?;
    pod.loopback_up()?;
    Ok((node, pod))
}

/// Connects the two namespaces with a veth pair and assigns addresses.
fn link_namespaces(node: &Netns, pod: &Netns, family: Family) -> Result<(), String> {
    let fd = pod
        .as_fd()
        .try_clone_to_owned()
        .map_err(|error| error.to_string())?;
    with_rtnetlink(node, async move |handle| {
        let veth = LinkVeth::new("pod", POD_LINK).build();
        handle.link().add(veth).execute().await?;
        let moved = LinkUnspec::new_with_ifindex(link_index(&handle, POD_LINK).await?)
            .setns_by_fd(fd.as_raw_fd())
            .build();
        handle.link().set(moved).execute().await?;
        bring_up(&handle, "pod", node_ip(family)).await
    })?;
    with_rtnetlink(pod, async move |handle| {
        bring_up(&handle, POD_LINK, pod_ip(family)).await
    })
}

async fn bring_up(handle: &Handle, link: &str, ip: IpAddr) -> Result<(), rtnetlink::Error> {
    let index = link_index(handle, link).await?;
    let prefix = if ip.is_ipv4() { 24 } else { 64 };
    let mut request = handle.address().add_ip(index, ip, prefix);
    if ip.is_ipv6() {
        // Duplicate address detection would take a second.
        let flags = AddressAttribute::Flags(AddressFlags::NoDad);
        request.message_mut().attributes.push(flags);
    }
    request.execute().await?;
    let up = LinkUnspec::new_with_ifindex(index).up().build();
    handle.link().set(up).execute().await
}

async fn link_index(handle: &Handle, link: &str) -> Result<u32, rtnetlink::Error> {
    let mut links = handle.link().dump().match_name(link).execute();
    let found = links.try_next().await?;
    found
        .map(|link| link.header.index)
        .ok_or(rtnetlink::Error::RequestFailed)
}

/// Runs rtnetlink requests in a network namespace.
fn with_rtnetlink(
    netns: &Netns,
    requests: impl AsyncFnOnce(Handle) -> Result<(), rtnetlink::Error> + Send + 'static,
) -> Result<(), String> {
    let work = move || -> Result<(), String> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|error| error.to_string())?;
        runtime.block_on(async {
            let (connection, handle, _) =
                rtnetlink::new_connection().map_err(|error| error.to_string())?;
            let connection = tokio::spawn(connection);
            let result = requests(handle).await;
            connection.abort();
            result.map_err(|error| error.to_string())
        })
    };
    let thread = netns.spawn_thread_in("self-test", work);
    let thread = thread.map_err(|error| error.to_string())?;
    let result = thread
        .join()
        .map_err(|_| "the netlink thread panicked".to_owned())?;
    result.map_err(|error| error.to_string())?
}
