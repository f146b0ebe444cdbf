// SPDX-License-Identifier: Apache-2.0
//! ADD as the IPAM plugin of `ptp`, `bridge` and the like: one request to the agent, and no change in the kernel.

use cni_plugin::CniError;
use ipnet::IpNet;
use serde_json::{Value, json};

use super::config::Call;
use crate::datapath::netlink::default_route;
use crate::rest::AttachmentKey;

/// Each address has the prefix of its block, and the node's router as its gateway.
pub(super) fn add(call: &Call<'_>, key: AttachmentKey) -> Result<Value, CniError> {
    let attachment = call.agent().allocate(&call.add_request(key)?)?;
    let (mut ips, mut default_routes) = (Vec::new(), Vec::new());
    for address in &attachment.addresses {
        let ip = address.details.ip;
        let prefix = IpNet::new(ip, address.block.prefix_len()).unwrap_or_else(|_| ip.into());
        ips.push(json!({"address": prefix, "gateway": address.router}));
        // With a gateway, `bridge` recognizes it as the default route and adds no second one.
        default_routes.push(json!({"dst": default_route(ip), "gw": address.router}));
    }
    Ok(json!({
        "ips": ips,
        "routes": call.settings.routes.as_ref().map_or_else(|| json!(default_routes), |routes| json!(routes)),
        "dns": call.settings.dns.clone().unwrap_or_default(),
    }))
}
