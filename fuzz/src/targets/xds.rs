// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the store with xDS resources from a malicious control plane, then runs the lookups that a proxy makes.

use std::net::SocketAddr;

use mesh::workload::NetworkMode;
use mesh::{
    AddressBatch, Connection, PolicyBatch, PortRule, PickContext, EndpointHealth, Store, Update, authorize,
    balance,
};
use rand::SeedableRng as _;
use rand::rngs::StdRng;

pub(crate) fn run(data: &[u8]) {
    let mut store = Store::new(Some("node-a"));
    for (number, (kind, body)) in crate::input::parts(data).enumerate() {
        let name = format!("ns/{}", number % 4).into();
        let update = Update { name: &name, body };
        let text = || String::from_utf8_lossy(body).into_owned();
        match kind % 4 {
            0 => _ = store.apply_addresses(AddressBatch::decode([update], Vec::new()).0),
            1 => _ = store.apply_policies(PolicyBatch::decode([update], Vec::new()).0),
            2 => _ = store.apply_addresses(AddressBatch::decode([], vec![text()]).0),
            _ => _ = store.apply_policies(PolicyBatch::decode([], vec![text()]).0),
        }
    }
    check_lookups(&store);
    serde_json::to_vec(&mesh::dump::Dump::new(&store)).expect("a dump is valid JSON");
    let names: Vec<_> = store
        .workloads()
        .map(|workload| workload.uid.to_string())
        .chain(
            store
                .services()
                .map(|(service, _)| service.key().to_string()),
        )
        .collect();
    // Twice, since a workload may have the same name as a service and is removed first.
    for _ in 0..2 {
        store.apply_addresses(AddressBatch::decode([], names.clone()).0);
    }
    assert_eq!((store.workload_count(), store.service_count()), (0, 0));
    assert_eq!(
        store.staged().count(),
        0,
        "endpoints of removed workloads remain"
    );
}

fn check_lookups(store: &Store) {
    let id = "spiffe://cluster.local/ns/ns/sa/sa"
        .parse()
        .expect("an identity");
    let mut rng = StdRng::seed_from_u64(1);
    for workload in store.workloads() {
        let policies = store.policies_for(workload);
        let clients = [
            ("10.0.0.1:1", Some(&id), None),
            ("10.0.0.1:1", Some(&id), Some(&id)),
            ("[::1]:1", None, None),
        ];
        for (source, identity, caller) in clients {
            let source: SocketAddr = source.parse().expect("an address");
            let connection = Connection {
                source_ip: source.ip(),
                identity,
                caller: caller.map(|caller| mesh::Caller {
                    identity: Some(caller),
                    ..mesh::Caller::default()
                }),
                destination: source,
            };
            let decision = authorize(&policies, &connection);
            assert_eq!(decision, authorize(&policies, &connection));
        }
        for address in &*workload.addresses {
            // A host-network workload is never found by its IP.
            let found = store.workload_by_ip(&workload.network, *address);
            match workload.network_mode {
                NetworkMode::Standard => assert!(found.is_some()),
                NetworkMode::HostNetwork => {
                    assert!(found.is_none_or(|found| found.uid != workload.uid));
                }
            }
            let _ = balance::choose_address(workload, None, *address);
        }
        let context = PickContext {
            health: &EndpointHealth::default(),
            tried: &[],
            now: std::time::Instant::now(),
        };
        for (service, _) in store.services() {
            for port in [80, 443] {
                for rule in [PortRule::Defined, PortRule::DefinedOrTunnelled] {
                    if let Ok(picked) =
                        balance::pick(store, service, workload, port, rule, context, &mut rng)
                    {
                        assert!(store.endpoints(service).contains(&picked.workload));
                    }
                }
            }
        }
    }
}
