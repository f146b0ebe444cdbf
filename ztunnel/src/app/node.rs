// SPDX-License-Identifier: Apache-2.0
//! The xDS `Node` that identifies this ztunnel to the control plane.

use proto::ads;

use crate::config::NodeConfig;

/// Builds the node. Configured metadata overrides the fixed keys.
pub(crate) fn node(config: &NodeConfig) -> ads::Node {
    let name = config.name.as_deref().unwrap_or_default();
    let address = config.instance_ip.as_deref().unwrap_or("1.1.1.1");
    let (pod, namespace) = (&*config.pod_name, &*config.pod_namespace);
    let fixed = [
        ("NAME", pod.into()),
        ("NAMESPACE", namespace.into()),
        ("INSTANCE_IPS", address.into()),
        ("NODE_NAME", name.into()),
        ("CULVERT_VERSION", env!("CARGO_PKG_VERSION").into()),
    ];
    let id_parts = (address, pod, namespace);
    xds::node("ztunnel", id_parts, fixed, &config.metadata)
}
