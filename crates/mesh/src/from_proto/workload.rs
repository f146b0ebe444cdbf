// SPDX-License-Identifier: Apache-2.0
//! `istio.workload.Workload` → [`Workload`].

use std::sync::Arc;

use proto::workload as wire;
use spiffe::{SpiffeId, TrustDomain};

use super::{ConvertError, FieldError, gateway, ip, parse_enum, port, ports, required};
use crate::address::NamespacedHostname;
use crate::pod_uid::PodUid;
use crate::workload::{
    ApplicationProtocol, ApplicationTunnel, DEFAULT_CLUSTER, DEFAULT_SERVICE_ACCOUNT, EgressMode,
    EgressPolicy, HealthStatus, Linkerd, Locality, MemberName, Membership, NetworkMode,
    TunnelProtocol, Workload, WorkloadName, WorkloadTemplate, WorkloadType,
};

/// The xDS client keeps the resource's name, which is normally the UID. If so, they share one allocation.
pub(crate) fn workload(
    wire: wire::Workload,
    resource: &Arc<str>,
) -> Result<Workload, ConvertError> {
    let uid = match *wire.uid == **resource {
        true => Arc::clone(resource),
        false => Arc::from(&*wire.uid),
    };
    convert(wire, &uid).map_err(|error| error.for_object(format!("Workload {uid}")))
}

fn convert(wire: wire::Workload, uid: &Arc<str>) -> Result<Workload, FieldError> {
    required("uid", &wire.uid)?;
    let identity = identity(&wire)?;
    let locality = wire.locality.unwrap_or_default();
    Ok(Workload {
        protocol: tunnel_protocol(wire.tunnel_protocol)?,
        addresses: wire
            .addresses
            .iter()
            .enumerate()
            .map(|(i, bytes)| ip(format_args!("addresses[{i}]"), bytes))
            .collect::<Result<_, _>>()?,
        template: Arc::new(WorkloadTemplate {
            identity,
            waypoint: wire
                .waypoint
                .map(|w| gateway("waypoint", w).map(Arc::new))
                .transpose()?,
            network_gateway: wire
                .network_gateway
                .map(|g| gateway("network_gateway", g).map(Arc::new))
                .transpose()?,
            workload_type: workload_type(wire.workload_type),
            application_tunnel: wire
                .application_tunnel
                .map(application_tunnel)
                .transpose()
                .map_err(|error| error.within("application_tunnel"))?,
            services: wire
                .services
                .into_iter()
                .map(|(name, list)| membership(&name, list))
                .collect::<Result<_, _>>()?,
            network_policy: wire
                .network_policy
                .map(|pod| super::network_policies::pod(&wire.namespace, *pod)),
            peer_authentication: Some(wire.peer_authentication)
                .filter(|name| !name.is_empty())
                .map(Into::into),
            udp_tunnel: wire.udp_tunnel,
            private_waypoint: wire.private_waypoint,
            draining: wire.draining,
            proxy_role: match wire::ProxyRole::try_from(wire.proxy_role) {
                Ok(wire::ProxyRole::WaypointProxy) => Some(crate::workload::ProxyRole::Waypoint),
                Ok(wire::ProxyRole::GatewayProxy) => Some(crate::workload::ProxyRole::Gateway),
                Ok(wire::ProxyRole::NoProxy) | Err(_) => None,
            },
            exclusions: wire
                .exclusions
                .map(|wire| exclusions(*wire).map(Box::new))
                .transpose()
                .map_err(|error| error.within("exclusions"))?,
            egress: wire.egress.map(|wire| Box::new(egress_policy(*wire))),
            service_ranges: ranges("service_ranges", &wire.service_ranges)?.into(),
            udp_services: wire
                .udp_services
                .into_iter()
                .map(|(name, list)| membership(&name, list))
                .collect::<Result<_, _>>()?,
            namespace: wire.namespace.into(),
            hostname: wire.hostname.into(),
            network: wire.network.into(),
            canonical_name: wire.canonical_name.into(),
            canonical_revision: wire.canonical_revision.into(),
            workload_name: wire.workload_name.into(),
            authorization_policies: distinct(wire.authorization_policies),
            cluster_id: or_default(&wire.cluster_id, DEFAULT_CLUSTER).into(),
            east_west_gateway: wire.east_west_gateway,
            remote_ingresses: wire
                .remote_ingresses
                .iter()
                .filter_map(|id| id.parse().ok())
                .collect(),
            remote_name: non_empty(wire.remote_name).map(Arc::from),
            member: non_empty(wire.subdomain).map(|subdomain| {
                let hostname = non_empty(wire.member_name);
                Box::new(MemberName {
                    subdomain,
                    hostname,
                })
            }),
            linkerd: wire
                .linkerd
                .map(|wire| linkerd(*wire).map(Arc::new))
                .transpose()
                .map_err(|error| error.within("linkerd"))?,
        }),
        status: match parse_enum("status", wire.status)? {
            wire::WorkloadStatus::Healthy => HealthStatus::Healthy,
            wire::WorkloadStatus::Unhealthy => HealthStatus::Unhealthy,
        },
        network_mode: match parse_enum("network_mode", wire.network_mode)? {
            wire::NetworkMode::Standard => NetworkMode::Standard,
            wire::NetworkMode::HostNetwork => NetworkMode::HostNetwork,
        },
        locality: Arc::new(Locality {
            region: locality.region.into(),
            zone: locality.zone.into(),
            subzone: locality.subzone.into(),
        }),
        uid: Arc::clone(uid),
        pod_uid: PodUid::non_empty(&wire.pod_uid),
        name: WorkloadName::sharing(uid, &wire.name),
        node: wire.node.into(),
        native_tunnel: wire.native_tunnel,
        capacity: wire.capacity.unwrap_or(1),
    })
}

fn egress_policy(wire: wire::Egress) -> EgressPolicy {
    let mode = |value: i32| match wire::egress::Mode::try_from(value) {
        Ok(wire::egress::Mode::Allow) => EgressMode::Allow,
        Ok(wire::egress::Mode::Audit) => EgressMode::Audit,
        Ok(wire::egress::Mode::Deny) | Err(_) => EgressMode::Deny,
    };
    EgressPolicy {
        mesh: mode(wire.mesh),
        namespace: mode(wire.namespace),
        entry_namespaces: wire.entry_namespaces,
        registry_only: wire.registry_only,
    }
}

fn identity(wire: &wire::Workload) -> Result<SpiffeId, FieldError> {
    // An ExternalWorkload cannot claim a service account in this way.
    let uri = wire.linkerd.as_ref().map(|linkerd| &linkerd.uri_identity);
    let any = uri
        .filter(|uri| !uri.is_empty())
        .and_then(|uri| SpiffeId::parse_any(uri).ok());
    if let Some(machine) = any.filter(|id| !id.is_account()) {
        return Ok(machine);
    }

    let trust_domain: TrustDomain = or_default(&wire.trust_domain, TrustDomain::DEFAULT)
        .parse()
        .map_err(|error| FieldError::new("trust_domain", format!("is invalid: {error}")))?;
    let service_account = or_default(&wire.service_account, DEFAULT_SERVICE_ACCOUNT);
    SpiffeId::new(&trust_domain, &wire.namespace, service_account).map_err(|error| {
        FieldError::new(
            "namespace and service_account",
            format!("do not form a valid SPIFFE ID: {error}"),
        )
    })
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

fn or_default<'a>(text: &'a str, default: &'a str) -> &'a str {
    if text.is_empty() { default } else { text }
}

fn tunnel_protocol(value: i32) -> Result<TunnelProtocol, FieldError> {
    match parse_enum("tunnel_protocol", value)? {
        wire::TunnelProtocol::None => Ok(TunnelProtocol::None),
        wire::TunnelProtocol::Hbone => Ok(TunnelProtocol::Hbone),
        wire::TunnelProtocol::LegacyIstioMtls => Err(FieldError::new(
            "tunnel_protocol",
            "LEGACY_ISTIO_MTLS is not supported",
        )),
    }
}

/// Used only for telemetry, so an unknown type falls back to Deployment.
fn workload_type(value: i32) -> WorkloadType {
    match wire::WorkloadType::try_from(value) {
        Ok(wire::WorkloadType::Deployment) | Err(_) => WorkloadType::Deployment,
        Ok(wire::WorkloadType::Cronjob) => WorkloadType::CronJob,
        Ok(wire::WorkloadType::Pod) => WorkloadType::Pod,
        Ok(wire::WorkloadType::Job) => WorkloadType::Job,
    }
}

fn application_tunnel(tunnel: wire::ApplicationTunnel) -> Result<ApplicationTunnel, FieldError> {
    use wire::application_tunnel::Protocol;

    let port = port("port", tunnel.port)?;
    Ok(ApplicationTunnel {
        protocol: match parse_enum("protocol", tunnel.protocol)? {
            Protocol::None => ApplicationProtocol::None,
            Protocol::Proxy => ApplicationProtocol::Proxy,
        },
        port: (port != 0).then_some(port),
    })
}

fn linkerd(wire: wire::Linkerd) -> Result<Linkerd, FieldError> {
    required("server_name", &wire.server_name)?;
    let admin_ports = wire
        .admin_ports
        .iter()
        .map(|number| port("admin_ports", *number));
    let relays = wire.relays.into_iter().map(|relay| {
        Ok(crate::workload::Relay {
            ports: port_ranges("relays.ports", &relay.ports)?,
            namespace: relay.namespace,
            name: relay.name,
        })
    });

    Ok(Linkerd {
        admin_ports: admin_ports.collect::<Result<_, _>>()?,
        relays: relays.collect::<Result<_, FieldError>>()?,
        inbound_port: match port("inbound_port", wire.inbound_port)? {
            0 => Linkerd::DEFAULT_INBOUND_PORT,
            port => port,
        },
        skipped_ports: port_ranges("skipped_ports", &wire.skipped_ports)?,
        opaque_ports: port_ranges("opaque_ports", &wire.opaque_ports)?,
        server_name: wire.server_name,
        sidecar: wire.sidecar,
        uri_identity: Some(wire.uri_identity).filter(|uri| !uri.is_empty()),
    })
}

fn ranges(field: &str, texts: &[String]) -> Result<Vec<ipnet::IpNet>, FieldError> {
    let parsed: Result<_, _> = texts.iter().map(|text| text.parse()).collect();
    parsed.map_err(|_| FieldError::new(field.to_owned(), "has an invalid CIDR"))
}

fn exclusions(wire: wire::Exclusions) -> Result<crate::workload::Exclusions, FieldError> {
    Ok(crate::workload::Exclusions {
        inbound_ports: port_ranges("inbound_ports", &wire.inbound_ports)?,
        outbound_ports: port_ranges("outbound_ports", &wire.outbound_ports)?,
        sources: ranges("sources", &wire.sources)?,
        destinations: ranges("destinations", &wire.destinations)?,
        interfaces: wire.interfaces,
    })
}

fn port_ranges(
    field: &str,
    ranges: &[wire::linkerd::PortRange],
) -> Result<Vec<(u16, u16)>, FieldError> {
    let convert = |(i, range): (usize, &wire::linkerd::PortRange)| {
        Ok((
            port(format_args!("{field}[{i}].first"), range.first)?,
            port(format_args!("{field}[{i}].last"), range.last)?,
        ))
    };
    ranges.iter().enumerate().map(convert).collect()
}

fn membership(name: &str, list: wire::PortList) -> Result<Membership, FieldError> {
    let field = format_args!("services[{name:?}]");
    let service: NamespacedHostname = name.parse().map_err(|_| {
        FieldError::new(
            field.to_string(),
            "is not of the form <namespace>/<hostname>",
        )
    })?;
    Ok(Membership {
        service,
        ports: ports(format_args!("{field}.ports"), list.ports)?,
    })
}

fn distinct(keys: Vec<String>) -> Vec<Arc<str>> {
    let mut distinct: Vec<Arc<str>> = Vec::with_capacity(keys.len());
    for key in keys {
        if !distinct.iter().any(|existing| **existing == *key) {
            distinct.push(key.into());
        }
    }
    distinct
}
