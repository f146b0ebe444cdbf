// SPDX-License-Identifier: Apache-2.0
//! Linkerd's control plane APIs, so that an unmodified linkerd2-proxy runs under istiod-lite.
//!
//! ```text
//!  applied events ─► discovery ─► topics: each distinct query is answered once ─► streams ─► sidecars
//! ```
//!
//! | module | content |
//! |---|---|
//! | `identity`, `tls`, `client` | `Certify`, the listeners' TLS, and what a client may read. |
//! | `discovery`, `topics`, `streams` | Refreshes answers after a change, shares them among streams, and limits the streams. |
//! | `destination`, `endpoint`, `profile` | The Destination API. |
//! | `inbound`, `outbound`, `rules` | The Policy APIs, and the matches and filters of both. |
//! | `convert` | Small messages and text forms. |

mod client;
mod convert;
mod destination;
mod discovery;
mod endpoint;
mod identity;
mod inbound;
mod outbound;
mod profile;
mod rules;
mod streams;
mod tls;
mod topics;

pub use self::client::Client;
pub use self::discovery::Discovery;
pub use self::identity::{Authorize, IdentityService, TOKEN_AUDIENCE};
pub use self::tls::ServerTls;
pub use self::topics::Changed;
