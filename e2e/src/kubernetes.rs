// SPDX-License-Identifier: Apache-2.0
//! A real kube-apiserver and etcd as local processes, without nodes or containers. Controllers run only if a test
//! starts them, so the cluster has only the objects that the test creates.
//!
//! ```text
//!  e2e/kubernetes/build ─► target/kubernetes/{etcd,kube-apiserver,…}
//!  test ── Cluster::start ─► etcd ◄── kube-apiserver ◄══ FaultProxy ══ kubeconfig ◄── istiod-lite
//!    └──── Cluster::put, merge, delete ────┘
//! ```

mod admin;
mod certificates;
mod cluster;
mod fault_proxy;
mod pool;
mod server;
pub mod tokens;

pub use admin::{Admin, DeleteMode, TokenRequest, path, permissive_crd};
pub use cluster::{AuditedWrite, Cluster};
pub use fault_proxy::FaultProxy;
pub use server::{API_SERVER, PodAccess, ServerOptions};

/// A random version 4 UUID.
pub(crate) fn random_uid() -> String {
    let mut bytes: [u8; 16] = rand::random();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!(
        "{}-{}-{}-{}-{}",
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..]
    )
}
