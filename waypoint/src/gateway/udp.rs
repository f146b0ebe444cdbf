// SPDX-License-Identifier: Apache-2.0
//! A UDP listener: reads its socket on one worker, and assigns each datagram to the flow of its source address.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use l7_proxy::gateway::Client;
use l7_proxy::udp::Flow;
use ops::quota::{QuotaPermit, fair_share};
use ops::shutdown::DrainSignal;
use ops::workers::WorkerId;
use proxy_core::udp::{DropReason, count_dropped, count_eviction};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::UdpSocket;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::Gateway;

/// All clients share the socket. The kernel limits this to `net.core.rmem_max`.
const RECEIVE_BUFFER: usize = 2 << 20;

/// The unspecified IPv6 address stands for both families, or for IPv4 on a host without IPv6.
pub(super) fn bind(address: SocketAddr) -> io::Result<std::net::UdpSocket> {
    let socket = match Socket::new(
        Domain::for_address(address),
        Type::DGRAM.nonblocking(),
        None,
    ) {
        Err(_) if address.is_ipv6() && address.ip().is_unspecified() => {
            return bind((Ipv4Addr::UNSPECIFIED, address.port()).into());
        }
        socket => socket?,
    };
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

/// Serves the socket until `closed`, and then ends its flows.
pub(super) async fn serve(
    gateway: Arc<Gateway>,
    socket: std::net::UdpSocket,
    closed: DrainSignal,
) -> io::Result<()> {
    let proxy = Arc::clone(&gateway.proxy);
    let worker = proxy.workers.assign_home();
    let (report, result) = oneshot::channel();
    proxy.workers.spawn(worker, async move {
        let serving = async { Flows::new(gateway, worker, socket)?.run(closed).await };
        _ = report.send(serving.await);
    });
    result.await.unwrap_or(Ok(()))
}

struct Flows {
    gateway: Arc<Gateway>,
    worker: WorkerId,
    socket: Arc<UdpSocket>,
    port: u16,
    by_client: HashMap<SocketAddr, Arc<Flow>>,
    /// One for each flow but the first, which a listener may always have.
    permits: Vec<QuotaPermit>,
    /// Each returns its entry of the table.
    tasks: JoinSet<(SocketAddr, Arc<Flow>)>,
}

impl Flows {
    fn new(
        gateway: Arc<Gateway>,
        worker: WorkerId,
        socket: std::net::UdpSocket,
    ) -> io::Result<Self> {
        Ok(Self {
            gateway,
            worker,
            port: socket.local_addr()?.port(),
            socket: Arc::new(UdpSocket::from_std(socket)?),
            by_client: HashMap::new(),
            permits: Vec::new(),
            tasks: JoinSet::new(),
        })
    }

    async fn run(mut self, closed: DrainSignal) -> io::Result<()> {
        let mut buffer = vec![0; 1 << 16];
        let mut closing = std::pin::pin!(closed.requested());
        let result = loop {
            tokio::select! {
                biased;
                () = &mut closing => break Ok(()),
                Some(ended) = self.tasks.join_next() => match ended {
                    Ok((client, flow)) => self.remove(client, &flow),
                    Err(panic) => break Err(io::Error::other(panic)),
                },
                received = self.socket.recv_from(&mut buffer) => match received {
                    Ok((length, client)) => self.dispatch(client, &buffer[..length]),
                    Err(error) => break Err(error),
                },
            }
        };

        self.by_client.values().for_each(|flow| flow.close());
        while self.tasks.join_next().await.is_some() {}
        result
    }

    /// The client may have a newer flow by now.
    fn remove(&mut self, client: SocketAddr, flow: &Arc<Flow>) {
        if self
            .by_client
            .get(&client)
            .is_some_and(|current| Arc::ptr_eq(current, flow))
        {
            self.by_client.remove(&client);
            self.permits.pop();
        }
    }

    fn dispatch(&mut self, client: SocketAddr, payload: &[u8]) {
        match self
            .by_client
            .get(&client)
            .cloned()
            .or_else(|| self.open(client))
        {
            Some(flow) => flow.push(payload),
            None => count_dropped(DropReason::NoFlow, 1),
        }
    }

    /// `None` if the listener has been removed.
    fn open(&mut self, client: SocketAddr) -> Option<Arc<Flow>> {
        let snapshot = self.gateway.snapshot();
        let listener = Arc::clone(snapshot.listeners.as_ref()?.udp_listener(self.port)?);
        let config = self.gateway.config;
        if !self.by_client.is_empty() {
            match self.acquire(listener.namespace()) {
                Some(permit) => self.permits.push(permit),
                None => self.evict(),
            }
        }

        let queues = snapshot.udp_queues.get(listener.namespace());
        let flow = Arc::new(Flow::new(queues.cloned().unwrap_or_default()));
        self.by_client.insert(client, Arc::clone(&flow));
        let proxy = Arc::clone(&self.gateway.proxy);
        let described = Client {
            worker: self.worker,
            addr: client,
            local: SocketAddr::new(proxy.local.address, self.port),
            listener,
            server_name: None,
            tls: None,
            identity: None,
            limits: config.http,
        };
        let socket = Arc::clone(&self.socket);
        let own = Arc::clone(&flow);
        self.tasks.spawn(async move {
            // Not through the runtime, which refuses a write until it has seen the socket writable.
            let reply = |payload: &[u8]| {
                SockRef::from(&*socket)
                    .send_to(payload, &client.into())
                    .map(drop)
            };
            l7_proxy::udp::serve(proxy, described, &own, config.udp_idle_timeout, reply).await;
            (client, own)
        });
        Some(flow)
    }

    /// The permit for one more flow. A listener leaves room for the others of its namespace, as that does for other namespaces.
    fn acquire(&self, namespace: &str) -> Option<QuotaPermit> {
        let Gateway {
            config,
            udp_flows,
            proxy,
            ..
        } = &*self.gateway;
        let namespace = if namespace.is_empty() {
            &proxy.local.namespace
        } else {
            namespace
        };

        let held = self.by_client.len();
        if held >= config.max_udp_flows || fair_share(held, udp_flows.room(namespace)) == 0 {
            return None;
        }
        udp_flows.acquire(namespace, 1)
    }

    /// Closes the flow that has been idle for longest: most flows of a protocol like DNS are over long before their timeout.
    fn evict(&mut self) {
        let ranked = self
            .by_client
            .iter()
            .map(|(client, flow)| (flow.rank(), *client));
        if let Some(flow) = ranked
            .min()
            .and_then(|(_, client)| self.by_client.remove(&client))
        {
            flow.close();
            count_eviction();
        }
    }
}
