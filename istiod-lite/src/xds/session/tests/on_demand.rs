// SPDX-License-Identifier: Apache-2.0
//! An on-demand client, against real workloads and services.

use prost::Message as _;
use proto::workload::address::Type;
use proto::workload::{Address, NetworkAddress, PortList, Service, Workload};

use super::*;

/// A workload on a node, with an address and the services that it backs.
fn workload(ip: [u8; 4], node: &str, services: &[&str]) -> Type {
    let services = services.iter().map(|s| ((*s).into(), PortList::default()));
    Type::Workload(Workload {
        addresses: vec![bytes::Bytes::copy_from_slice(&ip)],
        node: node.into(),
        services: services.collect(),
        ..Workload::default()
    })
}

fn service(ip: [u8; 4], length: Option<u32>, ports: u32) -> Type {
    Type::Service(Service {
        addresses: vec![NetworkAddress {
            address: bytes::Bytes::copy_from_slice(&ip),
            length,
            ..NetworkAddress::default()
        }],
        ports: vec![proto::workload::Port {
            service_port: ports,
            ..Default::default()
        }],
        ..Service::default()
    })
}

struct OnDemandClient(Client);

impl OnDemandClient {
    /// A client on node a without subscriptions.
    fn new() -> Self {
        let mut client = Client::new(&[]);
        client.session = Session::new(Some("a".into()), None);
        client.session.stop_waiting();
        client.cache.enable_lookup();
        let mut client = Self(client);
        client.publish([
            ("u/1", Some(workload([10, 0, 0, 1], "b", &["x/s"]))),
            ("u/2", Some(workload([10, 0, 0, 2], "b", &["x/s", "x/t"]))),
            ("u/local", Some(workload([10, 0, 0, 9], "a", &[]))),
            ("x/s", Some(service([10, 9, 0, 1], None, 80))),
            ("x/t", Some(service([10, 9, 0, 2], None, 80))),
            ("x/wide", Some(service([192, 0, 2, 0], Some(24), 80))),
        ]);
        client
    }

    fn publish<const N: usize>(&mut self, changes: [(&str, Option<Type>); N]) {
        let body = |resource: Type| {
            Address {
                r#type: Some(resource),
            }
            .encode_to_vec()
            .into()
        };
        let change = |(name, resource): (&str, Option<Type>)| ResourceChange {
            key: ResourceKey::new(ADDRESS, None, name),
            content: resource.map(body).map_or(Content::Absent, Content::Present),
        };
        self.0
            .cache
            .publish(changes.into_iter().map(change).collect());
    }

    fn open(&mut self, versions: &[(&str, &str)]) {
        let versions = versions
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        self.0.request(DeltaDiscoveryRequest {
            resource_names_subscribe: names(&["*"]),
            resource_names_unsubscribe: names(&["*"]),
            initial_resource_versions: versions.collect(),
            ..wildcard(ADDRESS)
        });
    }

    fn subscribe(&mut self, subscribe: &[&str], unsubscribe: &[&str]) {
        self.0.request(DeltaDiscoveryRequest {
            resource_names_subscribe: names(subscribe),
            resource_names_unsubscribe: names(unsubscribe),
            ..wildcard(ADDRESS)
        });
    }

    #[track_caller]
    fn assert_receives(&mut self, updated: &[&str], removed: &[&str]) {
        assert_eq!(
            self.0.settle(),
            [("address", names(updated), names(removed))]
        );
    }

    #[track_caller]
    fn assert_no_push(&mut self) {
        assert_eq!(self.0.settle(), []);
    }
}

#[test]
fn a_client_receives_local_workloads_and_its_subscriptions() {
    let mut client = OnDemandClient::new();
    client.open(&[]);
    client.assert_receives(&["u/local"], &[]);
    client.subscribe(&["/10.0.0.1"], &[]);
    client.assert_receives(&["u/1"], &[]);
    client.subscribe(&["/10.9.0.1", "u/2", "/10.0.0.77"], &[]);
    client.assert_receives(&["u/1", "u/2", "x/s"], &["/10.0.0.77"]);
    client.subscribe(&["x/t"], &[]);
    client.assert_receives(&["u/2", "x/t"], &[]);
}

#[test]
fn resources_list_their_keys_as_aliases() {
    let mut client = OnDemandClient::new();
    client.open(&[]);
    client.0.settle();
    client.subscribe(&["/192.0.2.7", "/10.9.0.1"], &[]);
    let responses = client.0.push();
    let aliases: Vec<_> = responses[0]
        .resources
        .iter()
        .map(|r| (r.name.as_str(), r.aliases.join(" ")))
        .collect();
    assert_eq!(
        aliases,
        [
            ("u/1", "/10.0.0.1".to_owned()),
            ("u/2", "/10.0.0.2".to_owned()),
            ("x/s", "/10.9.0.1".to_owned()),
            ("x/wide", "/192.0.2.7".to_owned()),
        ]
    );
}

#[test]
fn changes_reach_only_subscribed_clients() {
    let mut client = OnDemandClient::new();
    client.open(&[]);
    client.subscribe(&["x/s"], &[]);
    client.assert_receives(&["u/1", "u/2", "u/local", "x/s"], &[]);
    // An unrelated service changes, then the service's backends, then the service itself.
    client.publish([("x/t", Some(service([10, 9, 0, 2], None, 81)))]);
    client.assert_no_push();
    client.publish([("u/1", Some(workload([10, 0, 0, 5], "b", &["x/s"])))]);
    client.assert_receives(&["u/1"], &[]);
    client.publish([("u/3", Some(workload([10, 0, 0, 3], "c", &["x/s"])))]);
    client.assert_receives(&["u/3"], &[]);
    client.publish([("u/4", Some(workload([10, 0, 0, 4], "a", &[])))]);
    client.assert_receives(&["u/4"], &[]);
    client.publish([("x/s", Some(service([10, 9, 0, 1], None, 81)))]);
    client.assert_receives(&["x/s"], &[]);
    client.publish([("u/2", None), ("x/t", None)]);
    client.assert_receives(&[], &["u/2"]);
}

#[test]
fn a_key_without_a_match_stays_subscribed() {
    let mut client = OnDemandClient::new();
    client.open(&[]);
    client.subscribe(&["/10.9.0.7", "/198.51.100.3", "y/new"], &[]);
    client.assert_receives(&["u/local"], &["/10.9.0.7", "/198.51.100.3", "y/new"]);
    client.publish([
        (
            "u/7",
            Some(workload([10, 0, 0, 7], "b", &["y/new", "y/other"])),
        ),
        ("y/new", Some(service([10, 9, 0, 7], None, 80))),
        ("y/range", Some(service([198, 51, 100, 0], Some(24), 80))),
        ("y/other", Some(service([10, 9, 0, 8], None, 80))),
    ]);
    client.assert_receives(&["u/7", "y/new", "y/range"], &[]);
}

#[test]
fn unsubscribing_removes_resources_that_no_key_matches() {
    let mut client = OnDemandClient::new();
    client.open(&[]);
    client.subscribe(&["x/s", "x/t"], &[]);
    client.assert_receives(&["u/1", "u/2", "u/local", "x/s", "x/t"], &[]);
    client.subscribe(&[], &["x/s"]);
    client.assert_receives(&[], &["u/1", "x/s"]);
    client.publish([("u/1", None)]);
    client.assert_no_push();
}

#[test]
fn a_reconnecting_client_gets_only_the_differences() {
    let mut client = OnDemandClient::new();
    let version = |client: &OnDemandClient, name: &str| {
        let tables = client.0.cache.read();
        let (_, entry) = tables
            .table(ADDRESS)
            .get(name)
            .expect("the resource exists");
        entry.version.to_string()
    };
    let (local, first) = (version(&client, "u/local"), version(&client, "u/1"));
    client.open(&[
        ("u/local", &local),
        ("u/1", &first),
        ("x/s", "old"),
        ("u/gone", "1"),
        ("/10.0.0.77", ""),
    ]);
    client.assert_receives(&["u/2", "x/s"], &["/10.0.0.77", "u/gone"]);
    client.publish([("u/1", None)]);
    client.assert_receives(&[], &["u/1"]);
}

#[test]
fn unsubscribing_from_the_wildcard_keeps_subscribed_keys() {
    let mut client = OnDemandClient::new();
    client.0.subscribe(ADDRESS);
    client.0.settle();
    client.subscribe(&["x/t"], &["*"]);
    client.assert_receives(&["u/2", "x/t"], &["u/1", "x/s", "x/wide"]);
    client.subscribe(&["*"], &[]);
    client.assert_receives(&["u/1", "u/2", "u/local", "x/s", "x/t", "x/wide"], &[]);
}
