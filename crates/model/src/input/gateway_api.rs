// SPDX-License-Identifier: Apache-2.0
//! The Gateway API kinds.

pub(crate) mod attachment;
pub mod backend_tls;
pub(crate) mod claims;
pub(crate) mod gateway;
pub(crate) mod ingress;
pub(crate) mod listener;
pub mod names;
pub(crate) mod network_gateway;
pub(crate) mod pem_files;
pub mod report;
pub(crate) mod routes;
pub(crate) mod secret;
