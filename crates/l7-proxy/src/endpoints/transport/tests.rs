// SPDX-License-Identifier: Apache-2.0

use std::net::IpAddr;
use std::time::Instant;

use mesh::address::{GatewayAddress, NetworkAddress};
use mesh::{EndpointHealth, Store};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;

fn id(name: &str) -> SpiffeId {
    format!("spiffe://cluster.local/ns/shop/sa/{name}")
        .parse()
        .unwrap()
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn workload(name: &str, network: &str, addresses: &[&str]) -> Workload {
    let mut workload = Workload::new(name, "shop", id(name));
    workload.network = network.into();
    workload.addresses = addresses.iter().map(|text| ip(text)).collect();
    workload.protocol = TunnelProtocol::Hbone;
    workload
}

fn service(names: &[&str]) -> Service {
    let mut service = Service::new("shop", "cart.shop.svc.cluster.local");
    service.subject_alt_names = names.iter().map(|name| id(name)).collect();
    service
}

/// Checks a text description of the transport to an endpoint (service port 80, target port 8080). The network gateway
/// is at 192.0.2.1.
#[track_caller]
fn check(endpoint: Workload, service: Service, expected: &str) {
    let mut store = Store::new(None);
    let mut gateway = workload("gateway", "far", &["192.0.2.1"]);
    gateway.network = "here".into();
    store.upsert_workload(gateway);
    let state = XdsState {
        mesh: store,
        ..XdsState::default()
    };
    let local = LocalInfo {
        gateway: "wp".into(),
        pod: "wp-1".into(),
        namespace: "shop".into(),
        service_account: "wp".into(),
        identity: id("wp"),
        address: ip("10.0.0.9"),
        node: "n".into(),
        network: "here".into(),
        cluster_id: "c".into(),
        istio_version: "unknown".into(),
        metadata: Default::default(),
    };
    let health = EndpointHealth::default();
    let pod = workload("wp", "here", &["10.0.0.9"]);
    let resolver = TransportResolver {
        access: RemoteAccess::Client,
        state: &state,
        local: &local,
        pod: &pod,
        context: PickContext {
            health: &health,
            tried: &[],
            now: Instant::now(),
        },
    };
    let service = Arc::new(service);
    let picked = Upstream {
        workload: Arc::new(endpoint),
        port: 8080,
        service: Some(service.clone()),
    };
    let mut rng = StdRng::seed_from_u64(1);
    let names = |ids: &[SpiffeId]| {
        let names = ids.iter().map(|id| id.as_str().rsplit('/').next().unwrap());
        names.collect::<Vec<_>>().join("+")
    };
    let actual = match resolver.resolve(&picked, (&service, 80), &mut rng) {
        Err(failure) => failure.to_string(),
        Ok(endpoint) => {
            assert_eq!(endpoint.endpoint().port, 8080);
            let location = match endpoint.location {
                EndpointLocation::Address(address) | EndpointLocation::OriginalDst(address) => {
                    address.to_string()
                }
                EndpointLocation::Hostname(host, port)
                | EndpointLocation::ClientHost(host, port) => format!("{host}:{port}"),
            };
            match endpoint.transport {
                UpstreamTransport::Plain => format!("plain {location}"),
                UpstreamTransport::Linkerd(sidecar) => {
                    format!("linkerd {location} of {}", sidecar.server_name)
                }
                UpstreamTransport::Waypoint(waypoint) => {
                    format!(
                        "waypoint {location} of {} for {}",
                        names(&waypoint.expected),
                        waypoint.authority()
                    )
                }
                UpstreamTransport::Tunnel { expected, .. } => {
                    format!("tunnel {location} of {}", names(&expected))
                }
                UpstreamTransport::Gateway(gateway) => format!(
                    "gateway {location} of {} to {}:{} of {}",
                    names(&gateway.expected),
                    gateway.host,
                    gateway.port,
                    names(&gateway.inner_expected)
                ),
            }
        }
    };
    assert_eq!(actual, expected);
}

#[test]
fn endpoint_on_the_same_network_is_reached_directly() {
    let nearby = || workload("near", "here", &["10.0.0.1"]);
    check(nearby(), service(&[]), "tunnel 10.0.0.1:8080 of near");
    check(nearby(), service(&["x"]), "tunnel 10.0.0.1:8080 of near+x");
    let mut plain = nearby();
    plain.protocol = TunnelProtocol::None;
    check(plain, service(&[]), "plain 10.0.0.1:8080");
    let mut no_address = workload("near", "here", &[]);
    check(
        no_address.clone(),
        service(&[]),
        "workload near cannot be reached from here: it has no address that the service's address families permit",
    );
    no_address.hostname = "db.example.com".into();
    no_address.protocol = TunnelProtocol::None;
    check(no_address, service(&[]), "plain db.example.com:8080");
}

#[test]
fn endpoint_on_another_network_is_reached_through_its_gateway() {
    let remote = || {
        let mut remote = workload("far", "there", &["10.0.0.1"]);
        remote.network_gateway = Some(
            GatewayAddress {
                destination: GatewayDestination::Address(NetworkAddress {
                    network: "here".into(),
                    address: ip("192.0.2.1"),
                }),
                hbone_mtls_port: 15008,
            }
            .into(),
        );
        remote
    };
    check(
        remote(),
        service(&["cart"]),
        "gateway 192.0.2.1:15008 of gateway to cart.shop.svc.cluster.local:80 of cart",
    );
    check(
        remote(),
        service(&[]),
        "workload far cannot be reached from here: it is on another network, and its service has no subject alt names to verify the peer against",
    );
    let mut no_gateway = remote();
    no_gateway.network_gateway = None;
    check(
        no_gateway,
        service(&["cart"]),
        "workload far cannot be reached from here: it is on another network and names no gateway to it",
    );
    let mut unknown = remote();
    let gateway = Arc::make_mut(unknown.network_gateway.as_mut().unwrap());
    gateway.destination = GatewayDestination::Address(NetworkAddress {
        network: "here".into(),
        address: ip("192.0.2.2"),
    });
    check(
        unknown,
        service(&["cart"]),
        "workload far cannot be reached from here: the gateway to its network is not known",
    );
}
