// SPDX-License-Identifier: Apache-2.0
//! Allocates cluster IPs for Services that specify none. No I/O.
//!
//! They come from 10.96.128.0/17 and fd96::8000/113, which leaves the lower addresses to manifests that choose their own.
//! The search starts at a hash of the name, so a Service gets the same address in every lab.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde_json::{Value, json};
use xxhash_rust::xxh64::xxh64;

use super::snapshot::{Key, Snapshot};
use crate::manifests::assigned::needs_address;

const RANGE_START: u16 = 0x8000;

pub(super) fn reconcile(snapshot: &mut Snapshot) {
    let services = snapshot.list("Service");
    let mut used = BTreeSet::new();
    for service in &services {
        for address in cluster_ips(service) {
            if !used.insert(address) {
                snapshot.report(
                    service,
                    format_args!("spec.clusterIP: another Service has {address}"),
                );
            }
        }
    }
    for mut service in services.into_iter().filter(needs_address) {
        let key = Key::of(&service);
        let start = xxh64(key.to_string().as_bytes(), 0) as u16;
        let mut candidates =
            (0..RANGE_START).map(|step| pair(start.wrapping_add(step) | RANGE_START));
        let Some([v4, v6]) = candidates.find(|ips| !ips.iter().any(|ip| used.contains(ip))) else {
            snapshot.report(&service, "spec.clusterIP: no address is left");
            continue;
        };
        used.extend([v4, v6]);
        let spec = &mut service["spec"];
        let mut chosen = vec![("IPv4", v4), ("IPv6", v6)];
        if spec["ipFamilies"][0] == "IPv6" {
            chosen.reverse();
        }
        let policy = spec["ipFamilyPolicy"].as_str().unwrap_or_default();
        if !policy.ends_with("DualStack") && spec["ipFamilies"][1].is_null() {
            chosen.pop();
        }
        let (families, addresses): (Vec<&str>, Vec<IpAddr>) = chosen.into_iter().unzip();
        spec["clusterIP"] = json!(addresses[0]);
        spec["clusterIPs"] = json!(addresses);
        spec["ipFamilies"] = json!(families);
        snapshot.objects.insert(key, service);
    }
}

fn cluster_ips(service: &Value) -> BTreeSet<IpAddr> {
    let spec = &service["spec"];
    let listed = spec["clusterIPs"].as_array().into_iter().flatten();
    let all = listed.chain([&spec["clusterIP"]]);
    all.filter_map(|ip| ip.as_str()?.parse().ok()).collect()
}

fn pair(number: u16) -> [IpAddr; 2] {
    let [high, low] = number.to_be_bytes();
    [
        Ipv4Addr::new(10, 96, high, low).into(),
        Ipv6Addr::new(0xfd96, 0, 0, 0, 0, 0, 0, number).into(),
    ]
}
