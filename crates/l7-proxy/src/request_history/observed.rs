// SPDX-License-Identifier: Apache-2.0
//! The recent and the open calls to the services of a namespace, for `/debug/traffic`.

use std::sync::atomic::Ordering;

use admin_api::observed::{Call, Server, ServerKind, Traffic};
use l7_rules::authz::rbac::{Action, Assumption, verdict};
use mesh::NamespacedHostname;
use proxy_core::dry_run::current_minute;
use proxy_core::observed::Client;

use super::{AccessRecord, ProtocolAttrs, RequestHistory};
use crate::local::LocalInfo;
use crate::policy::tracker::ConnectionTracker;
use crate::policy::{ConnectionAttrs, EffectivePolicies};
use crate::state::SharedState;

/// The parts of a proxy that know its traffic.
pub struct Observer<'a> {
    pub local: &'a LocalInfo,
    pub state: &'a SharedState,
    pub history: &'a RequestHistory,
    pub connections: &'a ConnectionTracker,
}

impl Observer<'_> {
    pub fn observe(&self, namespace: &str) -> Traffic {
        let mut services = Vec::from_iter(self.state.read().served.keys().cloned());
        services.retain(|service| *service.namespace == *namespace);
        let open = self.connections.open();

        let servers = services.iter().filter_map(|key| self.service(key, &open));
        Traffic {
            servers: servers.chain(self.own_pod(namespace)).collect(),
            ..Traffic::default()
        }
    }

    /// Set for an ingress gateway, to which the policies of its whole namespace apply.
    fn own_pod(&self, namespace: &str) -> Option<Server> {
        let xds = self.state.read();
        if xds.listeners.is_none() || *self.local.namespace != *namespace {
            return None;
        }
        Some(Server {
            kind: ServerKind::GatewayPod,
            name: self.local.pod.to_string(),
            allow_policies: allow_names(&EffectivePolicies::lookup(&xds, None).ok()?),
            ..Server::default()
        })
    }

    fn service(&self, key: &NamespacedHostname, open: &[ConnectionAttrs]) -> Option<Server> {
        let (service, policies) = {
            let xds = self.state.read();
            let service = xds.mesh.service(&key.namespace, &key.hostname)?.clone();
            (service, EffectivePolicies::lookup(&xds, Some(key)).ok()?)
        };

        let mut records = Vec::new();
        let mut lost = 0;
        if let Some(history) = self.history.0.lock().get(key) {
            let (recent, minute) = (history.recent.lock(), current_minute());
            records.extend(recent.allowed(minute).cloned());
            lost = u64::from(recent.evicted(minute)) + history.missed.load(Ordering::Relaxed);
        }

        // A stream or a TCP connection may be older than the history.
        for connection in open.iter().filter(|it| it.service.as_ref() == Some(key)) {
            let is_recorded = |record: &AccessRecord| {
                record.identity == connection.identity
                    && record.port == connection.destination.port()
            };
            if !records.iter().any(is_recorded) {
                records.push(AccessRecord::new(&policies.tcp_context(connection)));
            }
        }

        records.retain(|record| {
            let enforced = policies.policies().filter(|policy| !policy.is_dry_run());
            let trust_domains = &policies.settings.trust_domains;
            record.with_context(Assumption::Permissive, trust_domains, |access| {
                !verdict(enforced.clone(), access).is_denied()
            })
        });
        Some(Server {
            kind: match service.entry {
                Some(_) => ServerKind::ServiceEntry,
                None => ServerKind::Service,
            },
            name: service.name.to_string(),
            allow_policies: allow_names(&policies),
            has_waypoint: false,
            calls: records.iter().map(|record| self.call(record)).collect(),
            lost,
        })
    }

    fn call(&self, record: &AccessRecord) -> Call {
        let client = Client {
            identity: record.identity.as_ref(),
            network: &self.local.network,
            ip: record.source_ip,
        };
        let connection = client.call(&self.state.read().mesh, record.port);
        match &record.protocol {
            ProtocolAttrs::Http { method, path, .. } => Call {
                method: Some(method.to_string()),
                path: Some(path.to_string()),
                ..connection
            },
            ProtocolAttrs::Tcp(_) => connection,
        }
    }
}

fn allow_names(policies: &EffectivePolicies) -> Vec<String> {
    let enforced = policies.policies().filter(|policy| !policy.is_dry_run());
    let allowing = enforced.filter(|policy| policy.action() == Action::Allow);
    allowing.map(|policy| policy.name().to_owned()).collect()
}
