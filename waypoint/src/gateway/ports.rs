// SPDX-License-Identifier: Apache-2.0
//! Keeps the listening sockets equal to the listeners' ports. A port that stays in the configuration is never rebound.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use l7_rules::gateway::Listeners;
use ops::admin::Routes;
use ops::health::ReadyHandle;
use ops::shutdown::{self, Shutdown};
use proxy_core::admin::spawn_server;
use proxy_core::config::AdminPorts;
use socket2::{SockRef, TcpKeepalive};
use tokio::task::JoinSet;
use tokio::time::sleep;
use tracing::{debug, info, warn};

use super::port::Port;
use super::{Gateway, connection, udp};

/// How often a port that could not be bound is tried again.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Closes the connection of a client that has vanished, after 4.5 minutes of silence.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(180))
    .with_interval(Duration::from_secs(30))
    .with_retries(3);

/// Where an Istio gateway serves metrics too, and where its PodMonitors scrape them.
const ENVOY_STATS_PORT: u16 = 15090;

const UNBOUND_PORTS: (&str, &str) = (
    "culvert_gateway_unbound_ports",
    "Ports of a gateway's listeners that are not open",
);

/// Serves the listeners until the drain starts, then waits for the open connections.
///
/// `ready` is set once the gateway is configured and has bound its own ports. It stays set, so that a later failure of one
/// port does not take the others out of service.
pub async fn serve(gateway: Arc<Gateway>, ready: ReadyHandle) {
    let (proxy, metrics) = (&gateway.proxy, &gateway.metrics);
    metrics.describe(UNBOUND_PORTS.0, UNBOUND_PORTS.1);
    let unbound = metrics.gauge(UNBOUND_PORTS.0, &[]);
    let (mut snapshots, mut changes) = (gateway.snapshot.subscribe(), proxy.state.subscribe());
    let mut closing = pin!(async {
        proxy.draining.requested().await;
        let configured = proxy.state.read().drain_duration();
        sleep(configured.unwrap_or(gateway.config.drain_accept_period)).await;
    });
    let mut ports = Ports::default();
    let mut is_ready = false;
    let mut envoy_stats = None;
    loop {
        let listeners = snapshots.borrow_and_update().listeners.clone();
        let wanted = listeners.iter().flat_map(|listeners| listeners.ports());
        let mut wanted: BTreeSet<Port> = wanted.map(|port| Port::Tcp(port.target_port)).collect();
        let for_udp = listeners
            .iter()
            .flat_map(|listeners| listeners.udp_listeners());
        wanted.extend(for_udp.map(|listener| Port::of(listener)));
        // ztunnel listens there. A gateway that is a waypoint has the listener only to get the port into its Service.
        if proxy.state.read().is_captured_gateway(&proxy.local) {
            wanted.remove(&Port::Tcp(hbone::wire::PORT));
        }

        // The port is not reserved, so a listener may have it.
        if wanted.contains(&Port::Tcp(ENVOY_STATS_PORT)) {
            envoy_stats = None;
        } else if envoy_stats.is_none() && listeners.is_some() {
            envoy_stats = serve_envoy_stats(&gateway);
        }
        ports.reconcile(&gateway, &wanted);
        unbound.set((wanted.len() - ports.open.len()) as f64);
        let is_bound = |port: &Port| is_reserved(*port) || ports.open.contains_key(port);
        let all_bound = wanted.iter().all(is_bound);

        // Another namespace's port that cannot be bound must not keep the other sites from being served.
        let can_serve = |listeners: &Listeners| {
            let tcp = listeners.ports().flat_map(|port| port.listeners());
            let own = tcp
                .chain(listeners.udp_listeners())
                .filter(|listener| ["", &proxy.local.namespace].contains(&listener.namespace()));
            let mut own_ports = own
                .map(|listener| Port::of(listener))
                .filter(|port| wanted.contains(port));
            all_bound || !ports.open.is_empty() && own_ports.all(|port| is_bound(&port))
        };
        if !is_ready
            && listeners.as_deref().is_some_and(can_serve)
            && proxy.state.read().settings.is_some()
        {
            is_ready = true;
            ready.ready();
        }
        tokio::select! {
            () = &mut closing => break,
            _ = snapshots.changed() => {}
            _ = changes.changed(), if !is_ready => {}
            () = sleep(BIND_RETRY_INTERVAL), if !all_bound => {}
            Some(ended) = ports.tasks.join_next() => {
                // The next round binds a failed port again.
                if let Ok(Some(port)) = ended {
                    ports.open.remove(&port);
                }
            }
        }
    }
    ports.open.clear();
    while ports.tasks.join_next().await.is_some() {}
}

/// Serves until the result is dropped. `None` if the port is in use.
fn serve_envoy_stats(gateway: &Gateway) -> Option<Shutdown> {
    let socket = ops::listen::bind((gateway.config.address, ENVOY_STATS_PORT).into());
    let socket = socket
        .inspect_err(|error| debug!(port = ENVOY_STATS_PORT, %error, "cannot serve metrics"))
        .ok()?;

    let (close, closed) = shutdown::channel();
    spawn_server(
        Routes::new().metrics(gateway.metrics.clone()),
        socket,
        "stats",
        closed,
    );
    Some(close)
}

#[derive(Default)]
struct Ports {
    /// Dropping an entry closes its listening socket.
    open: BTreeMap<Port, Shutdown>,
    /// Each ends with its last connection, and returns its port if the socket failed.
    tasks: JoinSet<Option<Port>>,
}

impl Ports {
    fn reconcile(&mut self, gateway: &Arc<Gateway>, wanted: &BTreeSet<Port>) {
        let mut results = gateway.ports.lock();
        results.retain(|port, _| wanted.contains(port));
        self.open.retain(|port, _| {
            let is_wanted = wanted.contains(port);
            if !is_wanted {
                info!(
                    port = port.number(),
                    protocol = port.protocol(),
                    "stopped listening"
                );
            }
            is_wanted
        });
        for &port in wanted {
            if self.open.contains_key(&port) {
                continue;
            }
            let result = self.bind(gateway, port);
            match &result {
                Ok(()) => info!(
                    port = port.number(),
                    protocol = port.protocol(),
                    "listening"
                ),
                Err(_) if results.get(&port) == Some(&result) => {}
                Err(error) => warn!(
                    port = port.number(),
                    protocol = port.protocol(),
                    error,
                    "cannot listen"
                ),
            }
            results.insert(port, result);
        }
    }

    fn bind(&mut self, gateway: &Arc<Gateway>, port: Port) -> Result<(), String> {
        match port {
            _ if is_reserved(port) => {
                Err("the port is reserved for the admin, metrics or readiness server".into())
            }
            Port::Tcp(number) => self.bind_tcp(gateway, number),
            Port::Udp(number) => self.bind_udp(gateway, number),
        }
    }

    fn bind_udp(&mut self, gateway: &Arc<Gateway>, port: u16) -> Result<(), String> {
        let socket =
            udp::bind((gateway.config.address, port).into()).map_err(|error| error.to_string())?;
        let (close, closed) = shutdown::channel();
        self.open.insert(Port::Udp(port), close);

        let gateway = Arc::clone(gateway);
        let listening = async move {
            let error = udp::serve(gateway, socket, closed).await.err()?;
            warn!(port, protocol = "udp", %error, "listening socket failed");
            Some(Port::Udp(port))
        };
        self.tasks
            .spawn(ops::task::supervised("gateway listener", listening));
        Ok(())
    }

    fn bind_tcp(&mut self, gateway: &Arc<Gateway>, port: u16) -> Result<(), String> {
        let socket = ops::listen::bind((gateway.config.address, port).into());
        let socket = socket.map_err(|error| error.to_string())?;
        // Accepted sockets inherit it.
        let keepalive = SockRef::from(&socket).set_tcp_keepalive(&KEEPALIVE);
        keepalive.map_err(|error| error.to_string())?;
        let (close, closed) = shutdown::channel();
        self.open.insert(Port::Tcp(port), close);
        // The gateway's limiters close connections before this is reached, unless the workers fall behind.
        let limit = 2 * (gateway.proxy.limits.connections + gateway.config.handshakes);
        let gateway = Arc::clone(gateway);
        let accept = move |socket, peer| connection::serve(Arc::clone(&gateway), socket, peer);
        let listening = async move {
            let served = ops::serve::serve(socket, "gateway", limit, closed, accept).await;
            let error = served.err()?;
            warn!(port, %error, "listening socket failed");
            Some(Port::Tcp(port))
        };
        self.tasks
            .spawn(ops::task::supervised("gateway listener", listening));
        Ok(())
    }
}

fn is_reserved(port: Port) -> bool {
    matches!(port, Port::Tcp(number) if AdminPorts::DEFAULT.contains(number))
}
