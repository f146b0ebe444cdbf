// SPDX-License-Identifier: Apache-2.0
//! `/debug/traffic`: the recent and the open connections of a namespace's pods, to them and out of the cluster.

use admin_api::observed::{PERIOD, Server, ServerKind, Traffic};
use admin_api::ztunnel::ExternalHost;
use mesh::Workload;
use mesh::workload::EgressMode;
use network_policy::Protocol;
use proxy_core::observed::Client;

use crate::pods::Proxies;
use crate::proxy::context::PodContext;
use crate::proxy::egress;
use crate::proxy::resume::ServedPods as _;
use crate::telemetry::external_hosts::Callee;

pub(super) fn observe(proxies: &Proxies, namespace: &str) -> Traffic {
    let hosts = &proxies.shared().recorder.external_hosts;
    let mut traffic = Traffic {
        external_hosts: hosts.list(),
        has_lost_hosts: hosts.has_lost_within(PERIOD),
        ..Traffic::default()
    };
    traffic.external_hosts.retain(|host| {
        host.namespace == namespace
            && host.protocol.is_none()
            && host.idle_seconds <= PERIOD.as_secs()
    });

    for pod in proxies.all() {
        if *pod.info.namespace == *namespace
            && let Ok(workload) = pod.workload()
        {
            traffic.ignores_own_entries |= workload.egress.as_ref().is_some_and(|policy| {
                policy.mesh != EgressMode::Allow
                    && !policy.entry_namespaces.iter().any(|it| it == namespace)
            });
            traffic.servers.push(server(&pod, &workload));
            traffic.external_hosts.extend(open_hosts(&pod, &workload));
        }
    }
    traffic
}

fn server(pod: &PodContext, workload: &Workload) -> Server {
    let (mut connections, lost) = pod.recent_connections();
    connections.extend(pod.connections.distinct_inbound());
    connections.retain(|connection| pod.allows(connection));

    let store = pod.shared.mesh.read();
    let calls = connections.iter().map(|connection| {
        let client = Client {
            identity: connection.identity.as_ref(),
            network: &pod.shared.settings.network,
            ip: connection.source_ip,
        };
        client.call(&store, connection.destination.port())
    });
    let policies = store.policies_for(workload);
    Server {
        kind: ServerKind::Pod,
        name: pod.info.name.to_string(),
        allow_policies: policies.allow_names().map(|it| it.to_string()).collect(),
        has_waypoint: workload.waypoint.is_some(),
        calls: calls.collect(),
        lost: lost.into(),
    }
}

fn open_hosts(pod: &PodContext, workload: &Workload) -> Vec<ExternalHost> {
    let views = pod.connections.distinct_outbound().into_iter();
    let calls = views.filter_map(|view| egress::inspect(pod, workload, &view));
    let hosts = calls.map(|call| ExternalHost {
        connections: 1,
        is_denied: call.denial().is_some(),
        ..Callee::new(workload, &call.destination, Protocol::Tcp).describe()
    });
    hosts.collect()
}
