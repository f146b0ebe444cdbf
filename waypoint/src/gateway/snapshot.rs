// SPDX-License-Identifier: Apache-2.0
//! The listeners joined with their certificates. Each change of either makes a new snapshot, which keeps what has not
//! changed from the previous one: the TLS sessions and the open connections of a listener.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use hbone::datagrams::QueueBudget;
use l7_rules::gateway::{Listener, ListenerPort, Listeners};
use ops::shutdown::{self, Shutdown};
use proto::waypoint::listener::Kind;
use proto::waypoint::{ClientValidation, ServerTls};

use super::secret::{Secret, Secrets};
use super::tls::Termination;

#[derive(Default)]
pub(super) struct Snapshot {
    /// `None` until the Gateway resource arrives.
    pub(super) listeners: Option<Arc<Listeners>>,
    by_id: HashMap<Arc<str>, ActiveListener>,
    pub(super) backend_certificate: Option<Arc<Secret>>,
    /// For the queued datagrams of each namespace that has a UDP listener.
    pub(super) udp_queues: HashMap<Box<str>, QueueBudget>,
    pub(super) problems: BTreeSet<String>,
}

pub(super) struct ActiveListener {
    pub(super) listener: Arc<Listener>,
    certificates: Vec<Arc<Secret>>,
    /// Set if the listener terminates TLS. An error is why every handshake fails.
    pub(super) termination: Option<Result<Arc<Termination>, String>>,
    /// Its last clone is dropped when the connections that the listener has accepted must end.
    pub(super) removal: Shutdown,
}

impl Snapshot {
    pub(super) fn new(
        listeners: Option<Arc<Listeners>>,
        secrets: &Secrets,
        previous: &Self,
    ) -> Self {
        let mut next = Self::default();
        let Some(listeners) = listeners else {
            return next;
        };
        next.problems.extend(listeners.problems().iter().cloned());
        for port in listeners.ports() {
            // An HTTP connection belongs to its port: each request chooses among the port's listeners.
            let http_removal = previous.http_removal(port.target_port);
            for listener in port.listeners() {
                let mut active = next.activate(listener, secrets, previous);
                if listener.kind == Kind::Http {
                    active.removal = http_removal.clone();
                }
                next.by_id.insert(Arc::clone(&listener.id), active);
            }
        }
        if !listeners.backend_certificate.is_empty() {
            let name = &listeners.backend_certificate;
            next.backend_certificate = next.secret(secrets, name, "backend client certificate");
        }
        // Open flows still count towards the previous budgets.
        for namespace in listeners
            .udp_listeners()
            .map(|listener| listener.namespace())
        {
            let queues = previous
                .udp_queues
                .get(namespace)
                .cloned()
                .unwrap_or_default();
            next.udp_queues.insert(namespace.into(), queues);
        }
        next.listeners = Some(listeners);
        next
    }

    pub(super) fn port(&self, target_port: u16) -> Option<&ListenerPort> {
        self.listeners.as_ref()?.port(target_port)
    }

    /// The listener that accepts a connection to this port.
    pub(super) fn select(&self, target_port: u16, sni: Option<&str>) -> Option<&ActiveListener> {
        let port = self.port(target_port)?;
        let listener = match port.expects_tls() {
            true => port.select(sni)?,
            false => port.listeners().next()?,
        };
        self.by_id.get(&listener.id)
    }

    fn http_removal(&self, target_port: u16) -> Shutdown {
        let active = self.select(target_port, None);
        let active = active.filter(|active| active.listener.kind == Kind::Http);
        active.map_or_else(|| shutdown::channel().0, |active| active.removal.clone())
    }

    fn activate(
        &mut self,
        listener: &Arc<Listener>,
        secrets: &Secrets,
        previous: &Self,
    ) -> ActiveListener {
        let owner = format!("listener {}", listener.name);
        let names = listener.tls.iter().flat_map(|tls| &tls.certificates);
        let certificates: Vec<_> = names
            .filter_map(|name| self.secret(secrets, name, &owner))
            .collect();

        let kept = previous.by_id.get(&listener.id);
        let kept = kept.filter(|kept| admission(&kept.listener) == admission(listener));
        let unchanged = kept
            .filter(|kept| kept.listener.tls == listener.tls && kept.certificates == certificates);
        let termination = match (unchanged, listener.kind) {
            (Some(unchanged), _) => unchanged.termination.clone(),
            (None, kind @ (Kind::Https | Kind::TlsTerminate)) => {
                let missing = ServerTls::default();
                let settings = listener.tls.as_ref().unwrap_or(&missing);
                Some(Termination::new(kind, settings, certificates.clone()).map(Arc::new))
            }
            (None, Kind::Http | Kind::Tcp | Kind::TlsPassthrough | Kind::Udp) => None,
        };
        let problem = match &termination {
            Some(Ok(termination)) => termination.problem(),
            Some(Err(reason)) => Some(reason.as_str()),
            None => None,
        };
        self.problems
            .extend(problem.map(|problem| format!("{owner}: {problem}")));
        ActiveListener {
            listener: Arc::clone(listener),
            certificates,
            termination,
            removal: kept.map_or_else(|| shutdown::channel().0, |kept| kept.removal.clone()),
        }
    }

    /// Looks up a secret, and records a problem of `owner` if it is unusable.
    fn secret(&mut self, secrets: &Secrets, name: &str, owner: &str) -> Option<Arc<Secret>> {
        let reason = match secrets.get(name) {
            Some(Ok(secret)) => return Some(Arc::clone(secret)),
            Some(Err(_)) => "was rejected",
            None => "has not been received from the control plane",
        };
        self.problems
            .insert(format!("{owner}: secret {name} {reason}"));
        None
    }
}

/// The fields that a connection was admitted under. If one changes, the connection must end.
fn admission(listener: &Listener) -> (u16, Kind, Option<&ClientValidation>) {
    let tls = listener.tls.as_ref();
    let validation = tls.and_then(|tls| tls.client_validation.as_ref());
    (listener.target_port, listener.kind, validation)
}
