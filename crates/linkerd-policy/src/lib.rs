// SPDX-License-Identifier: Apache-2.0
//! Linkerd's inbound policy: from its resources to the effective policy of one port of a workload. Pure.
//!
//! | module | job |
//! |---|---|
//! | `settings`, `release` | the settings and the release of the Linkerd installation, and the default inbound policies |
//! | `resource`, `route`, `clients`, `selector`, `problem` | validation of one resource |
//! | `workload` | the ports, probes and annotations of a workload |
//! | `policies`, `store`, `ports` | all resources, and their resolution for a workload |
//! | `inbound` | the result: the effective policy of a port |
//! | `size` | what that result expands to |

mod clients;
mod inbound;
mod policies;
mod ports;
mod problem;
mod release;
mod resource;
mod route;
mod selector;
mod settings;
mod size;
mod store;
mod workload;

pub use inbound::{
    Authentication, Authorization, IdentityMatch, Inbound, Network, Protocol, RateLimit,
    RateLimitOverride, Reference, Route, Rules,
};
pub use policies::{MAX_SERVERS, NamespacePolicies, Policies, Source};
pub use ports::{complement, difference};
pub use release::Release;
pub use resource::Resource;
pub use route::ServerRoute;
pub use settings::{DefaultPolicy, Settings, parse_ports};
pub use size::PolicySize;
pub use workload::{Defaults, Workload, WorkloadKind};
