// SPDX-License-Identifier: Apache-2.0
//! Reads the remote clusters that Istio's remote Secrets name.
//!
//! ```text
//!  remote Secrets ─► supervisor ─► a reader per cluster: watches ─► model's reducer ─► updates for the index
//! ```
//!
//! - Remote clusters are only read, on a thread of their own, so a slow one delays no local change.
//! - Of an API server's objects, only what the reducer needs is kept.
//! - Only removing a cluster from its Secret removes its endpoints. An outage or an invalid kubeconfig does not.
//!
//! | module | job |
//! |---|---|
//! | `kubeconfig`, `secrets` | which clusters are read, and why a Secret is refused; no I/O |
//! | `access` | the names and rights of the account that other clusters read with |
//! | `supervisor` | starts and stops the readers |
//! | `reader` | one cluster: reconnecting, and rotating credentials |
//! | `session` | one connection: lists, watches and health checks |
//! | `status` | the state of all clusters, for the admin API and metrics |

mod access;
mod kubeconfig;
#[cfg(target_os = "linux")]
mod reader;
mod secrets;
#[cfg(target_os = "linux")]
mod session;
#[cfg(target_os = "linux")]
mod status;
#[cfg(target_os = "linux")]
mod supervisor;

pub use access::{CLUSTER_ANNOTATION, READER_ACCOUNT, SECRET_LABEL, SECRET_PREFIX, reader_rules};
pub use kubeconfig::{Directories, Kubeconfig, KubeconfigError};
#[cfg(target_os = "linux")]
pub use reader::RemoteChange;
pub use secrets::{MAX_CLUSTERS, check_cluster_name};
#[cfg(target_os = "linux")]
pub use status::Clusters;
#[cfg(target_os = "linux")]
pub use supervisor::{RemoteClusters, Settings};
