// SPDX-License-Identifier: Apache-2.0
//! The callers of the access matrix, and whether the proxies on their way admit them. No I/O.
//!
//! A sidecar decides by Linkerd's rules. ztunnel and waypoints decide by the translated policies, with their own code.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use linkerd_policy::{Inbound, Reference, Settings};
use mesh::{Connection, Decision, PolicySet};
use model::NamespacedName;
use model::index::linkerd::PortAccess;
use spiffe::{SpiffeId, TrustDomain};

/// What handles a pod's traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DataPlane {
    None,
    Sidecar,
    Ambient,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Caller {
    /// A service account as `namespace/name`, or any other identity.
    pub(super) name: String,
    /// As a sidecar sees it. `None` for plaintext.
    linkerd_identity: Option<String>,
    /// As ztunnel and waypoints see it. `None` for plaintext, and if they refuse its certificate.
    id: Option<SpiffeId>,
}

impl Caller {
    pub(super) fn outside_the_mesh() -> Self {
        Self {
            name: "outside the mesh".to_owned(),
            linkerd_identity: None,
            id: None,
        }
    }

    pub(super) fn account(namespace: &str, account: &str, settings: &Settings) -> Self {
        Self::with_identity(&settings.identity(namespace, account), settings)
    }

    /// `identity` is a Linkerd name or a URI.
    pub(super) fn with_identity(identity: &str, settings: &Settings) -> Self {
        let domain = TrustDomain::default();
        let account = identity.strip_suffix(&format!(".{}", settings.identity_suffix()));
        let (name, id) = match account.and_then(|account| account.rsplit_once('.')) {
            Some((account, namespace)) => (
                format!("{namespace}/{account}"),
                SpiffeId::new(&domain, namespace, account).ok(),
            ),
            None => (identity.to_owned(), SpiffeId::parse_any(identity).ok()),
        };
        Self {
            name,
            linkerd_identity: Some(identity.to_owned()),
            id: id.filter(|id| !id.is_account() || id.trust_domain() == domain.as_str()),
        }
    }

    /// Whether ztunnel and waypoints refuse its certificate.
    pub(super) fn is_refused(&self) -> bool {
        self.linkerd_identity.is_some() && self.id.is_none()
    }
}

/// One connection or request.
#[derive(Clone, Copy)]
pub(super) struct Call<'c> {
    pub(super) caller: &'c Caller,
    pub(super) from: DataPlane,
    pub(super) source_ip: IpAddr,
    /// `None` for a call to the pod's own address.
    pub(super) service: Option<&'c NamespacedName>,
    pub(super) route: &'c Reference,
}

/// The compiled policies of one port, at one step.
pub(super) struct Port {
    number: u16,
    pub(super) at_sidecar: Inbound,
    at_ztunnel: Option<PolicySet>,
    at_waypoint: BTreeMap<Reference, PolicySet>,
    sends_plaintext_to_waypoint: bool,
    waypoint: Option<Caller>,
    pub(super) services: BTreeMap<NamespacedName, Option<Caller>>,
}

impl Port {
    /// `None` if a proxy would reject a policy.
    pub(super) fn compile(number: u16, access: PortAccess, settings: &Settings) -> Option<Self> {
        let compile = |policy| {
            let mut set = PolicySet::default();
            set.add(&mesh::Policy::try_from(policy).ok()?.into());
            Some(set)
        };
        let caller =
            |account: NamespacedName| Caller::account(&account.namespace, &account.name, settings);

        let routes = access.at_waypoint.into_iter();
        let services = access.services.into_iter();
        Some(Self {
            number,
            at_sidecar: access.at_sidecar,
            at_ztunnel: match access.at_ztunnel {
                Some(policy) => Some(compile(policy)?),
                None => None,
            },
            at_waypoint: routes
                .map(|(route, policy)| Some((route, compile(policy)?)))
                .collect::<Option<_>>()?,
            sends_plaintext_to_waypoint: access.sends_plaintext_to_waypoint,
            waypoint: access.waypoint.map(caller),
            services: services
                .map(|(name, waypoint)| (name, waypoint.map(caller)))
                .collect(),
        })
    }

    /// Whether it is a waypoint of this port. A sidecar's policy names those too.
    pub(super) fn has_waypoint(&self, caller: &Caller) -> bool {
        let mut waypoints = self.services.values().chain([&self.waypoint]);
        waypoints.any(|waypoint| waypoint.as_ref() == Some(caller))
    }

    /// Whether the call reaches the application of a pod with this data plane.
    pub(super) fn admits(&self, to: DataPlane, call: Call<'_>) -> bool {
        let waypoint = match (call.from, call.service) {
            (DataPlane::None, _)
                if to == DataPlane::Ambient && self.sends_plaintext_to_waypoint =>
            {
                return self.waypoint_admits(call);
            }
            (DataPlane::None, _) | (DataPlane::Sidecar, None) => None,
            (DataPlane::Ambient, None) => self.waypoint.as_ref(),
            (_, Some(service)) => self.services.get(service).and_then(Option::as_ref),
        };
        match waypoint {
            Some(caller) => {
                self.waypoint_admits(call) && self.pod_admits(to, Call { caller, ..call })
            }
            None => self.pod_admits(to, call),
        }
    }

    fn pod_admits(&self, to: DataPlane, call: Call<'_>) -> bool {
        if to == DataPlane::Ambient {
            return self.passes(self.at_ztunnel.as_ref(), call);
        }

        let policy = &self.at_sidecar;
        let route = policy
            .routes()
            .iter()
            .find(|route| route.reference == *call.route);
        if route.is_none() && policy.has_route_rules() {
            return false;
        }
        let mut all = policy
            .authorizations
            .iter()
            .chain(route.into_iter().flat_map(|route| &route.authorizations));
        all.any(|one| one.admits(call.caller.linkerd_identity.as_deref(), call.source_ip))
    }

    fn waypoint_admits(&self, call: Call<'_>) -> bool {
        if !self.at_sidecar.has_route_rules() {
            return self.passes(self.at_waypoint.values().next(), call);
        }
        let policy = self.at_waypoint.get(call.route);
        policy.is_some() && self.passes(policy, call)
    }

    fn passes(&self, policy: Option<&PolicySet>, call: Call<'_>) -> bool {
        let connection = Connection {
            source_ip: call.source_ip,
            identity: call.caller.id.as_ref(),
            caller: None,
            // These policies do not match on the destination's address.
            destination: SocketAddr::new(call.source_ip, self.number),
        };
        !call.caller.is_refused()
            && policy.is_none_or(|policy| {
                matches!(mesh::authorize(policy, &connection), Decision::Allow { .. })
            })
    }
}
