// SPDX-License-Identifier: Apache-2.0

use proto::{security as sec, workload as wire};

use super::*;
use crate::policy::StringMatch;
use crate::service::{IpFamilies, Mode, Scope, Visibility};
use crate::workload::{HealthStatus, TunnelProtocol, WorkloadType};

fn workload(wire: wire::Workload) -> Result<crate::Workload, ConvertError> {
    super::workload(wire, &"resource".into())
}

pub(crate) fn pod() -> wire::Workload {
    wire::Workload {
        uid: "c1//Pod/shop/cart-0".into(),
        name: "cart-0".into(),
        namespace: "shop".into(),
        addresses: vec![vec![10, 1, 2, 3].into()],
        tunnel_protocol: wire::TunnelProtocol::Hbone.into(),
        ..Default::default()
    }
}

pub(crate) fn cart() -> wire::Service {
    wire::Service {
        name: "cart".into(),
        namespace: "shop".into(),
        hostname: "cart.shop.svc.cluster.local".into(),
        ..Default::default()
    }
}

pub(crate) fn any_gateway() -> wire::GatewayAddress {
    wire::GatewayAddress {
        destination: Some(wire::gateway_address::Destination::Hostname(
            wire::NamespacedHostname {
                namespace: "shop".into(),
                hostname: "wp".into(),
            },
        )),
        hbone_mtls_port: 15008,
    }
}

#[test]
fn unset_fields_get_defaults() {
    let pod = workload(pod()).unwrap();
    assert_eq!(
        pod.identity.as_str(),
        "spiffe://cluster.local/ns/shop/sa/default"
    );
    assert_eq!(&*pod.cluster_id, "Kubernetes");
    assert_eq!(pod.capacity, 1);
    assert_eq!(pod.pod_uid, None);
    assert_eq!(pod.protocol, TunnelProtocol::Hbone);
    assert_eq!(pod.status, HealthStatus::Healthy);
    assert_eq!(*pod.addresses, ["10.1.2.3".parse::<IpAddr>().unwrap()]);
}

#[test]
fn pod_uid_is_kept_in_any_format() {
    for uid in ["0f3a9c1e-7d42-4b8e-9f00-a1b2c3d4e5f6", "c0ffee"] {
        let pod = workload(wire::Workload {
            pod_uid: uid.into(),
            ..pod()
        });
        assert_eq!(pod.unwrap().pod_uid.unwrap().to_string(), uid);
    }
}

#[test]
fn a_capacity_of_zero_is_kept() {
    let pod = workload(wire::Workload {
        capacity: Some(0),
        ..pod()
    })
    .unwrap();
    assert_eq!(pod.capacity, 0);
}

#[track_caller]
fn assert_workload_rejected(change: impl FnOnce(&mut wire::Workload), expected: &str) {
    let mut pod = pod();
    change(&mut pod);
    assert_eq!(workload(pod).unwrap_err().to_string(), expected);
}

#[test]
fn workload_error_names_object_and_field() {
    let name = "Workload c1//Pod/shop/cart-0:";
    assert_workload_rejected(|w| w.uid.clear(), "Workload : uid is empty");
    assert_workload_rejected(
        |w| w.addresses.push(vec![1, 2, 3].into()),
        &format!("{name} addresses[1] is 3 bytes long, not 4 or 16"),
    );
    assert_workload_rejected(
        |w| w.tunnel_protocol = wire::TunnelProtocol::LegacyIstioMtls.into(),
        &format!("{name} tunnel_protocol LEGACY_ISTIO_MTLS is not supported"),
    );
    assert_workload_rejected(
        |w| w.tunnel_protocol = 9,
        &format!("{name} tunnel_protocol has the unknown value 9"),
    );
    assert_workload_rejected(
        |w| w.status = 7,
        &format!("{name} status has the unknown value 7"),
    );
    assert_workload_rejected(
        |w| w.network_mode = 7,
        &format!("{name} network_mode has the unknown value 7"),
    );
    assert_workload_rejected(
        |w| {
            w.services.insert("cart".into(), wire::PortList::default());
        },
        &format!("{name} services[\"cart\"] is not of the form <namespace>/<hostname>"),
    );
    assert_workload_rejected(
        |w| w.waypoint = Some(wire::GatewayAddress::default()),
        &format!("{name} waypoint.destination is missing"),
    );
    assert_workload_rejected(
        |w| {
            w.network_gateway = Some(wire::GatewayAddress {
                hbone_mtls_port: 70_000,
                ..any_gateway()
            })
        },
        &format!("{name} network_gateway.hbone_mtls_port 70000 is not a valid port"),
    );
    assert_workload_rejected(
        |w| {
            w.application_tunnel = Some(wire::ApplicationTunnel {
                protocol: 5,
                port: 0,
            });
        },
        &format!("{name} application_tunnel.protocol has the unknown value 5"),
    );
    let error = workload(wire::Workload {
        trust_domain: "UPPER".into(),
        ..pod()
    })
    .unwrap_err();
    assert_eq!(error.field, "trust_domain");
    let error = workload(wire::Workload {
        namespace: "a/b".into(),
        ..pod()
    })
    .unwrap_err();
    assert_eq!(error.field, "namespace and service_account");
}

#[test]
fn an_unknown_workload_type_is_a_deployment() {
    let pod = workload(wire::Workload {
        workload_type: 99,
        ..pod()
    })
    .unwrap();
    assert_eq!(pod.workload_type, WorkloadType::Deployment);
}

#[track_caller]
fn assert_service_rejected(change: impl FnOnce(&mut wire::Service), expected: &str) {
    let mut cart = cart();
    change(&mut cart);
    let error = service(cart).unwrap_err().to_string();
    assert_eq!(
        error,
        format!("Service shop/cart.shop.svc.cluster.local: {expected}")
    );
}

#[test]
fn service_error_names_object_and_field() {
    let address = |length| wire::NetworkAddress {
        network: String::new(),
        address: vec![10, 0, 0, 1].into(),
        length: Some(length),
    };
    assert_service_rejected(
        |s| s.addresses = vec![address(33)],
        "addresses[0].length 33 is longer than 32, the length of its address",
    );
    assert_service_rejected(
        |s| s.addresses = vec![address(260)],
        "addresses[0].length 260 is longer than 32, the length of its address",
    );
    assert_service_rejected(|s| s.ip_families = 8, "ip_families has the unknown value 8");
    assert_service_rejected(
        |s| {
            s.load_balancing = Some(wire::LoadBalancing {
                routing_preference: vec![1, 0],
                ..Default::default()
            });
        },
        "load_balancing.routing_preference[1] is not specified",
    );
    assert_service_rejected(
        |s| s.weighted_waypoints = vec![wire::WeightedWaypoint::default()],
        "weighted_waypoints[0].destination is missing",
    );
    assert_service_rejected(
        |s| {
            s.ports = vec![wire::Port {
                service_port: 65_536,
                ..Default::default()
            }];
        },
        "ports[0].service_port 65536 is not a valid port",
    );
}

#[test]
fn service_hostname_with_a_slash_is_rejected() {
    let error = service(wire::Service {
        hostname: "cart/shop".into(),
        ..cart()
    })
    .unwrap_err()
    .to_string();
    assert_eq!(
        error,
        "Service shop/cart/shop: hostname \"cart/shop\" contains a slash"
    );
}

#[test]
fn addresses_of_a_service_are_hosts_or_ranges() {
    let address = |last, length| wire::NetworkAddress {
        network: "n".into(),
        address: vec![10, 0, 0, last].into(),
        length,
    };
    let addresses = vec![address(1, None), address(2, Some(32)), address(3, Some(24))];
    let service = service(wire::Service {
        addresses,
        ..cart()
    })
    .unwrap();
    let vips: Vec<_> = service.vips.iter().map(ToString::to_string).collect();
    assert_eq!(vips, ["n/10.0.0.1", "n/10.0.0.2"]);
    assert_eq!(service.cidr_vips[0].cidr.to_string(), "10.0.0.0/24");
}

#[test]
fn ipv4_mapped_service_addresses_become_ipv4_hosts_and_ranges() {
    let mapped = std::net::Ipv4Addr::new(10, 0, 0, 1).to_ipv6_mapped();
    let addresses = [128, 120].map(|length| wire::NetworkAddress {
        network: "n".into(),
        address: mapped.octets().to_vec().into(),
        length: Some(length),
    });
    let service = service(wire::Service {
        addresses: addresses.into(),
        ..cart()
    })
    .unwrap();
    assert_eq!(service.vips[0].to_string(), "n/10.0.0.1");
    assert_eq!(service.cidr_vips[0].cidr.to_string(), "10.0.0.0/24");
}

#[test]
fn optional_service_fields_are_converted() {
    let service = service(wire::Service {
        subject_alt_names: vec!["spiffe://td/ns/a/sa/b".into(), "www.example.com".into()],
        waypoint: Some(any_gateway()),
        load_balancing: Some(wire::LoadBalancing {
            routing_preference: vec![6, 1],
            mode: wire::load_balancing::Mode::Failover.into(),
            health_policy: 1,
            client_ip_affinity: false,
        }),
        ip_families: 2,
        visibility: 1,
        ..cart()
    })
    .unwrap();
    assert_eq!(
        service.subject_alt_names.len(),
        1,
        "a hostname is not a SPIFFE ID"
    );
    assert_eq!(
        service.load_balancer.routing_preferences,
        [Scope::Network, Scope::Region]
    );
    assert_eq!(service.load_balancer.mode, Mode::Failover);
    assert_eq!(service.ip_families, IpFamilies::V6Only);
    assert_eq!(service.visibility, Visibility::Namespace);
}

#[test]
fn an_unknown_visibility_is_public() {
    let service = service(wire::Service {
        visibility: 42,
        ..cart()
    })
    .unwrap();
    assert_eq!(service.visibility, Visibility::Public);
}

pub(crate) fn policy_with_match(m: sec::Match) -> sec::Authorization {
    sec::Authorization {
        name: "p".into(),
        namespace: "shop".into(),
        scope: sec::Scope::WorkloadSelector.into(),
        rules: vec![sec::Rule {
            clauses: vec![sec::Clause { matches: vec![m] }],
        }],
        ..Default::default()
    }
}

fn converted(m: sec::Match) -> crate::policy::Match {
    let mut policy = policy(policy_with_match(m)).unwrap();
    policy.rules.remove(0).clauses.remove(0).matches.remove(0)
}

#[test]
fn unknown_scope_or_action_rejects_the_policy() {
    let wire = sec::Authorization {
        scope: 9,
        ..policy_with_match(sec::Match::default())
    };
    let error = policy(wire).unwrap_err().to_string();
    assert_eq!(error, "Authorization shop/p: scope has the unknown value 9");
    let wire = sec::Authorization {
        action: 2,
        ..policy_with_match(sec::Match::default())
    };
    let error = policy(wire).unwrap_err().to_string();
    assert_eq!(
        error,
        "Authorization shop/p: action has the unknown value 2"
    );
}

#[test]
fn invalid_match_values_are_kept_as_unparsable() {
    use sec::string_match::MatchType;

    let text = |match_type| sec::StringMatch { match_type };
    let range = |address: &[u8], length| sec::Address {
        address: address.to_vec().into(),
        length,
    };
    let m = converted(sec::Match {
        namespaces: vec![text(None), text(Some(MatchType::Exact("a".into())))],
        principals: vec![text(Some(MatchType::Prefix(String::new())))],
        source_ips: vec![
            range(&[10, 0, 0], 8),
            range(&[10, 0, 0, 0], 33),
            range(&[10, 0, 0, 0], 8),
            range(&[10, 0, 0, 0], 264),
        ],
        destination_ports: vec![80, 70_000],
        service_accounts: vec![sec::ServiceAccountMatch::default()],
        extensions: vec![wire::Extension {
            name: "x".into(),
            config: None,
        }],
        ..Default::default()
    });
    assert_eq!(m.namespaces.parsed, [StringMatch::Exact("a".into())]);
    assert_eq!(m.namespaces.unparsable.len(), 1);
    assert_eq!(m.principals.unparsable.len(), 1);
    assert_eq!(m.source_ips.parsed.len(), 1);
    assert_eq!(m.source_ips.unparsable.len(), 3);
    assert_eq!(m.destination_ports.parsed, [80]);
    assert_eq!(m.destination_ports.unparsable.len(), 1);
    assert_eq!(m.service_accounts.unparsable.len(), 1);
    assert_eq!(m.unknown.len(), 1);
}

#[test]
fn ipv4_mapped_cidrs_become_ipv4_cidrs() {
    let mut mapped = [0u8; 16];
    mapped[10..].copy_from_slice(&[0xff, 0xff, 10, 0, 0, 0]);
    let range = |length| sec::Address {
        address: mapped.to_vec().into(),
        length,
    };
    let m = converted(sec::Match {
        source_ips: vec![range(104), range(8)],
        ..Default::default()
    });
    assert_eq!(m.source_ips.parsed, ["10.0.0.0/8".parse().unwrap()]);
    assert_eq!(m.source_ips.unparsable.len(), 1);
}
