// SPDX-License-Identifier: Apache-2.0
//! Accepts tunnels for ztunnel's own pod, so that its metrics are read with mutual TLS and under authorization policies.
//!
//! The label `networking.istio.io/tunnel: http` on the pod makes clients send tunnels. Without it, no port is opened.

use std::net::IpAddr;
use std::sync::Arc;

use capture::Netns;
use mesh::Store;
use tracing::warn;

use crate::binding::PodInfo;
use crate::config::NodeConfig;
use crate::mesh_state::MeshState;
use crate::pods::{Pod, Proxies};

/// Starts the listener once the control plane says that the pod terminates HBONE itself.
pub(super) async fn serve(
    node: NodeConfig,
    netns: Netns,
    mesh: Arc<MeshState>,
    proxies: Arc<Proxies>,
) {
    let Some(address) = node.instance_ip.as_ref().and_then(|ip| ip.parse().ok()) else {
        return;
    };
    let mut changes = mesh.authorization_changes();
    let pod = loop {
        if let Some(pod) = find(&mesh.read(), &node, address, &netns) {
            break pod;
        }
        if changes.changed().await.is_err() {
            return;
        }
    };

    if let Err(error) = proxies.start_own(&pod) {
        warn!(%error, pod = %pod.info, "failed to accept tunnels for ztunnel's own pod");
    }
}

fn find(store: &Store, node: &NodeConfig, address: IpAddr, netns: &Netns) -> Option<Pod<Netns>> {
    let workload = store.workload_by_ip(&node.network, address)?;
    let is_own = *workload.name == node.pod_name && *workload.namespace == node.pod_namespace;
    if !is_own || !workload.native_tunnel {
        return None;
    }

    let info = PodInfo {
        name: node.pod_name.as_str().into(),
        namespace: node.pod_namespace.as_str().into(),
        service_account: workload.identity.service_account().into(),
    };
    // Istio's istiod sends no pod UID.
    let uid = workload.pod_uid.as_deref().cloned();
    Some(Pod {
        uid: uid.unwrap_or_else(|| info.to_string().as_str().into()),
        info,
        netns: netns.clone(),
        holds_syns: false,
    })
}
