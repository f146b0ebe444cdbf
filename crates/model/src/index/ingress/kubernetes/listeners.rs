// SPDX-License-Identifier: Apache-2.0
//! Adds the listeners of the Ingresses to those of the Istio Gateways.
//!
//! A site gets a listener for its exact host, so that it depends on no other object's.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinds::Kind;
use kinds::ProblemKind;
use proto::waypoint as wire;
use proto::waypoint::listener::Kind as Protocol;

pub(in crate::index::ingress) use super::hosts::HostClaims;
use super::hosts::Permission;
use crate::index::budget::{self, Charges, Item};
use crate::index::consent::{permit_ingress_key, permit_istio_gateway};
use crate::index::ingress::istio_listeners::{HELD_HOST_BYTES, Planner};
use crate::index::ingress::listeners::{LISTENER_BYTES, ResolvedGateway};
use crate::index::ingress::older_sites::Source;
use crate::index::ingress::references::NoKeyPair;
use crate::index::ingress::workload::GatewayWorkload;
use crate::index::state::State;
use crate::input::kubernetes::ingress::{ANY_HOST, HostRules, Ingress, Role, Tls};
use crate::input::route::{Host, matching_names};
use crate::object::{NamespacedName, Problem};

pub(super) const HTTP_PORT: u16 = 80;
pub(super) const HTTPS_PORT: u16 = 443;

/// An Ingress at one gateway.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PlacedIngress {
    /// Those that it may use.
    pub(super) hosts: BTreeMap<Host, Access>,
    /// The hosts of the HTTPS listeners that it has asked for and may use.
    pub(super) https_hosts: BTreeSet<Host>,
    /// The ports that the proxy binds.
    pub(super) http_port: u16,
    pub(super) https_port: u16,
    pub(super) problems: Vec<Problem>,
}

/// Which of its paths for a host an Ingress may serve.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Site,
    Challenges,
}

/// Whether a gateway's pods are the ones that serve Ingresses.
pub(in crate::index::ingress) fn serves_ingresses(
    state: &State,
    gateway: &NamespacedName,
    workload: &GatewayWorkload,
) -> bool {
    let selector = state.mesh_config().settings.ingress.selector();
    // Istio makes a Gateway in this namespace of each Ingress.
    let operator = NamespacedName::new(
        state
            .settings
            .startup
            .installation
            .ingress_namespace
            .as_str(),
        "",
    );
    workload.is_selected_by(&[("istio".to_owned(), selector.to_owned())].into())
        && permit_istio_gateway(state, &operator, gateway).is_ok()
}

/// Adds Ingresses to a gateway, each at its age among the Istio Gateways.
pub(in crate::index::ingress) struct IngressPlanner<'a> {
    state: &'a State,
    gateway: &'a NamespacedName,
    claims: HostClaims<'a>,
    /// The ports that have listeners of the Gateway API.
    reserved_ports: BTreeSet<u16>,
    /// The Ingress that gets the requests that match no host and no path, and the role of its path.
    catch_all: Option<(&'a NamespacedName, Role)>,
    placed: BTreeMap<NamespacedName, PlacedIngress>,
}

/// A listener that an Ingress needs, or would use.
struct WantedListener<'a> {
    host: &'a str,
    /// `None` for plain HTTP.
    tls: Option<wire::ServerTls>,
    /// The field on which a failure is reported. `None` if the Ingress works without the listener.
    field: Option<&'a str>,
}

impl<'a> IngressPlanner<'a> {
    pub(in crate::index::ingress) fn new(
        state: &'a State,
        gateway: &'a NamespacedName,
        own: &ResolvedGateway,
        claims: HostClaims<'a>,
    ) -> Self {
        let served = own
            .message
            .listeners
            .iter()
            .filter_map(|listener| u16::try_from(listener.port).ok());
        Self {
            state,
            gateway,
            claims,
            reserved_ports: served
                .chain(own.held_hosts.iter().map(|held| held.port))
                .collect(),
            catch_all: None,
            placed: BTreeMap::new(),
        }
    }

    pub(in crate::index::ingress) fn add(
        &mut self,
        planner: &mut Planner<'a>,
        name: &'a NamespacedName,
        ingress: &'a Arc<Ingress>,
        charges: &mut Charges,
    ) {
        let source = Source {
            name,
            created: ingress.created,
        };
        let mut placed = PlacedIngress {
            http_port: planner.target_port(HTTP_PORT),
            https_port: planner.target_port(HTTPS_PORT),
            ..PlacedIngress::default()
        };
        let certificates: Vec<_> = ingress
            .tls
            .iter()
            .map(|tls| self.certificates(planner, name, tls, &mut placed))
            .collect();

        let keys = certificates
            .iter()
            .flatten()
            .map(|secret| self.state.ingress.secrets.key_pair_bytes(secret));
        let listeners =
            2 * ingress.hosts.len() + ingress.tls.iter().map(|tls| tls.hosts.len()).sum::<usize>();
        let item = Item::new(
            name.key(Kind::Ingress),
            ingress.created,
            format!("at {}", self.gateway),
        );
        let bytes = listeners * LISTENER_BYTES + keys.sum::<usize>();
        let item = item.used_by(&self.gateway.namespace);
        if !charges.admit(self.state, item.clone(), bytes) {
            let bytes = ingress
                .claimed_hosts()
                .map(|host| HELD_HOST_BYTES + 2 * host.len());
            if charges.admit(self.state, item.for_claims(), 2 * bytes.sum::<usize>()) {
                self.hold_hosts(planner, source, ingress, &placed);
            }
            placed.problems.push(
                Problem::new("spec", budget::exceeded(self.state, &name.namespace))
                    .of_kind(ProblemKind::OverLimit),
            );
            self.placed.insert(name.clone(), placed);
            return;
        }

        // The first entry that lists a host has its certificate.
        let mut tls_by_host = BTreeMap::new();
        for (tls, secrets) in ingress.tls.iter().zip(&certificates) {
            let settings = wire::ServerTls {
                certificates: secrets.iter().map(ToString::to_string).collect(),
                ..wire::ServerTls::default()
            };
            for host in &tls.hosts {
                tls_by_host
                    .entry(&**host)
                    .or_insert_with(|| (tls, settings.clone()));
            }
        }

        let mut wanted = Vec::new();
        for (host, rules) in &ingress.hosts {
            let field = Some(rules.field.as_str());
            let access = self.access(planner, name, ingress, host, &mut placed);
            placed
                .hosts
                .extend(access.map(|access| (host.clone(), access)));
            match access {
                None => {}
                Some(Access::Challenges) => wanted.push(WantedListener {
                    host: ANY_HOST,
                    tls: None,
                    field,
                }),
                Some(Access::Site) => {
                    wanted.push(WantedListener {
                        host,
                        tls: None,
                        field,
                    });
                    if let Some((entry, tls)) =
                        matching_names(host).find_map(|name| tls_by_host.get(&*name))
                    {
                        wanted.push(WantedListener {
                            host,
                            tls: Some(tls.clone()),
                            field: Some(&entry.field),
                        });
                    }
                }
            }
        }
        for (host, (_, tls)) in tls_by_host {
            let is_permitted = host == ANY_HOST
                || !matches!(
                    self.claims.permission(&name.namespace, host),
                    Permission::Refused(_)
                );
            if !ingress.hosts.contains_key(host) && is_permitted {
                wanted.push(WantedListener {
                    host,
                    tls: Some(tls),
                    field: None,
                });
            }
        }

        for listener in wanted {
            self.place(planner, source, listener, &mut placed);
        }
        self.placed.insert(name.clone(), placed);
    }

    pub(in crate::index::ingress) fn finish(self) -> BTreeMap<NamespacedName, PlacedIngress> {
        self.placed
    }

    /// Keeps the hosts of an Ingress that is over its budget, so that no other namespace serves them.
    fn hold_hosts(
        &mut self,
        planner: &mut Planner<'a>,
        source: Source<'a>,
        ingress: &'a Ingress,
        placed: &PlacedIngress,
    ) {
        for host in ingress
            .claimed_hosts()
            .filter(|host| !host.starts_with('*'))
        {
            if matches!(
                self.claims.permission(&source.name.namespace, host),
                Permission::Owner
            ) {
                planner.claim_for_ingress(source.name, host, [placed.http_port, placed.https_port]);
                planner.hold(source, HTTP_PORT, host);
                planner.hold(source, HTTPS_PORT, host);
            }
        }
    }

    /// What an Ingress may do with one of its hosts. Keeps a host that it owns from newer Istio Gateways.
    fn access(
        &mut self,
        planner: &mut Planner<'a>,
        name: &'a NamespacedName,
        ingress: &Ingress,
        host: &'a str,
        placed: &mut PlacedIngress,
    ) -> Option<Access> {
        let rules = ingress.hosts.get(host)?;
        let is_site = ingress.is_site(rules);
        let is_reserved =
            |port| self.reserved_ports.contains(port) && !self.claims.is_trusted(&name.namespace);
        if is_reserved(&placed.http_port) || is_reserved(&placed.https_port) {
            let reason = format!(
                "port 80 or 443 belongs to the listeners of Gateway {}; use an HTTPRoute",
                self.gateway
            );
            placed
                .problems
                .push(Problem::new(&rules.field, reason).of_kind(ProblemKind::Taken));
            return None;
        }

        if host == ANY_HOST
            && let Some(first) = self.hiding_catch_all(name, ingress, rules)
        {
            let reason =
                format!("Ingress {first} gets the requests that match no host; it is not served");
            placed
                .problems
                .push(Problem::new(&rules.field, reason).of_kind(ProblemKind::Taken));
            return None;
        }

        let reason = match self.claims.permission(&name.namespace, host) {
            Permission::Refused(reason) => reason,
            _ if !is_site => return Some(Access::Challenges),
            Permission::Shared => return Some(Access::Site),
            Permission::Owner => {
                if !host.starts_with('*') {
                    planner.claim_for_ingress(name, host, [placed.http_port, placed.https_port]);
                }
                return Some(Access::Site);
            }
        };

        let has_challenges = rules
            .paths
            .iter()
            .any(|position| ingress.paths[*position].role == Role::Challenge);
        let may_solve = self
            .state
            .settings
            .consent()
            .allows_acme_solvers(&name.namespace);
        let effect = match (has_challenges, may_solve) {
            (true, true) if !is_site => return Some(Access::Challenges),
            (true, true) => "only its ACME challenges are served",
            (true, false) => {
                "it is not served; for ACME challenges, add this namespace to the control plane's ACME_SOLVER_NAMESPACES"
            }
            (false, _) => "it is not served",
        };
        placed.problems.push(
            Problem::new(&rules.field, format!("{reason}; {effect}")).of_kind(ProblemKind::Taken),
        );
        (has_challenges && may_solve).then_some(Access::Challenges)
    }

    /// Records the rules without a host. Returns the earlier Ingress that gets all their requests, if there is one.
    fn hiding_catch_all(
        &mut self,
        name: &'a NamespacedName,
        ingress: &Ingress,
        rules: &HostRules,
    ) -> Option<&'a NamespacedName> {
        let mut paths = rules.paths.iter().map(|position| &ingress.paths[*position]);
        // The default backend is the last path, and any `/` takes precedence over it.
        let role = paths.clone().find(|path| path.matcher.is_none())?.role;
        match self.catch_all {
            Some((first, earlier)) if earlier == Role::Rule || role == Role::DefaultBackend => {
                paths.all(|path| path.matcher.is_none()).then_some(first)
            }
            _ => {
                self.catch_all = Some((name, role));
                None
            }
        }
    }

    /// The Secrets that may hold the key pair of a TLS entry: that of the gateway's namespace, as in Istio, or else the
    /// Ingress's own, as Kubernetes specifies.
    fn certificates(
        &self,
        planner: &mut Planner<'a>,
        ingress: &NamespacedName,
        tls: &Tls,
        placed: &mut PlacedIngress,
    ) -> Vec<NamespacedName> {
        let own = NamespacedName::new(ingress.namespace.clone(), tls.secret.as_str());
        let of_gateway = NamespacedName::new(self.gateway.namespace.clone(), tls.secret.as_str());
        let refusal = permit_ingress_key(self.state, self.gateway, &own).err();
        let mut candidates = vec![of_gateway];
        candidates.extend(refusal.is_none().then_some(own));
        candidates.dedup();

        // While the first is unread or half written, the gateway may have a key pair of either.
        let mut used = Vec::new();
        let mut errors = Vec::from_iter(refusal);
        let mut kind = ProblemKind::Invalid;
        for secret in candidates {
            planner.refer_to(&ingress.namespace, &secret);
            let error = self.state.ingress.secrets.key_pair(&secret).err();
            used.extend(
                error
                    .as_ref()
                    .is_none_or(NoKeyPair::keeps_previous)
                    .then_some(secret),
            );
            if let Some(NoKeyPair::Absent(_)) = error {
                kind = ProblemKind::MissingSecret;
            }
            match error {
                None => return used,
                Some(error) => errors.push(error.to_string()),
            }
        }
        placed.problems.push(
            Problem::new(format!("{}.secretName", tls.field), errors.join(", and ")).of_kind(kind),
        );
        used
    }

    fn place(
        &mut self,
        planner: &mut Planner<'a>,
        ingress: Source<'a>,
        wanted: WantedListener<'a>,
        placed: &mut PlacedIngress,
    ) {
        let WantedListener { host, tls, field } = wanted;
        let (port, target_port, kind) = match tls {
            Some(_) => (HTTPS_PORT, placed.https_port, Protocol::Https),
            None => (HTTP_PORT, placed.http_port, Protocol::Http),
        };
        let hostname = if host == ANY_HOST { "" } else { host };
        let listener = wire::Listener {
            // It does not name the Ingress, so that it stays when another one takes that one's place.
            name: format!("ingress/{port}/{host}"),
            port: port.into(),
            target_port: target_port.into(),
            kind: kind.into(),
            hostname: hostname.to_owned(),
            https_redirect: kind == Protocol::Http && self.claims.is_redirected(host, HTTP_PORT),
            tls,
            dialect: wire::Dialect::Istio.into(),
            ..wire::Listener::default()
        };

        let is_reserved = self.reserved_ports.contains(&target_port)
            && !self.claims.is_trusted(&ingress.name.namespace);
        let result = if is_reserved {
            Err(format!(
                "port {port} belongs to the Gateway API's listeners"
            ))
        } else {
            planner
                .add_for_ingress(ingress, hostname, listener)
                .map(Host::from)
        };
        match result {
            Ok(host) if kind == Protocol::Https => drop(placed.https_hosts.insert(host)),
            Ok(_) => {}
            Err(mut reason) => {
                // The operator may have assigned the host with a certificate of its own.
                if kind == Protocol::Https
                    && !is_reserved
                    && !host.starts_with('*')
                    && planner.has_trusted_https(target_port, host)
                {
                    placed.https_hosts.insert(host.into());
                    reason.push_str("; its certificate is used");
                }
                placed.problems.extend(
                    field.map(|field| Problem::new(field, reason).of_kind(ProblemKind::Taken)),
                );
            }
        }
    }
}
