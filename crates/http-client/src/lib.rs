// SPDX-License-Identifier: Apache-2.0
//! The outbound HTTP/1 client, for Wasm modules, JWKS, cloud APIs and admin ports.
//!
//! - Each request has its own connection, which closes when the request or its response is dropped.
//! - Every address passes the guard after name resolution, also after a redirect.
//! - Every step has a timeout, and every body that is collected has a size limit.
//! - No error contains a credential, a path, a query or a part of a body.
//!
//! | module | job |
//! |---|---|
//! | `client` | requests and redirects |
//! | `connect` | name resolution, the guard, and the connection to a server or through a proxy |
//! | `exchange` | one request on one connection |
//! | [`proxy`] | `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY` |
//! | `tls` | trusted roots and TLS settings |
//! | [`url`] | URLs and their credentials |
//! | `error` | why a request failed |

mod client;
mod connect;
mod error;
mod exchange;
pub mod proxy;
#[cfg(test)]
mod tests;
mod tls;
pub mod url;

pub use self::client::{Client, Get, Response};
pub use self::connect::{Connector, Guard};
pub use self::error::Error;
pub use self::exchange::Body;
pub use self::proxy::Proxies;
pub use self::tls::{RootsError, system_roots, system_roots_with};
