// SPDX-License-Identifier: Apache-2.0
//! Creates the lab's network namespaces, links, addresses and routes over rtnetlink, without running `ip`.
//!
//! The layout comes from [`topology`](crate::topology). Each namespace is bind-mounted to a file, so that it can be
//! entered by path. This module knows nothing about the mesh.
//!
//! [`link`] impairs the link between the nodes. [`sniff`] captures packets, and `wire` parses them.

pub mod link;
pub(crate) mod routes;
pub mod sniff;
mod wire;

use std::fs::File;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use capture::Netns;
use futures_util::TryStreamExt as _;
use nix::mount::{MntFlags, MsFlags, mount, umount2};
use rtnetlink::{
    Handle, LinkBridge, LinkBridgePort, LinkMessageBuilder, LinkUnspec, LinkVeth,
    RouteMessageBuilder,
};

use crate::state::StateDir;
use crate::topology::{
    Cluster, IpFamily, IpPair, Layout, Location, Node, POD_PREFIX, PrimaryCni, external, resolver,
};

/// The bridge of a node's pods, and the bridge between the nodes.
pub(crate) const POD_BRIDGE: &str = "cni0";
const LINK_BRIDGE: &str = "link0";
/// The device through which a node or the control plane reaches the others, and a pod reaches its node.
pub(crate) const UPLINK: &str = "eth0";
/// Without a fixed MAC address, a bridge uses the lowest one of its ports. Each new pod could change it, and frames to
/// the old address would be lost.
const GATEWAY_MAC: [u8; 6] = [0x02, 0x4c, 0x41, 0x42, 0, 1];
/// Enough ephemeral ports for thousands of concurrent connections from one pod.
const PORT_RANGE: &str = "20000 60999";

/// Creates the namespaces of the nodes, the control planes, the DNS server and the external host, connected by a bridge
/// in the namespace of the calling process.
pub fn build(state: &StateDir, layout: Layout, primary: PrimaryCni) -> Result<()> {
    let lab_netns = Netns::current().context("the lab's own network namespace")?;
    add_link_bridge(&lab_netns)?;
    for node in Node::ALL {
        let netns = create(&state.netns(&Location::Node(node)))?;
        attach_to_link(&lab_netns, &netns, &format!("to-{node}"), node.uplink())?;
        if primary == PrimaryCni::Simulated {
            configure_node(&netns, node, layout)?;
        }
    }
    let pods_of = |cluster| -> Vec<(IpPair, Node)> {
        let nodes = layout.nodes(cluster).iter();
        nodes
            .map(|node| (layout.pod_range(*node).pod_network(), *node))
            .collect()
    };
    for cluster in layout.clusters().iter().copied() {
        let location = Location::ControlPlane(cluster);
        let (device, addresses) = (cluster.file("to-istiod"), cluster.control_plane());
        let pools = layout
            .clusters()
            .iter()
            .map(|cluster| (cluster.load_balancer(0), cluster.node()));
        let routes = pods_of(cluster).into_iter().chain(pools).collect();
        attach_host(state, &lab_netns, &location, &device, addresses, routes)?;
    }
    let routes = Node::ALL.map(|node| (node.pod_network(), node)).to_vec();
    attach_host(
        state,
        &lab_netns,
        &Location::Resolver,
        "to-resolver",
        resolver(),
        routes,
    )?;

    let host = Location::External;
    let mut routes = pods_of(Cluster::First);
    if layout != Layout::OneCluster {
        routes.push((Cluster::Second.load_balancer(0), Cluster::Second.node()));
    }
    attach_host(state, &lab_netns, &host, "to-external", external(), routes)?;
    // `connect` needs a route to a load balancer or a Service. Their rules, or a ztunnel's, then replace the destination.
    let mut default_routes = vec![host, Location::ControlPlane(Cluster::First)];
    if primary == PrimaryCni::Ipam {
        // Only the nodes know where a pod's address is.
        default_routes.push(Location::Resolver);
    }
    for location in default_routes {
        let netns = Netns::open(state.netns(&location)).context("a host's namespace")?;
        with_netlink(&netns, async |netlink| {
            let uplink = link_index(&netlink, UPLINK).await?;
            route_via(&netlink, None, Node::A.uplink(), uplink).await
        })?;
    }
    Ok(())
}

/// Creates the bridge between the nodes in a new namespace.
pub fn add_link_bridge(netns: &Netns) -> Result<()> {
    apply_sysctls(netns)?;
    with_netlink(netns, async |netlink| {
        netlink
            .link()
            .add(LinkBridge::new(LINK_BRIDGE).up().build())
            .execute()
            .await
            .context("the bridge between the nodes")
    })
}

/// Gives the calling process's namespace, which holds the bridge between the nodes, addresses on that bridge and a
/// loopback device.
pub(crate) fn join_link(addresses: IpPair) -> Result<()> {
    let lab_netns = Netns::current().context("the lab's own network namespace")?;
    lab_netns
        .loopback_up()
        .context("cannot bring up the loopback device")?;
    with_netlink(&lab_netns, async move |netlink| {
        let bridge = link_index(&netlink, LINK_BRIDGE).await?;
        add_addresses(&netlink, bridge, addresses).await
    })
}

/// Adds routes to the pods in the calling process's namespace, which has joined the link. Where both clusters have the
/// same pod range, it leads to the first.
pub(crate) fn route_to_pods(layout: Layout, primary: PrimaryCni) -> Result<()> {
    let nodes = match layout {
        Layout::OneCluster | Layout::FlatNetwork => &Node::ALL,
        Layout::TwoNetworks => layout.nodes(Cluster::First),
    };
    let lab_netns = Netns::current().context("the lab's own network namespace")?;
    with_netlink(&lab_netns, async move |netlink| {
        let bridge = link_index(&netlink, LINK_BRIDGE).await?;
        if primary == PrimaryCni::Ipam {
            // Only the nodes know where a pod's address is.
            return route_via(&netlink, None, Node::A.uplink(), bridge).await;
        }
        for node in nodes {
            route_via(&netlink, Some(node.pod_network()), node.uplink(), bridge).await?;
        }
        Ok(())
    })
}

/// Creates a namespace on the bridge between the nodes, with a route to each network through its node.
fn attach_host(
    state: &StateDir,
    lab_netns: &Netns,
    location: &Location,
    device: &str,
    addresses: IpPair,
    routes: Vec<(IpPair, Node)>,
) -> Result<()> {
    let netns = create(&state.netns(location))?;
    attach_to_link(lab_netns, &netns, device, addresses)?;
    with_netlink(&netns, async move |netlink| {
        let uplink = link_index(&netlink, UPLINK).await?;
        for (network, node) in routes {
            route_via(&netlink, Some(network), node.uplink(), uplink).await?;
        }
        Ok(())
    })
}

/// Creates a network namespace and bind-mounts it to a file, so that any process in the lab's mount namespace can enter
/// it.
pub fn create(path: &Path) -> Result<Netns> {
    let netns = Netns::create().context("cannot create a network namespace")?;
    File::create(path).with_context(|| format!("cannot create {}", path.display()))?;
    let source = format!("/proc/self/fd/{}", netns.as_fd().as_raw_fd());
    mount(
        Some(source.as_str()),
        path,
        None::<&str>,
        MsFlags::MS_BIND,
        None::<&str>,
    )
    .with_context(|| format!("cannot bind a network namespace to {}", path.display()))?;
    netns
        .loopback_up()
        .context("cannot bring up a loopback device")?;
    apply_sysctls(&netns)?;
    Ok(netns)
}

/// Unmounts a namespace and removes its file, if it exists. The namespace is destroyed when its last process exits.
pub fn remove(path: &Path) -> Result<()> {
    if path.exists() {
        // An interrupted start can leave a file with nothing mounted on it.
        let _not_bound = umount2(path, MntFlags::MNT_DETACH);
        std::fs::remove_file(path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// One address of a pod, with the default gateway of its family.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PodAddress {
    pub address: IpAddr,
    pub gateway: IpAddr,
}

/// Connects a pod to the node's bridge with a veth pair, as a primary CNI plugin does. Returns the MAC address of the
/// pod's eth0.
pub(crate) fn attach_pod(
    node: &Netns,
    pod: &Netns,
    host_device: &str,
    addresses: Vec<PodAddress>,
) -> Result<String> {
    let target = pod.as_fd().as_raw_fd();
    let host = host_device.to_owned();
    with_netlink(node, async move |netlink| {
        let peer = format!("{host}p");
        netlink
            .link()
            .add(LinkVeth::new(&host, &peer).build())
            .execute()
            .await
            .context("cannot create a veth pair")?;
        let bridge = link_index(&netlink, POD_BRIDGE).await?;
        let (host, peer) = (
            link_index(&netlink, &host).await?,
            link_index(&netlink, &peer).await?,
        );
        set_link(
            &netlink,
            LinkUnspec::new_with_ifindex(host).controller(bridge).up(),
        )
        .await?;
        // A Service can route a pod back to itself.
        let hairpin = LinkBridgePort::new(host).hairpin(true).build();
        netlink
            .link()
            .set_port(hairpin)
            .execute()
            .await
            .context("hairpin mode")?;
        set_link(
            &netlink,
            LinkUnspec::new_with_ifindex(peer)
                .name(UPLINK)
                .setns_by_fd(target),
        )
        .await
    })?;
    with_netlink(pod, async move |netlink| {
        let device = link_index(&netlink, UPLINK).await?;
        set_link(&netlink, LinkUnspec::new_with_ifindex(device).up()).await?;
        for PodAddress { address, gateway } in addresses {
            add_address(&netlink, device, address).await?;
            add_route(&netlink, None, gateway, device).await?;
        }
        mac_address(&netlink, UPLINK).await
    })
}

/// Removes a pod's veth pair by one of its ends, if it exists.
pub(crate) fn detach_pod(node: &Netns, host_device: &str) -> Result<()> {
    let host = host_device.to_owned();
    with_netlink(node, async move |netlink| {
        match link_index(&netlink, &host).await {
            Ok(index) => netlink
                .link()
                .del_ifindex(index)
                .execute()
                .await
                .context("a pod's device"),
            Err(_) => Ok(()),
        }
    })
}

/// Connects `target` to the bridge in `lab_netns`, through its `eth0`. `name` is the bridge's end of the veth pair.
pub fn attach_to_link(
    lab_netns: &Netns,
    target: &Netns,
    name: &str,
    addresses: IpPair,
) -> Result<()> {
    let fd = target.as_fd().as_raw_fd();
    let near = name.to_owned();
    with_netlink(lab_netns, async move |netlink| {
        let far = format!("{near}p");
        netlink
            .link()
            .add(LinkVeth::new(&near, &far).build())
            .execute()
            .await
            .with_context(|| format!("the link {near}"))?;
        let bridge = link_index(&netlink, LINK_BRIDGE).await?;
        let (near, far) = (
            link_index(&netlink, &near).await?,
            link_index(&netlink, &far).await?,
        );
        set_link(
            &netlink,
            LinkUnspec::new_with_ifindex(near).controller(bridge).up(),
        )
        .await?;
        set_link(
            &netlink,
            LinkUnspec::new_with_ifindex(far)
                .name(UPLINK)
                .setns_by_fd(fd),
        )
        .await
    })?;
    with_netlink(target, async move |netlink| {
        let device = link_index(&netlink, UPLINK).await?;
        set_link(&netlink, LinkUnspec::new_with_ifindex(device).up()).await?;
        add_addresses(&netlink, device, addresses).await
    })
}

fn configure_node(netns: &Netns, node: Node, layout: Layout) -> Result<()> {
    in_namespace(netns, || {
        sysctl("net/ipv4/ip_forward", "1")?;
        ipv6_sysctl("all/forwarding", "1")
    })?;
    with_netlink(netns, async move |netlink| {
        netlink
            .link()
            .add(
                LinkBridge::new(POD_BRIDGE)
                    .address(GATEWAY_MAC.to_vec())
                    .up()
                    .build(),
            )
            .execute()
            .await
            .context("the pods' bridge")?;
        let bridge = link_index(&netlink, POD_BRIDGE).await?;
        add_addresses(&netlink, bridge, layout.pod_range(node).gateway()).await?;
        routes::replace(node, layout, routes::Path::Open).await
    })
}

/// Applies the sysctls that every lab namespace needs before it has devices.
pub fn apply_sysctls(netns: &Netns) -> Result<()> {
    in_namespace(netns, || {
        for family in ["all", "default"] {
            ipv6_sysctl(&format!("{family}/disable_ipv6"), "0")?;
            // Addresses never conflict, and duplicate address detection would delay the start by a second.
            ipv6_sysctl(&format!("{family}/accept_dad"), "0")?;
            // A new namespace inherits the host's setting, and labs must not differ between hosts.
            sysctl(&format!("net/ipv4/conf/{family}/rp_filter"), "0")?;
        }
        sysctl("net/ipv4/ip_local_port_range", PORT_RANGE)?;
        sysctl("net/ipv4/ip_unprivileged_port_start", "0")?;
        // Congestion controls with pacing, such as BBR, halve the throughput of virtual devices.
        sysctl("net/ipv4/tcp_congestion_control", "reno")
    })
}

fn ipv6_sysctl(name: &str, value: &str) -> Result<()> {
    match IpFamily::of_kernel() {
        IpFamily::Dual => sysctl(&format!("net/ipv6/conf/{name}"), value),
        IpFamily::Ipv4 => Ok(()),
    }
}

fn sysctl(name: &str, value: &str) -> Result<()> {
    let path = Path::new("/proc/sys").join(name);
    std::fs::write(&path, value)
        .with_context(|| format!("cannot set {} to `{value}`", path.display()))
}

/// Runs blocking work on a thread inside a namespace.
pub fn in_namespace<T: Send + 'static>(
    netns: &Netns,
    work: impl FnOnce() -> Result<T> + Send + 'static,
) -> Result<T> {
    let thread = netns
        .spawn_thread_in("netns", work)
        .context("cannot start a thread")?;
    thread
        .join()
        .map_err(|_panic| anyhow!("work in a network namespace panicked"))?
        .context("cannot enter a namespace")?
}

/// Runs `work` with an rtnetlink handle for a namespace, on a dedicated thread.
pub(crate) fn with_netlink<T, W>(netns: &Netns, work: W) -> Result<T>
where
    T: Send + 'static,
    W: AsyncFnOnce(Handle) -> Result<T> + Send + 'static,
{
    in_namespace(netns, move || {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .context("cannot start a runtime")?;
        runtime.block_on(async {
            let (connection, handle, _messages) =
                rtnetlink::new_connection().context("cannot open a netlink socket")?;
            tokio::spawn(connection);
            work(handle).await
        })
    })
}

pub(crate) async fn link_index(netlink: &Handle, name: &str) -> Result<u32> {
    let found = netlink
        .link()
        .dump()
        .match_name(name)
        .execute()
        .try_next()
        .await;
    let message = found.with_context(|| format!("cannot look up the device {name}"))?;
    Ok(message
        .with_context(|| format!("there is no device {name}"))?
        .header
        .index)
}

async fn mac_address(netlink: &Handle, name: &str) -> Result<String> {
    use netlink_packet_route::link::LinkAttribute;
    let found = netlink
        .link()
        .dump()
        .match_name(name)
        .execute()
        .try_next()
        .await
        .context("cannot look up a device")?;
    let attributes = found
        .with_context(|| format!("there is no device {name}"))?
        .attributes;
    let bytes = attributes
        .into_iter()
        .find_map(|attribute| match attribute {
            LinkAttribute::Address(bytes) => Some(bytes),
            _ => None,
        });
    let octets: Vec<String> = bytes
        .unwrap_or_default()
        .iter()
        .map(|byte| format!("{byte:02x}"))
        .collect();
    Ok(octets.join(":"))
}

pub(crate) async fn set_link(
    netlink: &Handle,
    change: LinkMessageBuilder<LinkUnspec>,
) -> Result<()> {
    netlink
        .link()
        .set(change.build())
        .execute()
        .await
        .context("cannot configure a device")
}

async fn add_addresses(netlink: &Handle, device: u32, addresses: IpPair) -> Result<()> {
    for address in IpFamily::of_kernel().select(addresses) {
        add_address(netlink, device, address).await?;
    }
    Ok(())
}

async fn add_address(netlink: &Handle, device: u32, address: IpAddr) -> Result<()> {
    let request = netlink
        .address()
        .add_ip(device, address, POD_PREFIX.of(address));
    let added = request.execute().await;
    added.with_context(|| format!("cannot add the address {address}"))
}

/// Adds a route to a network, or the default route, for each family.
async fn route_via(
    netlink: &Handle,
    network: Option<IpPair>,
    gateway: IpPair,
    device: u32,
) -> Result<()> {
    for (index, gateway) in IpFamily::of_kernel()
        .select(gateway)
        .into_iter()
        .enumerate()
    {
        let network = network.map(|network| network.both()[index]);
        add_route(netlink, network, gateway, device).await?;
    }
    Ok(())
}

/// Adds a route to a network, or the default route, in the family of `gateway`.
async fn add_route(
    netlink: &Handle,
    network: Option<IpAddr>,
    gateway: IpAddr,
    device: u32,
) -> Result<()> {
    let (destination, prefix) = match (network, gateway) {
        (Some(network), _) => (network, POD_PREFIX.of(network)),
        (None, IpAddr::V4(_)) => (Ipv4Addr::UNSPECIFIED.into(), 0),
        (None, IpAddr::V6(_)) => (Ipv6Addr::UNSPECIFIED.into(), 0),
    };
    let route = RouteMessageBuilder::<IpAddr>::new_static()
        .destination_prefix(destination, prefix)
        .gateway(gateway)
        .output_interface(device);
    let added = netlink.route().add(route.build()).execute().await;
    added.with_context(|| format!("cannot add a route via {gateway}"))
}
