// SPDX-License-Identifier: Apache-2.0
//! History of recent requests and connections per service, for policy dry runs ([`dry_run`]) and generated policies ([`observed`]).
//!
//! It stores the client's identity and addresses, the port, and either the method, authority and path (HTTP) or the
//! SNI, if it was inspected (TCP). Headers and JWTs are not stored, so conditions on them are undecidable. Recording
//! never blocks a request: if the lock is contended or the request is too long, it is only counted as missed.

pub mod dry_run;
pub mod observed;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use l7_rules::authz::rbac::{AccessContext, ServerName};
use mesh::{AccessHistory, AccessOutcome, NamespacedHostname, Store};
use parking_lot::Mutex;
use proxy_core::dry_run::current_minute;
use spiffe::SpiffeId;

/// Maximum number of services with a history.
const MAX_SERVICES: usize = 1024;
/// Maximum total length of method, authority, path and SNI, in bytes.
const MAX_RECORD_BYTES: usize = 1024;

/// The recent accesses of all services.
#[derive(Default)]
pub struct RequestHistory(Mutex<HashMap<NamespacedHostname, Arc<ServiceHistory>>>);

/// The recent accesses of one service.
#[derive(Default)]
pub struct ServiceHistory {
    recent: Mutex<AccessHistory<AccessRecord>>,
    /// Number of accesses that were not recorded.
    missed: AtomicU64,
}

/// The stored attributes of an access. Accesses with equal attributes share one entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AccessRecord {
    identity: Option<SpiffeId>,
    source_ip: IpAddr,
    remote_ip: Option<IpAddr>,
    destination_ip: Option<IpAddr>,
    port: u16,
    protocol: ProtocolAttrs,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum ProtocolAttrs {
    Http {
        method: Box<str>,
        authority: Box<str>,
        path: Box<str>,
    },
    /// The SNI. The outer `None` means that it was not inspected.
    Tcp(Option<Option<Box<str>>>),
}

impl RequestHistory {
    /// Returns a service's history, creating it if needed; `None` if the limit on services is reached.
    pub(crate) fn for_service(&self, service: &NamespacedHostname) -> Option<Arc<ServiceHistory>> {
        let mut services = self.0.lock();
        if let Some(history) = services.get(service) {
            return Some(Arc::clone(history));
        }
        (services.len() < MAX_SERVICES)
            .then(|| Arc::clone(services.entry(service.clone()).or_default()))
    }

    /// Evicts services that were removed. Call it periodically.
    pub fn expire(&self, mesh: &Store) {
        let mut services = self.0.lock();
        services.retain(|name, _| mesh.service(&name.namespace, &name.hostname).is_some());
    }

    fn snapshot(&self) -> Vec<(NamespacedHostname, Arc<ServiceHistory>)> {
        let services = self.0.lock();
        services
            .iter()
            .map(|(name, history)| (name.clone(), Arc::clone(history)))
            .collect()
    }
}

impl ServiceHistory {
    /// Records an access that went through authorization.
    pub fn record(&self, outcome: AccessOutcome, access: &AccessContext<'_>) {
        let (line, sni) = (request_line(access), server_name(access));
        let length = line.map_or(0, |line| line.iter().map(|part| part.len()).sum::<usize>());
        let length = length + sni.flatten().map_or(0, str::len);
        let recent = (length <= MAX_RECORD_BYTES)
            .then(|| self.recent.try_lock())
            .flatten();
        let Some(mut recent) = recent else {
            self.missed.fetch_add(1, Ordering::Relaxed);
            return;
        };
        let AccessContext {
            identity,
            source_ip,
            remote_ip,
            destination_port: port,
            ..
        } = *access;
        // The two addresses differ only behind a trusted proxy, and only a connection has a server name in place of a path.
        let forwarded_for = remote_ip.filter(|ip| *ip != source_ip);
        let [method, host, path] = line.unwrap_or(["", sni.flatten().unwrap_or_default(), ""]);
        let key = (identity, source_ip, forwarded_for, port, method, host, path);
        recent.record(
            current_minute(),
            outcome,
            key,
            |stored| stored.matches(access),
            || AccessRecord::new(access),
        );
    }
}

/// Method, authority and path.
fn request_line<'r>(access: &AccessContext<'r>) -> Option<[&'r str; 3]> {
    let request = access.request?;
    Some([request.method, request.authority, request.path])
}

fn server_name<'r>(access: &AccessContext<'r>) -> Option<Option<&'r str>> {
    match access.server_name {
        ServerName::NotInspected => None,
        ServerName::Absent => Some(None),
        ServerName::Named(name) => Some(Some(name)),
    }
}

impl AccessRecord {
    fn new(access: &AccessContext<'_>) -> Self {
        Self {
            identity: access.identity.cloned(),
            source_ip: access.source_ip,
            remote_ip: access.remote_ip,
            destination_ip: access.destination_ips.first().copied(),
            port: access.destination_port,
            protocol: match request_line(access) {
                Some([method, authority, path]) => ProtocolAttrs::Http {
                    method: method.into(),
                    authority: authority.into(),
                    path: path.into(),
                },
                None => ProtocolAttrs::Tcp(server_name(access).map(|name| name.map(Into::into))),
            },
        }
    }

    fn matches(&self, access: &AccessContext<'_>) -> bool {
        let same = match (&self.protocol, request_line(access)) {
            (
                ProtocolAttrs::Http {
                    method,
                    authority,
                    path,
                },
                Some(line),
            ) => [&**method, &**authority, &**path] == line,
            (ProtocolAttrs::Tcp(stored), None) => {
                stored.as_ref().map(Option::as_deref) == server_name(access)
            }
            _ => false,
        };
        same && self.port == access.destination_port
            && self.source_ip == access.source_ip
            && self.remote_ip == access.remote_ip
            && self.destination_ip == access.destination_ips.first().copied()
            && self.identity.as_ref() == access.identity
    }
}
