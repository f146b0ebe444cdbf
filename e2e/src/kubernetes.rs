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

pub use admin::{Admin, DeleteMode, TokenRequest, path, permissive_crd};
pub use cluster::{AuditedWrite, Cluster};
pub use fault_proxy::FaultProxy;
pub use server::{API_SERVER, ServerOptions};
