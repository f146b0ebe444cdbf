// SPDX-License-Identifier: Apache-2.0
//! Describes endpoints to a sidecar: how to reach each one, and how the set has changed.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use linkerd2_proxy_api::destination::protocol_hint::{self, OpaqueTransport};
use linkerd2_proxy_api::destination::tls_identity::{DnsLikeIdentity, Strategy, UriLikeIdentity};
use linkerd2_proxy_api::destination::update::Update as Change;
use linkerd2_proxy_api::destination::{
    AddrSet, AuthorityOverride, Http2ClientParams, NoEndpoints, ProtocolHint, TlsIdentity, Update,
    WeightedAddr, WeightedAddrSet, http2_client_params,
};
use model::index::linkerd::{Endpoint, Endpoints, Preference, Tls, Transport};

use crate::convert::{labels, seconds};

/// Keeps a message well below the 4 MiB that a gRPC client accepts.
const MAX_ENDPOINTS_PER_UPDATE: usize = 2000;
/// Sidecars do not use the weight. This is the value that Linkerd sends.
const WEIGHT: u32 = 10_000;

/// The client of a stream.
#[derive(Debug, Default)]
pub(crate) struct Sidecar {
    pub(crate) namespace: String,
    /// Empty if unknown, like `zone`.
    pub(crate) node: String,
    pub(crate) zone: String,
    /// Whether it names a service to its waypoint as the TLS server name. The other way, an authority override, replaces
    /// the `Host` of its requests.
    pub(crate) keeps_host: bool,
}

impl Sidecar {
    /// The endpoints that it uses, by the address that it is given.
    fn select<'a>(&self, set: &'a Endpoints) -> BTreeMap<SocketAddr, &'a Endpoint> {
        let matching = |keep: &dyn Fn(&Endpoint) -> bool| -> BTreeMap<_, _> {
            let kept = set.endpoints.iter().filter(|endpoint| keep(endpoint));
            kept.map(|endpoint| (self.address_of(endpoint), endpoint))
                .collect()
        };
        let on_node = |endpoint: &Endpoint| !self.node.is_empty() && endpoint.node == self.node;
        let in_zone = |endpoint: &Endpoint| !self.zone.is_empty() && endpoint.zone == self.zone;
        let is_hinted = |endpoint: &Endpoint| endpoint.for_zones.contains(&self.zone);

        // As in kube-proxy, hints count only if every endpoint has one.
        let has_hints = set
            .endpoints
            .iter()
            .all(|endpoint| !endpoint.for_zones.is_empty());
        let tiers: &[&dyn Fn(&Endpoint) -> bool] = match set.preference {
            Preference::OnlyNode => return matching(&on_node),
            Preference::Node => &[&on_node, &in_zone],
            _ if has_hints => &[&is_hinted],
            Preference::Zone => &[&in_zone],
            Preference::None => &[],
        };
        let nearest = tiers
            .iter()
            .map(|tier| matching(tier))
            .find(|found| !found.is_empty());
        nearest.unwrap_or_else(|| matching(&|_| true))
    }

    /// The service's host name and port, if the endpoint is a waypoint that learns them without an authority override.
    fn service_at<'a>(&self, endpoint: &'a Endpoint) -> Option<(&'a str, u16)> {
        match &endpoint.tls.as_ref()?.transport {
            Transport::Waypoint { host, port } if self.keeps_host => Some((host, *port)),
            _ => None,
        }
    }

    /// A sidecar connects to the inbound port, and puts the port of this address into its transport header.
    fn address_of(&self, endpoint: &Endpoint) -> SocketAddr {
        let service = self.service_at(endpoint);
        service.map_or(endpoint.address, |(_, port)| {
            SocketAddr::new(endpoint.address.ip(), port)
        })
    }

    fn describe(&self, endpoint: &Endpoint) -> WeightedAddr {
        let mut message = describe(endpoint, &self.zone);
        if let (Some((host, _)), Some(identity)) =
            (self.service_at(endpoint), &mut message.tls_identity)
        {
            identity.server_name = Some(DnsLikeIdentity {
                name: host.to_owned(),
            });
            message.addr = Some(self.address_of(endpoint).into());
            message.authority_override = None;
        }
        message
    }
}

/// The updates that take a client from `before` to `after`. `None` is a service that does not exist, and `before` is
/// missing on a new stream. Additions come first, so that the set is never empty in between.
pub(crate) fn updates(
    before: Option<&Option<Endpoints>>,
    after: Option<&Endpoints>,
    client: &Sidecar,
) -> Vec<Update> {
    let update = |change| Update {
        update: Some(change),
    };
    let old = before
        .and_then(Option::as_ref)
        .map(|set| client.select(set))
        .unwrap_or_default();
    let new = after.map(|set| client.select(set)).unwrap_or_default();
    let Some(set) = after.filter(|_| !new.is_empty()) else {
        let exists = after.is_some();
        let is_known = old.is_empty() && before.is_some_and(|before| before.is_some() == exists);
        let change = (!is_known).then_some(Change::NoEndpoints(NoEndpoints { exists }));
        return change.map(update).into_iter().collect();
    };
    let changed = new
        .values()
        .filter(|endpoint| old.get(&client.address_of(endpoint)) != Some(endpoint));
    let changed: Vec<_> = changed.collect();
    let added = changed.chunks(MAX_ENDPOINTS_PER_UPDATE).map(|chunk| {
        Change::Add(WeightedAddrSet {
            addrs: chunk
                .iter()
                .map(|endpoint| client.describe(endpoint))
                .collect(),
            metric_labels: labels([
                ("namespace", &*set.service.namespace),
                ("service", &*set.service.name),
            ]),
        })
    });
    let removed = old.keys().filter(|address| !new.contains_key(address));
    let addrs: Vec<_> = removed.map(|address| (*address).into()).collect();
    let removed = (!addrs.is_empty()).then_some(Change::Remove(AddrSet { addrs }));
    added.chain(removed).map(update).collect()
}

pub(crate) fn describe(endpoint: &Endpoint, client_zone: &str) -> WeightedAddr {
    let locality = match endpoint.zone.as_str() {
        zone if zone.is_empty() || client_zone.is_empty() => "unknown",
        zone if zone == client_zone => "local",
        _ => "remote",
    };
    let own = endpoint
        .labels
        .iter()
        .map(|(key, value)| (*key, value.as_str()));
    let tls = endpoint.tls.as_ref();
    let keep_alive = http2_client_params::KeepAlive {
        interval: Some(seconds(10)),
        timeout: Some(seconds(3)),
        while_idle: true,
    };
    // Through ztunnel, the pings would reach the application, and gRPC servers close a connection that sends this many.
    let answers_pings = tls
        .is_some_and(|tls| matches!(tls.transport, Transport::Upgrade | Transport::DirectUpgrade));
    WeightedAddr {
        addr: Some(endpoint.address.into()),
        weight: WEIGHT,
        metric_labels: labels(own.chain([
            ("zone", endpoint.zone.as_str()),
            ("zone_locality", locality),
        ])),
        tls_identity: tls.map(identity),
        protocol_hint: tls.and_then(hint),
        authority_override: tls.and_then(|tls| match &tls.transport {
            Transport::Waypoint { host, port } => Some(AuthorityOverride {
                authority_override: format!("{host}:{port}"),
            }),
            _ => None,
        }),
        http2: answers_pings.then(|| Http2ClientParams {
            keep_alive: Some(keep_alive),
            ..Http2ClientParams::default()
        }),
        resource_ref: None,
    }
}

fn identity(tls: &Tls) -> TlsIdentity {
    let name = DnsLikeIdentity {
        name: tls.server_name.clone(),
    };
    TlsIdentity {
        strategy: Some(match &tls.uri {
            Some(uri) => Strategy::UriLikeIdentity(UriLikeIdentity { uri: uri.clone() }),
            None => Strategy::DnsLikeIdentity(name.clone()),
        }),
        server_name: Some(name),
    }
}

fn hint(tls: &Tls) -> Option<ProtocolHint> {
    let protocol = match tls.transport {
        Transport::Direct => return None,
        Transport::Upgrade | Transport::DirectUpgrade => {
            Some(protocol_hint::Protocol::H2(protocol_hint::H2 {}))
        }
        Transport::Opaque => Some(protocol_hint::Protocol::Opaque(protocol_hint::Opaque {})),
        Transport::Waypoint { .. } => None,
    };
    Some(ProtocolHint {
        protocol,
        opaque_transport: (tls.transport != Transport::DirectUpgrade).then(|| OpaqueTransport {
            inbound_port: tls.inbound_port.into(),
        }),
    })
}
