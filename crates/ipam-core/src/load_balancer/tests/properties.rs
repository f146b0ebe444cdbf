// SPDX-License-Identifier: Apache-2.0
//! Random histories of edits, stale reads, delayed and lost writes, and restarts.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::Family;

const CIDRS: [&str; 5] = [
    "10.0.0.0/31",
    "10.0.0.0/30",
    "10.0.0.4/31",
    "10.0.0.8/32",
    "fd00::/127",
];
const REQUESTS: [&str; 6] = ["", "", "", "10.0.0.0", "10.0.0.1,10.0.0.4", "fd00::1"];

#[derive(Debug, Clone)]
enum Step {
    Pool(u8, Value),
    DeletePool(u8),
    /// A Service's request can change. What it may share is fixed when it is created.
    Service {
        number: u8,
        request: &'static str,
        is_dual_stack: bool,
        key: &'static str,
        port: u16,
    },
    DeleteService(u8),
    /// The operator's cache catches up with the API server.
    Watch,
    Plan,
    Deliver(usize),
    Lose(usize),
    /// The next leader starts after the last one's requests have ended.
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let cidrs = prop::sample::subsequence(&CIDRS[..], 1..3);
    let pool = (0..3_u8, cidrs, 0..6).prop_map(|(number, cidrs, variant)| {
        let mut spec = blocks(&cidrs);
        spec["disabled"] = json!(variant == 0);
        if variant == 1 {
            let labels = json!({"io.kubernetes.service.namespace": "n0"});
            spec["serviceSelector"] = json!({"matchLabels": labels});
        }
        Step::Pool(number, spec)
    });
    let request = prop::sample::select(&REQUESTS[..]);
    let key = prop::sample::select(&["", "k", "k", "l"][..]);
    let service = (0..8_u8, request, any::<bool>(), key, 1..4_u16).prop_map(
        |(number, request, is_dual_stack, key, port)| Step::Service {
            number,
            request,
            is_dual_stack,
            key,
            port,
        },
    );
    prop_oneof![
        3 => pool,
        1 => (0..3_u8).prop_map(Step::DeletePool),
        6 => service,
        1 => (0..8_u8).prop_map(Step::DeleteService),
        6 => Just(Step::Watch),
        6 => Just(Step::Plan),
        10 => any::<usize>().prop_map(Step::Deliver),
        2 => any::<usize>().prop_map(Step::Lose),
        1 => Just(Step::Restart),
    ]
}

fn may_share(a: &Service, b: &Service) -> bool {
    let key = |service: &Service| service.metadata.annotations[KEY].clone();
    !key(a).is_empty()
        && key(a) == key(b)
        && a.metadata.namespace == b.metadata.namespace
        && a.spec.ports != b.spec.ports
}

fn assert_exclusive(cluster: &Cluster) {
    let services: Vec<&Service> = cluster.services.values().collect();
    for (index, a) in services.iter().enumerate() {
        for b in &services[..index] {
            let is_shared = (a.ingress_ips()).any(|ip| b.ingress_ips().any(|other| other == ip));
            assert!(!is_shared || may_share(a, b), "{a:#?} {b:#?}");
        }
    }
}

/// Every address in a status is in a pool, the counts agree with the statuses, and no Service waits for a free address.
fn assert_nothing_leaked(cluster: &Cluster) {
    let services = || cluster.services.values();
    let held: BTreeSet<IpAddr> = services().flat_map(Service::ingress_ips).collect();
    let mut pooled = BTreeSet::new();
    for (name, pool) in &cluster.pools {
        let cidrs = pool.spec.value.blocks.iter().map(|block| &block.cidr);
        let addresses = cidrs.flat_map(|cidr| {
            let cidr: ipnet::IpNet = cidr.parse().unwrap();
            let subnets = cidr.subnets(cidr.max_prefix_len()).unwrap();
            subnets.map(|host| host.addr())
        });
        let addresses: Vec<IpAddr> = addresses.collect();
        pooled.extend(addresses.clone());
        let free: Vec<_> = addresses.iter().filter(|ip| !held.contains(ip)).collect();
        assert_eq!(cluster.counts(name)[1], free.len().to_string());
        if pool.spec.value.disabled || cluster.message(name, POOL_CONFLICT) != Some("") {
            continue;
        }
        let selected = services().filter(|service| {
            pool.spec.value.service_selector.is_none() || service.metadata.namespace == "n0"
        });
        for (service, free) in selected.flat_map(|one| free.iter().map(move |ip| (one, **ip))) {
            let family = Family::of(free);
            let is_waiting = match &*service.metadata.annotations[IPS] {
                "" => {
                    crate::service::families(service).any(|wanted| wanted == family)
                        && service.ingress_ips().all(|ip| Family::of(ip) != family)
                }
                requested => requested.split(',').any(|ip| ip.parse() == Ok(free)),
            };
            assert!(!is_waiting, "{free} is free: {service:#?}");
        }
    }
    assert!(held.is_subset(&pooled), "{cluster:#?}");
}

fn run(steps: Vec<Step>) {
    let (mut cluster, mut operator) = with_pool(&["10.0.1.0/31"]);
    let mut cache = (cluster.pools.clone(), cluster.services.clone());
    let mut requests: Vec<(Service, ServiceStatus)> = Vec::new();
    for step in steps {
        match step {
            Step::Pool(number, spec) => cluster.pool(&format!("p{number}"), spec),
            Step::DeletePool(number) => drop(cluster.pools.remove(&format!("p{number}"))),
            Step::Service {
                number,
                request,
                is_dual_stack,
                key,
                port,
            } => {
                let old = cluster.services.get(&format!("s{number}"));
                let key = old.map_or(key, |old| &old.metadata.annotations[KEY]);
                let port = old.map_or(port, |old| old.spec.ports[0].port);
                let families = &["IPv4", "IPv6"][..=usize::from(is_dual_stack)];
                let spec = json!({
                    "ports": [{"port": port}], "ipFamilyPolicy": "PreferDualStack", "ipFamilies": families,
                });
                let annotations = json!({KEY: key, IPS: request});
                cluster.service(&format!("n{}/s{number}", number / 6), annotations, spec);
            }
            Step::DeleteService(number) => drop(cluster.services.remove(&format!("s{number}"))),
            Step::Watch => cache = (cluster.pools.clone(), cluster.services.clone()),
            Step::Plan => {
                let plan = operator.plan(cache.0.values(), cache.1.values(), &cluster.tick());
                let writes = plan.writes.into_iter();
                requests.extend(writes.map(|(service, status)| (service.clone(), status)));
            }
            Step::Deliver(_) | Step::Lose(_) if requests.is_empty() => {}
            Step::Deliver(choice) => {
                let (service, status) = requests.swap_remove(choice % requests.len());
                cluster.write(&service, status);
            }
            Step::Lose(choice) => drop(requests.swap_remove(choice % requests.len())),
            Step::Restart => {
                requests.clear();
                operator = allocator();
                cache = (cluster.pools.clone(), cluster.services.clone());
            }
        }
        assert_exclusive(&cluster);
    }
    cluster.settle(&mut operator);
    for (service, status) in requests {
        cluster.write(&service, status);
        assert_exclusive(&cluster);
    }
    cluster.settle(&mut operator);
    assert_exclusive(&cluster);
    assert_nothing_leaked(&cluster);
    assert!(
        !cluster.step(&mut allocator()),
        "a restart changed a status"
    );
}

proptest! {
    #[test]
    fn no_address_has_incompatible_holders_none_leaks_and_a_restart_changes_nothing(
        steps in prop::collection::vec(step(), 1..120),
    ) {
        run(steps);
    }
}
