// SPDX-License-Identifier: Apache-2.0
//! What policy, telemetry, load balancing and the admin API know about one suspended connection.

use std::net::SocketAddr;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use mesh::Endpoint;
use mesh::guard::Checks;
use mesh::policy::RulesDigest;
use prost::Message;
use proxy_core::telemetry::{ServiceName, WorkloadLabels};
use spiffe::SpiffeId;

use crate::proxy::connections::{
    ConnectionView, DOUBLE_HBONE, HBONE, RequestedDestination, SAME_NODE, TCP, TrackedConnection,
};
use crate::proxy::judge::{Claims, InboundAttributes, Next};
use crate::proxy::network_policies::CheckedFlow;
use crate::telemetry::{
    ConnectionInfo, ConnectionLabels, ConnectionRecord, PeerLabels, Reporter, Security,
    SuspendedRecord,
};

/// Why the state of a batch cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InvalidState {
    #[error("invalid connection state: {0}")]
    Field(&'static str),
    #[error("invalid connection state: {0}")]
    Encoding(#[from] prost::DecodeError),
    #[error(transparent)]
    Tunnel(#[from] hbone::ResumeError),
}

/// A validated [`ConnectionState`].
pub(crate) struct SuspendedConnection {
    pub record: SuspendedRecord,
    pub view: ConnectionView,
    /// `None` for an outbound connection.
    pub attrs: Option<InboundAttributes>,
    /// The original destination of an outbound connection, or where an inbound one goes.
    pub original: SocketAddr,
    pub endpoint: Option<Endpoint>,
    /// Its ends have no labels yet.
    pub flow: Option<CheckedFlow>,
}

/// Addresses and identities are text.
#[derive(Message)]
pub(crate) struct ConnectionState {
    #[prost(string, tag = 1)]
    protocol: String,
    #[prost(string, tag = 2)]
    source_address: String,
    /// The access log's `dst.addr`.
    #[prost(string, tag = 3)]
    logged_destination: String,
    #[prost(string, tag = 4)]
    actual_destination: String,
    #[prost(string, optional, tag = 5)]
    original_destination: Option<String>,
    /// The destination that the admin API shows as requested: an address or a host name.
    #[prost(string, optional, tag = 6)]
    requested_destination: Option<String>,
    #[prost(string, optional, tag = 7)]
    authority: Option<String>,
    /// Present for an inbound connection.
    #[prost(message, optional, tag = 8)]
    inbound: Option<InboundState>,
    #[prost(message, optional, tag = 9)]
    endpoint: Option<EndpointState>,
    #[prost(message, required, tag = 10)]
    source: PeerState,
    #[prost(message, required, tag = 11)]
    destination: PeerState,
    #[prost(message, optional, tag = 12)]
    service: Option<ServiceState>,
    #[prost(uint64, tag = 13)]
    sent: u64,
    #[prost(uint64, tag = 14)]
    received: u64,
    #[prost(uint32, tag = 15)]
    attempts: u32,
    #[prost(uint64, tag = 16)]
    age_micros: u64,
    #[prost(message, optional, tag = 17)]
    flow: Option<FlowState>,
    /// An outbound connection that passes no waypoint or gateway.
    #[prost(bool, tag = 18)]
    is_direct: bool,
    /// A leg of a detour.
    #[prost(bool, tag = 19)]
    is_detour: bool,
}

/// The ends that NetworkPolicies see.
#[derive(Message)]
struct FlowState {
    #[prost(string, tag = 1)]
    source_ip: String,
    #[prost(string, tag = 2)]
    destination: String,
}

impl FlowState {
    fn parse(self, attrs: Option<&InboundAttributes>) -> Result<CheckedFlow, InvalidState> {
        let end = network_policy::Endpoint::unknown;
        let destination: SocketAddr = parse(&self.destination, "destination of the flow")?;
        let flow = network_policy::Flow {
            source: end(parse(&self.source_ip, "source of the flow")?),
            destination: end(destination.ip()),
            protocol: network_policy::Protocol::Tcp,
            port: destination.port(),
        };
        Ok(match attrs {
            Some(attrs) => CheckedFlow::inbound(flow, attrs.identity.as_ref()),
            None => CheckedFlow::outbound(flow),
        })
    }
}

/// What policy matches on, besides the addresses.
#[derive(Message)]
struct InboundState {
    #[prost(string, optional, tag = 1)]
    identity: Option<String>,
    #[prost(string, optional, tag = 2)]
    claimed_caller: Option<String>,
    #[prost(fixed64, optional, tag = 3)]
    claimed_rules: Option<u64>,
    /// A claimed caller that is no service account.
    #[prost(string, optional, tag = 4)]
    claimed_machine: Option<String>,
    #[prost(string, optional, tag = 5)]
    claimed_address: Option<String>,
    /// As in the tunnel's header.
    #[prost(string, optional, tag = 6)]
    claimed_checks: Option<String>,
    /// Present if it is relayed to a waypoint, for these checks.
    #[prost(string, optional, tag = 7)]
    detour: Option<String>,
}

#[derive(Message)]
struct EndpointState {
    #[prost(string, tag = 1)]
    workload: String,
    #[prost(uint32, tag = 2)]
    port: u32,
}

#[derive(Message)]
struct ServiceState {
    #[prost(string, tag = 1)]
    hostname: String,
    #[prost(string, tag = 2)]
    namespace: String,
    #[prost(string, tag = 3)]
    name: String,
}

#[derive(Message)]
struct PeerState {
    #[prost(string, tag = 1)]
    pod: String,
    #[prost(string, tag = 2)]
    workload: String,
    #[prost(string, tag = 3)]
    namespace: String,
    #[prost(string, tag = 4)]
    canonical_service: String,
    #[prost(string, tag = 5)]
    canonical_revision: String,
    #[prost(string, optional, tag = 6)]
    app: Option<String>,
    #[prost(string, tag = 7)]
    cluster: String,
    #[prost(string, optional, tag = 8)]
    principal: Option<String>,
    #[prost(string, tag = 9)]
    region: String,
    #[prost(string, tag = 10)]
    zone: String,
}

impl ConnectionState {
    /// Suspends `record`, which then writes no access log line.
    pub(crate) fn export(
        record: ConnectionRecord,
        tracked: &TrackedConnection,
        original: Option<SocketAddr>,
        endpoint: Option<&Endpoint>,
    ) -> Self {
        let (record, (attrs, view)) = (record.suspend(), tracked.describe());
        let labels = &record.info.labels;
        Self {
            protocol: view.protocol.to_owned(),
            is_direct: view.direct_to.is_some(),
            is_detour: labels.is_detour,
            source_address: view.src.to_string(),
            logged_destination: record.info.destination.to_string(),
            actual_destination: view.actual_dst.to_string(),
            original_destination: text(&original),
            requested_destination: view.original_dst.map(|requested| match requested {
                RequestedDestination::Address(address) => address.to_string(),
                RequestedDestination::Host(host) => host.to_string(),
            }),
            authority: text(&record.info.authority),
            inbound: attrs.map(|attrs| InboundState {
                identity: text(&attrs.identity),
                claimed_caller: text(&attrs.claims.caller.clone().filter(SpiffeId::is_account)),
                claimed_machine: text(&attrs.claims.caller.clone().filter(|id| !id.is_account())),
                claimed_rules: attrs.claims.rules.map(|digest| digest.0),
                claimed_address: text(&attrs.claims.caller_address),
                claimed_checks: attrs.claims.checks.map(|checks| checks.encode().into()),
                detour: match attrs.next {
                    Next::Waypoint(checks) => Some(checks.encode().into()),
                    Next::Undecided | Next::Application => None,
                },
            }),
            endpoint: endpoint.map(|endpoint| EndpointState {
                workload: endpoint.workload.to_string(),
                port: endpoint.port.into(),
            }),
            source: PeerState::export(&labels.source),
            destination: PeerState::export(&labels.destination),
            service: labels.service.as_ref().map(|service| ServiceState {
                hostname: service.hostname.to_string(),
                namespace: service.namespace.to_string(),
                name: service.name.to_string(),
            }),
            sent: record.sent,
            received: record.received,
            attempts: record.attempts,
            flow: tracked.flow().map(|CheckedFlow { flow, .. }| FlowState {
                source_ip: flow.source.ip.to_string(),
                destination: SocketAddr::new(flow.destination.ip, flow.port).to_string(),
            }),
            age_micros: record.age.as_micros() as u64,
        }
    }

    pub(crate) fn parse(self) -> Result<SuspendedConnection, InvalidState> {
        let (protocol, security) = match self.protocol.as_str() {
            TCP => (TCP, Security::Unknown),
            HBONE => (HBONE, Security::MutualTls),
            DOUBLE_HBONE => (DOUBLE_HBONE, Security::MutualTls),
            SAME_NODE => (SAME_NODE, Security::SameNode),
            _ => return Err(InvalidState::Field("protocol")),
        };
        let source: SocketAddr = parse(&self.source_address, "source address")?;
        let actual_dst = parse(&self.actual_destination, "actual destination")?;
        let attrs = match self.inbound {
            Some(inbound) => Some(InboundAttributes {
                source_ip: source.ip(),
                identity: parse_optional(inbound.identity, "identity")?,
                claims: Claims {
                    caller: (inbound.claimed_caller.or(inbound.claimed_machine))
                        .map(|text| SpiffeId::parse_any(&text))
                        .transpose()
                        .map_err(|_| InvalidState::Field("claimed caller"))?,
                    caller_address: parse_optional(inbound.claimed_address, "claimed address")?,
                    rules: inbound.claimed_rules.map(RulesDigest),
                    checks: inbound
                        .claimed_checks
                        .map(|text| Checks::decode(&text).into()),
                },
                protocol: network_policy::Protocol::Tcp,
                next: match inbound.detour {
                    Some(text) => Next::Waypoint(Checks::decode(&text).into()),
                    None => Next::Application,
                },
                destination: actual_dst,
            }),
            None => None,
        };
        let labels = ConnectionLabels {
            reporter: match attrs {
                Some(_) => Reporter::Destination,
                None => Reporter::Source,
            },
            source: self.source.parse()?,
            destination: self.destination.parse()?,
            service: self.service.map(|service| ServiceName {
                hostname: service.hostname.into(),
                namespace: service.namespace.into(),
                name: service.name.into(),
            }),
            security,
            protocol: network_policy::Protocol::Tcp,
            is_detour: self.is_detour,
        };
        let original = parse_optional(self.original_destination, "original destination")?;
        Ok(SuspendedConnection {
            record: SuspendedRecord {
                info: ConnectionInfo {
                    labels,
                    source,
                    destination: parse(&self.logged_destination, "logged destination")?,
                    authority: parse_optional(self.authority, "authority")?,
                },
                sent: self.sent,
                received: self.received,
                attempts: self.attempts,
                age: Duration::from_micros(self.age_micros),
            },
            view: ConnectionView {
                src: source,
                original_dst: self.requested_destination.map(|text| match text.parse() {
                    Ok(address) => RequestedDestination::Address(address),
                    Err(_) => RequestedDestination::Host(text.into()),
                }),
                actual_dst,
                protocol,
                verdict: None,
                direct_to: original.filter(|_| self.is_direct),
            },
            flow: self
                .flow
                .map(|flow| flow.parse(attrs.as_ref()))
                .transpose()?,
            attrs,
            original: original.unwrap_or(actual_dst),
            endpoint: match self.endpoint {
                Some(EndpointState { workload, port }) => Some(Endpoint {
                    workload: workload.into(),
                    port: u16::try_from(port).map_err(|_| InvalidState::Field("endpoint port"))?,
                }),
                None => None,
            },
        })
    }
}

impl PeerState {
    fn export(labels: &PeerLabels) -> Self {
        let standard = &labels.standard;
        Self {
            pod: labels.pod.to_string(),
            workload: standard.workload.to_string(),
            namespace: standard.namespace.to_string(),
            canonical_service: standard.canonical_service.to_string(),
            canonical_revision: standard.canonical_revision.to_string(),
            app: text(&standard.app),
            cluster: standard.cluster.to_string(),
            principal: text(&standard.principal),
            region: labels.region.to_string(),
            zone: labels.zone.to_string(),
        }
    }

    fn parse(self) -> Result<PeerLabels, InvalidState> {
        Ok(PeerLabels {
            pod: self.pod.into(),
            standard: WorkloadLabels {
                workload: self.workload.into(),
                namespace: self.namespace.into(),
                canonical_service: self.canonical_service.into(),
                canonical_revision: self.canonical_revision.into(),
                app: self.app.map(Arc::from),
                cluster: self.cluster.into(),
                principal: parse_optional(self.principal, "principal")?,
            },
            region: self.region.into(),
            zone: self.zone.into(),
        })
    }
}

fn text(value: &Option<impl ToString>) -> Option<String> {
    value.as_ref().map(ToString::to_string)
}

fn parse<T: FromStr>(text: &str, field: &'static str) -> Result<T, InvalidState> {
    text.parse().map_err(|_| InvalidState::Field(field))
}

fn parse_optional<T: FromStr>(
    text: Option<String>,
    field: &'static str,
) -> Result<Option<T>, InvalidState> {
    text.map(|text| parse(&text, field)).transpose()
}
