// SPDX-License-Identifier: Apache-2.0
//! The proxy of one pod: opens its listeners inside its network namespace, and closes them again.

use std::io;
use std::sync::Arc;

use capture::Netns;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tracing::{Instrument as _, info_span, warn};

use super::listener::Listener;
use super::listener_kind::{self, ListenerKind};
use super::state::Pod;
use super::syn_queue;
use crate::dns::resolved;
use crate::hot_restart::NamedSockets;
use crate::proxy::context::{Capture, PodContext, SharedState, StartError};
use crate::proxy::dns::{self, DnsProxy};
use crate::proxy::older_connections;
use crate::proxy::udp::UdpProxy;

/// When this process accepts on listeners that it shares with another (hot restart).
pub(super) struct Switches {
    /// False while a successor accepts.
    pub accepting: watch::Sender<bool>,
    /// True once a predecessor has stopped accepting.
    pub taken_over: watch::Sender<bool>,
}

impl Switches {
    /// If it `is_awaited`, waits for the takeover or for the pod's drain.
    fn takeover(&self, pod: &PodContext, is_awaited: bool) -> impl Future<Output = ()> + use<> {
        let (mut taken_over, drain) = (self.taken_over.subscribe(), pod.drain_signal());
        async move {
            tokio::select! {
                _ = taken_over.wait_for(|is_done| *is_done || !is_awaited) => {}
                () = drain.requested() => {}
            }
        }
    }
}

pub(crate) struct PodProxy {
    pub context: Arc<PodContext>,
    /// Cleared when the proxy stops accepting.
    listeners: Mutex<Vec<(ListenerKind, Arc<TcpListener>)>>,
    udp: Mutex<Option<UdpProxy>>,
}

impl PodProxy {
    /// Starts serving a pod, reusing any listeners inherited from the previous process.
    pub(super) fn start(
        pod: &Pod<Netns>,
        capture: Capture,
        shared: &Arc<SharedState>,
        dns_proxy: Option<&Arc<DnsProxy>>,
        switches: &Switches,
        mut inherited: NamedSockets,
    ) -> Result<Self, StartError> {
        let Pod {
            uid,
            info,
            netns,
            holds_syns,
        } = pod.clone();
        let context = PodContext::new(uid, info, netns, capture, shared)?;
        if let Some(file) = inherited.take(resolved::FILE_NAME) {
            context.names.inherit(file);
        }
        context.holds_syns.send_replace(holds_syns);
        // The predecessor has the queue until the takeover, and needs the sockets of the SYNs that it releases.
        let defers_outbound = holds_syns && inherited.len() > 0;
        let accept_switch = &switches.accepting;
        let settings = &shared.settings;
        let (kinds, dns_proxy) = match capture {
            Capture::Redirected => (ListenerKind::all(settings.socks5), dns_proxy),
            Capture::None => (&[ListenerKind::Hbone][..], None),
        };
        let listen_error = |port| move |error| StartError::Listen { port, error };
        let dns_listeners = dns_proxy.map(|proxy| {
            let address = proxy.settings.listen;
            dns::listen(&pod.netns, address, &settings.inpod).map_err(listen_error(address.port()))
        });
        let dns_listeners = dns_listeners.transpose()?;
        let mut listeners = Vec::new();
        for &kind in kinds {
            let socket = match inherited.take(kind.name()) {
                Some(socket) => listener_kind::inherit(socket),
                None => kind.listen(&pod.netns, &settings.inpod),
            };
            let socket = socket.and_then(|socket| {
                kind.configure(&socket, &settings.tcp)?;
                let _runtime_guard = shared.workers.enter(context.home);
                TcpListener::from_std(socket)
            });
            listeners.push((kind, Arc::new(socket.map_err(listen_error(kind.port()))?)));
        }
        // An application may have one of the ports. Its TCP is served all the same, and the node agent reports the rest.
        let udp = settings.udp.filter(|_| capture == Capture::Redirected).and_then(|config| {
            let options = listener_kind::listen_options(&settings.inpod);
            let started = UdpProxy::start(&context, config, options, accept_switch.subscribe(), |name| inherited.take(name));
            started.inspect_err(|error| warn!(pod = %pod.info, ports = ?capture::contract::UDP_PORTS, %error, "cannot open the UDP ports in the pod")).ok()
        });

        for (kind, socket) in listeners.iter().cloned() {
            let span = info_span!("proxy", wl = %pod.info);
            let pod = Arc::clone(&context);
            let accepting = Listener { pod, kind, socket }.run(accept_switch.subscribe());
            let takeover =
                switches.takeover(&context, defers_outbound && kind == ListenerKind::Outbound);
            let accepting = ops::task::supervised("pod listener", takeover.then(|()| accepting));
            let task = context.tasks.track_future(accepting.instrument(span));
            shared.workers.spawn(context.home, task);
        }
        let holding = syn_queue::run(Arc::clone(&context), accept_switch.subscribe());
        let holding = switches
            .takeover(&context, defers_outbound)
            .then(|()| holding);
        context.spawn(
            ops::task::supervised("SYN queue", holding)
                .instrument(info_span!("proxy", wl = %pod.info)),
        );

        if capture == Capture::Redirected {
            let judging = older_connections::run(Arc::clone(&context));
            context.spawn(
                ops::task::supervised("older connections", judging)
                    .instrument(info_span!("proxy", wl = %pod.info)),
            );
        }
        if let Some((proxy, listeners)) = dns_proxy.zip(dns_listeners) {
            dns::serve(&context, proxy, listeners);
        }
        Ok(Self {
            context,
            listeners: Mutex::new(listeners),
            udp: Mutex::new(udp),
        })
    }

    /// Adds duplicates of the pod's listeners, for another process to accept from, and its resolved names.
    pub(super) fn export_listeners(&self, sockets: &mut NamedSockets) -> io::Result<()> {
        sockets.add(resolved::FILE_NAME, &self.context.names.export()?)?;
        if let Some(udp) = &*self.udp.lock() {
            udp.export(|name, socket| sockets.add(name, &socket))?;
        }
        let listeners = self.listeners.lock();
        let mut listeners = listeners.iter();
        listeners.try_for_each(|(kind, listener)| sockets.add(kind.name(), &**listener))
    }

    pub(super) fn stop_accepting(&self) {
        self.context.stop_accepting();
        self.listeners.lock().clear();
        self.udp.lock().take();
    }
}
