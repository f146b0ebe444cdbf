// SPDX-License-Identifier: Apache-2.0
//! Certificate validation. webpki builds and verifies every path, in `path`.
//!
//! | peer | entry | legacy forms |
//! |---|---|---|
//! | a workload, a machine, a sidecar, the control plane | `path`, through the verifiers of [`crate::tls`] | refused |
//! | a CA's own sample certificates | [`verify_chain`] | refused |
//! | a gateway's client, a TLS backend | [`ExternalTrust`] | accepted |

mod external;
mod legacy;
mod names;
pub(crate) mod path;
mod rejection;
mod revoked;

pub use self::external::{ExternalTrust, InvalidTrust, readable_leaf};
pub use self::names::{dns_name_covers, has_dns_san, has_san, has_uri_san};
pub(crate) use self::names::{dns_sans, uri_sans};
pub use self::rejection::{ChainRejection, is_issued_by, verify_chain};
