// SPDX-License-Identifier: Apache-2.0
//! A small mesh for unit tests: `web` calls `db`, whose service has the waypoint `wp`.

use serde_json::{Value, json};

use super::dumps::ProxyPod;
use super::topology::Topology;
use crate::client::proxies::ProxyKind;
use crate::client::response::{ConfigDump, Response as _};
use crate::gateway_config::L7Config;
use crate::json::typed;
use crate::traffic::{Edge, Name, Path, Peer, Reporter, Security, Stats};

pub(super) const DB_SERVICE: &str = "service:shop/db.shop.svc.cluster.local";

pub(super) fn proxy(kind: ProxyKind) -> ProxyPod {
    ProxyPod {
        kind,
        name: "shop/wp-1".to_owned(),
        gateway: "shop/wp".to_owned(),
    }
}

pub(super) fn topology() -> Topology {
    let pod = |name: &str, owner: &str, host: u8, protocol: &str| {
        json!({
            "uid": name, "name": name, "namespace": "shop", "workloadName": owner, "protocol": protocol,
            "workloadIps": [format!("10.0.0.{host}")], "trustDomain": "c", "serviceAccount": owner,
            "authorizationPolicies": if owner == "db" { vec!["shop/db-clients"] } else { vec![] },
        })
    };
    let service = |name: &str, host: u8, pods: &[&str]| {
        json!({
            "name": name, "namespace": "shop", "hostname": format!("{name}.shop.svc.cluster.local"),
            "vips": [format!("/10.96.0.{host}")],
            "endpoints": Value::from_iter(pods.iter().map(|pod| (*pod, json!({"workloadUid": pod})))),
        })
    };
    let mut db = service("db", 1, &["db-1", "db-2"]);
    db["waypoint"] = json!({"destination": "shop/wp.shop.svc.cluster.local"});
    let policy = |namespace: &str, name: &str, scope: &str, action: &str| {
        json!({
            "namespace": namespace, "name": name, "scope": scope, "action": action, "dryRun": name == "trial",
            "rules": [[[{"principals": [{"Exact": "a"}, {"Prefix": "b"}]}], [{"notDestinationPorts": [80]}]]],
        })
    };
    let mut builder = Topology::builder();
    let dump = json!({
        "workloads": [
            pod("web-1", "web", 1, "HBONE"), pod("db-1", "db", 2, "HBONE"), pod("db-2", "db", 3, "HBONE"),
            pod("wp-1", "wp-istio", 4, "HBONE"), pod("legacy", "legacy", 5, "TCP"),
            {"uid": "z", "name": "ztunnel", "namespace": "shop", "networkMode": "HostNetwork"},
        ],
        "services": [db, service("wp", 2, &["wp-1"])],
        "policies": [
            policy("shop", "db-clients", "WorkloadSelector", "Allow"),
            policy("shop", "other", "WorkloadSelector", "Allow"),
            policy("shop", "trial", "Namespace", "Allow"),
            policy("bank", "all", "Namespace", "Allow"),
            policy("istio-system", "mesh", "Global", "Deny"),
        ],
    });
    builder.add(ConfigDump::from_json(&dump).unwrap());
    builder.build(&[proxy(ProxyKind::Waypoint)])
}

pub(super) fn l7_config() -> L7Config {
    let policy = |name: &str, action: &str| {
        let condition =
            json!({"attribute": "REQUEST_HEADER", "key": ["x-a"], "patterns": ["1", "2*"]});
        json!({"policy": name, "action": action, "rules": [{"index": 1, "allOf": [[[condition]]]}]})
    };
    let to = |name: &str, weight: u8| {
        let hostname = format!("{name}.shop.svc.cluster.local");
        json!({"weight": weight, "destination": {"namespace": "shop", "hostname": hostname, "port": 80}})
    };
    let route = json!({"route": "HTTPRoute shop/db", "rules": [{
        "matches": [{"path": {"prefix": "/a"}, "headers": [{"name": "x-v", "exact": "2"}]}],
        "filters": [{"requestHeaders": {"set": [{"name": "authorization", "value": "secret"}]}}],
        "retry": {"attempts": 3},
        "backends": [to("db", 9), to("next", 1)],
    }]});
    let port = json!({"tables": [{"http": [route]}]});
    let ingress = |name: &str, backend| json!({"resource": {"tcp": {"route": format!("TCPRoute shop/{name}"), "backends": [to(backend, 1)]}}});
    L7Config::new(typed(json!({
        "waypoint": {"shop/wp for shop/wp": {"resource": {"policies": [policy("shop/gate", "DENY")]}}},
        "waypoint_service": {
            "shop/db.shop.svc.cluster.local for shop/wp":
                {"resource": {"policies": [policy("shop/readers", "ALLOW")], "ports": [port, port]}},
            "shop/cart.shop.svc.cluster.local for shop/wp": {"resource": {"policies": [policy("shop/cart", "ALLOW")]}},
        },
        "gateway_route": {"a for shop/edge": ingress("in", "db"), "b for shop/edge": ingress("other", "cart")},
    })))
}

/// An active edge. An empty waypoint or service is absent.
pub(super) fn edge([source, waypoint, service, destination]: [&str; 4]) -> Edge {
    let named = |name: &str| (!name.is_empty()).then(|| Name::new("shop", name));
    let peer = |name: &str| Peer {
        workload: Name::new("shop", name),
        identity: None,
    };
    Edge {
        path: Path {
            source: peer(source),
            destination: peer(destination),
            service: named(service),
            security: Security::MutualTls,
        },
        waypoint: named(waypoint).map(|workload| Reporter {
            kind: ProxyKind::Waypoint,
            gateway: waypoint.to_owned(),
            workload,
        }),
        kinds: [None; 2],
        stats: open_connections(1),
    }
}

pub(super) fn open_connections(count: u64) -> Stats {
    let mut stats = Stats::default();
    stats.tcp.get_or_insert_default().open = count;
    stats
}
