// SPDX-License-Identifier: Apache-2.0
//! An ingress gateway's decisions: which listener a connection or request belongs to, and which route serves it.
//!
//! ```text
//! port ─ SNI, then Host ─► listener ─ hostname: exact, longer wildcard, none ─► routes ─ path, method, headers ─► rule
//! ```
//!
//! [`Listeners`] and [`Routes`] are updated independently. A route refers to its listeners by name.

mod compiler;
pub mod headers;
mod hostname;
mod listeners;
mod routes;

pub use self::compiler::RouteCompiler;
pub use self::listeners::{Listener, ListenerPort, Listeners};
pub use self::routes::{
    Attachment, Handshake, Route, RouteBudgetError, RouteUpdate, Routes, Routing,
};
pub use crate::route::merged::MatchedRoute;

#[cfg(test)]
mod tests;
