// SPDX-License-Identifier: Apache-2.0
//! The hosts outside the cluster that pods call, from all ztunnels.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use admin_api::ztunnel::ExternalHost;

use crate::client::admin::AdminRequest;
use crate::client::concurrently;
use crate::client::proxies::{Proxy, ProxyKind};

/// As long as the counters of an idle edge last.
const MAX_IDLE: Duration = Duration::from_secs(15 * 60);

/// Those that were called lately, summed over the nodes. Istio's ztunnel has none, and the caller's own query reports one
/// that does not respond.
pub(crate) fn list(proxies: &[Arc<Proxy>]) -> Vec<ExternalHost> {
    let ztunnels = proxies.iter().filter(|it| it.kind == ProxyKind::Ztunnel);
    let lists = concurrently(&Vec::from_iter(ztunnels), |ztunnel| {
        let request = AdminRequest::Get("/debug/external");
        ztunnel.admin().json::<Vec<ExternalHost>>(request)
    });

    let mut sums = BTreeMap::<_, ExternalHost>::new();
    let hosts = lists.into_iter().flatten().flatten();
    for host in hosts.filter(|host| host.idle_seconds <= MAX_IDLE.as_secs()) {
        let client = (host.namespace.clone(), host.workload.clone());
        let entry = sums.entry((client, host.host.clone(), host.port));
        let entry = entry.and_modify(|sum| {
            sum.connections += host.connections;
            sum.failed += host.failed;
            sum.denied += host.denied;
            sum.is_denied |= host.is_denied;
            sum.would_deny += host.would_deny;
            sum.idle_seconds = sum.idle_seconds.min(host.idle_seconds);
        });
        entry.or_insert(host);
    }
    sums.into_values().collect()
}
