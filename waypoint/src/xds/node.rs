// SPDX-License-Identifier: Apache-2.0
//! The xDS node id and metadata that identify this waypoint to the control plane.

use l7_proxy::local::LocalInfo;
use proto::ads;
use serde_json::json;

use crate::config::Mode;
use crate::plugins::ModuleSource;

/// The label that names a pod's Gateway.
const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";

/// Builds the xDS node. Configured metadata overrides the fixed keys.
pub(crate) fn node(local: &LocalInfo, mode: &Mode, modules: ModuleSource) -> ads::Node {
    let node_type = match mode {
        Mode::Waypoint => "waypoint",
        Mode::Gateway(_) | Mode::EastWest { .. } => "router",
    };
    // Without other listeners, an east-west gateway claims no Gateway, and so gets no routes, keys or plugins.
    let labels = match (mode, local.gateway.as_str()) {
        (Mode::EastWest { passthrough: None }, _) | (_, "") => json!({}),
        (_, name) => json!({ GATEWAY_NAME: name }),
    };
    let module_source = match modules {
        ModuleSource::ControlPlane => proto::SERVED_MODULES.1,
        ModuleSource::Proxy => "proxy",
    };
    let address = local.address.to_string();
    let fixed = [
        ("NAME", json!(local.pod)),
        ("NAMESPACE", json!(local.namespace)),
        ("SERVICE_ACCOUNT", json!(local.service_account)),
        ("INSTANCE_IPS", json!(address)),
        ("NODE_NAME", json!(local.node)),
        ("CLUSTER_ID", json!(local.cluster_id)),
        ("NETWORK", json!(local.network)),
        ("LABELS", labels),
        (proto::SERVED_MODULES.0, json!(module_source)),
    ];
    let id_parts = (&*address, &*local.pod, &*local.namespace);
    xds::node(node_type, id_parts, fixed, &local.metadata)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use prost_types::value::Kind;

    use super::*;

    #[test]
    fn the_gateway_is_named_by_the_pods_label() {
        let local = LocalInfo {
            gateway: "wp".into(),
            pod: "wp-1".into(),
            namespace: "shop".into(),
            service_account: "wp".into(),
            identity: "spiffe://cluster.local/ns/shop/sa/wp".parse().unwrap(),
            address: [10, 0, 0, 7].into(),
            node: "n".into(),
            network: "".into(),
            cluster_id: "c".into(),
            istio_version: "unknown".into(),
            metadata: BTreeMap::from([("X".into(), serde_json::json!([1, null]))]),
        };
        let node = node(&local, &Mode::Waypoint, ModuleSource::Proxy);
        assert_eq!(
            node.id,
            "waypoint~10.0.0.7~wp-1.shop~shop.svc.cluster.local"
        );
        let fields = node.metadata.unwrap().fields;
        let text = |text: &str| Some(Kind::StringValue(text.into()));
        let Some(Kind::StructValue(labels)) = &fields["LABELS"].kind else {
            panic!("labels are an object");
        };
        assert_eq!(labels.fields[GATEWAY_NAME].kind, text("wp"));
        assert_eq!(fields["NAMESPACE"].kind, text("shop"));
    }
}
