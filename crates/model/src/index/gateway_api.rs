// SPDX-License-Identifier: Apache-2.0
//! Applies and derives the Gateway API kinds, one module per kind.

mod backend_tls;
mod findings;
mod gateway;
mod ingress;
mod listeners;
mod references;
mod reports;
pub(super) mod routes;

pub(super) use self::ingress::IngressStore;
