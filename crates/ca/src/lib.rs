// SPDX-License-Identifier: Apache-2.0
//! The mesh's certificate authority (CA).
//!
//! | module | content |
//! |---|---|
//! | [`authenticate`] | Authenticates a caller by its service account token, and authorizes the identity that it requests. |
//! | [`signing`] | Validates the CA's certificates and key, creates a self-managed root, and signs CSRs. |
//! | `rotation` | Decides which step of a root rotation is safe, from the certificates that all replicas have issued. |
//! | `source` | Loads the CA's certificates and key from files, Istio's Secrets or Linkerd's issuer. |
//! | [`revocation`] | Keeps the last valid revocation list of the CA's source. |
//! | `reload` | Keeps the active CA while its source changes. |

pub mod authenticate;
#[cfg(test)]
mod format_v1;
#[cfg(test)]
mod format_v2;
mod reload;
pub mod revocation;
mod rotation;
mod shared_secret;
pub mod signing;
mod source;

pub use reload::{CaChanges, ReloadableCa};
pub use rotation::ReplicaRecord;
pub use shared_secret::SharedSecret;
pub use source::{CaSource, LinkerdObjects, SecretPoller};
