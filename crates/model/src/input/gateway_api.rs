// SPDX-License-Identifier: Apache-2.0
//! The Gateway API kinds.

pub mod backend_tls;
pub(crate) mod gateway;
pub(crate) mod network_gateway;
pub(crate) mod routes;
