// SPDX-License-Identifier: Apache-2.0
//! The API between the CNI plugin and the agent: JSON over HTTP on the agent's Unix socket.
//!
//! The keys of [`AddRequest`] are Istio's. Those with a default are our extensions and may be absent.

use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The agent's socket inside its run directory.
pub const SOCKET: &str = "pluginevent.sock";

pub const ADD: &str = "/cmdadd";
pub(crate) const DEL: &str = "/cmddel";
pub(crate) const CHECK: &str = "/cmdcheck";
pub(crate) const GC: &str = "/cmdgc";
pub(crate) const STATUS: &str = "/status";

/// The body of ADD and CHECK: describes a pod's sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct AddRequest {
    pub netns: String,
    pub pod_name: String,
    pub pod_namespace: String,
    #[serde(rename = "IPs", default)]
    pub ips: Option<Vec<PodIp>>,
    #[serde(
        rename = "ContainerID",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub container_id: Option<String>,
    #[serde(rename = "PodUID", default, skip_serializing_if = "Option::is_none")]
    pub pod_uid: Option<String>,
    /// The plugin's timeout for this call, if configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct PodIp {
    #[serde(default)]
    pub interface: Option<i64>,
    pub address: PodAddress,
    #[serde(default)]
    pub gateway: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PodAddress {
    #[serde(rename = "IP")]
    pub ip: IpAddr,
    /// The bytes of the mask in base64.
    #[serde(rename = "Mask", default)]
    pub mask: String,
}

impl AddRequest {
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        self.ips
            .iter()
            .flatten()
            .map(|ip| ip.address.ip.to_canonical())
            .collect()
    }
}

/// The response to a successful ADD or CHECK.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AddReply {
    pub enrolled: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
}

/// The body of DEL: a sandbox is about to be torn down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct DelRequest {
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    /// Identifies a sandbox whose container ID the agent does not know.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub netns: Option<String>,
    /// The plugin's timeout for this call, if configured.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout_ms: Option<u32>,
}

/// How long the plugin waits for the agent on ADD and CHECK: 5 s by default.
pub(crate) fn add_timeout(configured_ms: Option<u32>) -> Duration {
    Duration::from_millis(configured_ms.unwrap_or(5000).into())
}

/// The status with which the agent answers an ADD that is still in progress. The plugin then repeats the call.
pub(crate) const IN_PROGRESS: u16 = 202;

/// How often the plugin sends one ADD. By default that takes about a minute, and the kubelet waits for longer.
pub(crate) const MAX_ADD_CALLS: usize = 12;

/// How long the plugin waits for the agent on DEL and GC: 500 ms by default, so that pod deletion is never blocked.
pub(crate) fn del_timeout(configured_ms: Option<u32>) -> Duration {
    Duration::from_millis(configured_ms.unwrap_or(500).into())
}

/// The body of GC: every sandbox that the runtime still has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct GcRequest {
    #[serde(rename = "ContainerIDs")]
    pub container_ids: Vec<String>,
}
