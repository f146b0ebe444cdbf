// SPDX-License-Identifier: Apache-2.0
//! The Gateway API's kinds.
//!
//! The `gateway-api` crate is not used: its closed enums reject a route with an unknown filter, and such a route must
//! get a status instead.

mod backend_tls;
mod gateway;
mod route;

pub use backend_tls::*;
pub use gateway::*;
pub use route::*;
