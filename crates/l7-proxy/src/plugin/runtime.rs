// SPDX-License-Identifier: Apache-2.0
//! Runs plugins on requests and connections, with Envoy's behaviour.
//!
//! ```text
//! RunningPlugin ─ per worker ─► Instance (one VM) ◄─ Context ◄─ Chain ─► Exchange
//! ```
//!
//! A [`Chain`] has one context for each plugin of a request or connection. Their common state is the `Exchange`, which
//! the guest reaches through `host`, and which outlives a VM that traps. A VM is locked before an exchange, never after.
//!
//! | module | job |
//! |---|---|
//! | `running` | a plugin's VMs: start, restart with backoff, ticks, shutdown |
//! | `instance` | one VM and its stream contexts |
//! | `host` | the host functions that concern the proxy |
//! | `chain`, `body` | pass headers and data through the plugins, and wait while one pauses |
//! | `exchange`, `head` | the state of a stream, and its header maps |
//! | `callout` | HTTP and gRPC calls of a guest |
//! | `properties`, `foreign` | Envoy's attributes and foreign functions |
//! | `status` | what is reported about a running plugin |

mod body;
mod callout;
mod chain;
mod cpu_share;
mod exchange;
mod foreign;
mod head;
mod host;
mod instance;
mod properties;
mod running;
mod status;
mod stored;

use std::sync::Arc;

use hbone::BoxFuture;
use http::{Request, Response};
use l7_rules::route::Protocol;
use ops::workers::{WorkerId, Workers};

pub(crate) use self::chain::Chain;
pub use self::cpu_share::CpuShare;
pub(crate) use self::exchange::{Direction, Interrupt, PluginReply};
pub(crate) use self::head::{Head, Pseudo};
pub(crate) use self::properties::{Connection, ConnectionFacts, RequestFacts};
pub use self::running::RunningPlugin;
pub use self::status::PluginStatus;
use crate::body::AnyBody;
use crate::failure::Failure;
use crate::telemetry::Recorder;

/// The proxy, as far as a plugin's VMs use it.
pub trait Environment: Send + Sync + 'static {
    /// The attribute `xds.node`.
    fn node(&self) -> &serde_json::Value;

    fn workers(&self) -> &Workers;

    fn recorder(&self) -> &Arc<Recorder>;

    /// Resolves the cluster of a callout. `protocol` overrides the one that the service's port declares.
    ///
    /// # Errors
    /// The cluster is unknown, or the plugin may not call it.
    fn cluster(
        self: Arc<Self>,
        plugin: &str,
        worker: WorkerId,
        name: &str,
        protocol: Option<Protocol>,
    ) -> Result<Cluster, String>;
}

/// Sends one request, which has a `Host` header, to a cluster.
pub type Cluster = Box<
    dyn FnOnce(Request<AnyBody>) -> BoxFuture<'static, Result<Response<AnyBody>, Failure>> + Send,
>;
