// SPDX-License-Identifier: Apache-2.0
//! The JSON of the admin APIs, as serde types. The daemons serialize them, and `ambient` deserializes them.
//!
//! | module | content |
//! |---|---|
//! | [`mesh`] | the workloads, services and policies in both proxies' `/config_dump` |
//! | [`ztunnel`], [`waypoint`] | the rest of each proxy's `/config_dump`, and ztunnel's `GET /debug/explain` |
//! | [`cause`] | why a call is allowed, refused or fails |
//! | [`explain`] | what one proxy would do with a call |
//! | [`dry_run`], [`tap`] | policy dry runs and live events of both proxies |
//! | [`observed`] | the recent calls of a namespace, from both proxies |
//! | [`test_app`] | the pods of the connectivity test |
//! | [`istiod`] | the control plane's debug pages |
//! | [`preflight`], [`ipam`] | the node agent's preflight report, and the IPAM agent's `/healthz` |
//!
//! Of a config dump, only the keys that `ambient` reads are here. The daemon flattens them into a struct with its other keys.
//!
//! The manual refers to these keys and values, so they must not change. `ambient` also reads Istio's ztunnel, and during an
//! upgrade the programs of another release, so:
//!
//! - an unknown key is ignored, and a key that some program lacks has a default;
//! - an enum has a variant for unknown values.

pub mod cause;
pub mod dry_run;
pub mod explain;
mod hop;
pub mod ipam;
pub mod istiod;
pub mod mesh;
pub mod observed;
mod open;
pub mod preflight;
pub mod tap;
pub mod test_app;
pub mod waypoint;
pub mod ztunnel;

pub use self::open::UnknownFields;
