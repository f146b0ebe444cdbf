// SPDX-License-Identifier: Apache-2.0
//! Failover between clusters. The endpoints of a remote cluster, or behind one network gateway, become unreachable
//! together, so they are ejected together.
//!
//! ```text
//!             no response, or an untrusted root
//!  healthy ─────────────────────────────────────► ejected ◄──┐ a probe fails; the next is due 1 s later
//!     ▲                                            │  └──────┘
//!     └── a probe or a connect succeeds, or ───────┘
//!         nothing has failed for 2 min
//! ```
//!
//! Unlike an ejected endpoint, an ejected domain is not tested with a client's connection, unless nothing else is left.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::address::GatewayAddress;
use crate::workload::Workload;

/// How long a probe, or an attempt for which there is an alternative, may take. Allows for one lost SYN.
pub const REMOTE_TIMEOUT: Duration = Duration::from_secs(2);

/// The time from a failure to the next probe, and the minimum time between the probes of a healthy domain.
pub const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The maximum number of endpoints that one connection or request tries, when remote ones fail.
pub const MAX_ATTEMPTS: usize = 16;

/// An ejection ends this long after the last failure. Only traffic starts probes, so the domain may no longer exist.
const EJECTION_TTL: Duration = Duration::from_secs(120);

/// The maximum number of domains tracked. Further ones have only their endpoints ejected.
const MAX_TRACKED: usize = 256;

/// Remote endpoints that share one path from this proxy.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum FailureDomain {
    /// Another cluster on this network.
    Cluster(Arc<str>),
    /// A gateway to another network.
    Gateway(Arc<GatewayAddress>),
}

impl FailureDomain {
    /// The domain of an endpoint; `None` if it is in the source's cluster, or has no gateway that leads to it.
    pub fn of(endpoint: &Workload, source: &Workload) -> Option<Self> {
        if endpoint.network != source.network {
            return endpoint.network_gateway.clone().map(Self::Gateway);
        }
        let cluster = &endpoint.cluster_id;
        (*cluster != source.cluster_id).then(|| Self::Cluster(Arc::clone(cluster)))
    }

    pub fn kind(&self) -> &'static str {
        match self {
            Self::Cluster(_) => "cluster",
            Self::Gateway(_) => "gateway",
        }
    }
}

impl fmt::Display for FailureDomain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cluster(name) => f.write_str(name),
            Self::Gateway(gateway) => gateway.destination.fmt(f),
        }
    }
}

/// Why a domain is ejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outage {
    /// The metric label.
    pub reason: &'static str,
    pub error: Arc<str>,
}

/// The state of an ejected domain.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DomainEjection {
    /// The latest failure.
    pub outage: Outage,
    pub since: Instant,
    /// Whether a probe has failed since the ejection.
    pub is_confirmed: bool,
    until: Instant,
}

#[derive(Debug, Clone)]
struct DomainState {
    ejection: Option<DomainEjection>,
    next_probe: Instant,
}

/// Tracks the domains that are ejected or were recently probed.
#[derive(Debug, Clone, Default)]
pub struct DomainHealth {
    domains: HashMap<FailureDomain, DomainState>,
    /// Set in the view for probes, in which every other domain and the local cluster are avoided.
    only: Option<Vec<FailureDomain>>,
}

impl DomainHealth {
    /// Whether no pick is affected. Always true in a mesh of one cluster.
    pub fn is_empty(&self) -> bool {
        self.domains.is_empty() && self.only.is_none()
    }

    pub fn ejection(&self, domain: &FailureDomain, now: Instant) -> Option<&DomainEjection> {
        self.domains.get(domain)?.ejection(now)
    }

    /// Whether picks avoid a domain. `None` is the local cluster.
    pub fn is_avoided(&self, domain: Option<&FailureDomain>, now: Instant) -> bool {
        match &self.only {
            Some(only) => domain.is_none_or(|domain| !only.contains(domain)),
            None => domain.is_some_and(|domain| self.ejection(domain, now).is_some()),
        }
    }

    pub fn ejected(&self, now: Instant) -> impl Iterator<Item = (&FailureDomain, &DomainEjection)> {
        let domains = self.domains.iter();
        domains.filter_map(move |(domain, state)| Some((domain, state.ejection(now)?)))
    }

    /// Records the failure of a connect or a probe. Returns whether it ejects the domain.
    pub fn record_failure(&mut self, domain: &FailureDomain, outage: Outage, now: Instant) -> bool {
        let Some(state) = self.state(domain, now) else {
            return false;
        };
        let previous = state.ejection(now);
        let is_new = previous.is_none();
        state.ejection = Some(DomainEjection {
            outage,
            since: previous.map_or(now, |previous| previous.since),
            is_confirmed: previous.is_some_and(|previous| previous.is_confirmed),
            until: now + EJECTION_TTL,
        });
        if is_new {
            state.next_probe = now + PROBE_INTERVAL;
        }
        is_new
    }

    /// Records that a probe failed. Call it before [`Self::record_failure`].
    pub fn record_probe_failure(&mut self, domain: &FailureDomain, now: Instant) {
        if let Some(state) = self.domains.get_mut(domain) {
            state.next_probe = now + PROBE_INTERVAL;
            if let Some(ejection) = &mut state.ejection {
                ejection.is_confirmed = true;
            }
        }
    }

    /// Records that a connect or a probe reached the domain. Returns whether that ends an ejection.
    pub fn record_success(&mut self, domain: &FailureDomain, now: Instant) -> bool {
        self.domains.get_mut(domain).is_some_and(|state| {
            state.next_probe = now + PROBE_INTERVAL;
            let ejection = state.ejection.take();
            ejection.is_some_and(|ejection| now < ejection.until)
        })
    }

    /// Whether a probe may start: none is in flight, and the interval has passed.
    pub fn is_probe_due(&self, domain: &FailureDomain, now: Instant) -> bool {
        let state = self.domains.get(domain);
        state.is_none_or(|state| state.next_probe <= now)
    }

    /// Records the start of a probe, if one is due. Returns whether the caller must run it.
    pub fn start_probe(&mut self, domain: &FailureDomain, now: Instant) -> bool {
        let due = self.state(domain, now);
        let due = due.filter(|state| state.next_probe <= now);
        due.map(|state| state.next_probe = now + REMOTE_TIMEOUT + PROBE_INTERVAL)
            .is_some()
    }

    /// A view in which a pick prefers the ejected domains whose probe is due; `None` if there are none.
    pub fn probe_view(&self, now: Instant) -> Option<Self> {
        let ejected = self.ejected(now).map(|(domain, _)| domain);
        let due = ejected.filter(|domain| self.is_probe_due(domain, now));
        let due: Vec<_> = due.cloned().collect();
        (!due.is_empty()).then(|| Self {
            domains: HashMap::new(),
            only: Some(due),
        })
    }

    /// Drops the domains that are neither ejected nor recently probed.
    pub fn expire(&mut self, now: Instant) {
        self.domains
            .retain(|_, state| state.ejection(now).is_some() || now < state.next_probe);
    }

    fn state(&mut self, domain: &FailureDomain, now: Instant) -> Option<&mut DomainState> {
        self.expire(now);
        if self.domains.len() >= MAX_TRACKED && !self.domains.contains_key(domain) {
            return None;
        }
        Some(self.domains.entry(domain.clone()).or_insert(DomainState {
            ejection: None,
            next_probe: now,
        }))
    }
}

impl DomainState {
    fn ejection(&self, now: Instant) -> Option<&DomainEjection> {
        let ejection = self.ejection.as_ref();
        ejection.filter(|ejection| now < ejection.until)
    }
}
