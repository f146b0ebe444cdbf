// SPDX-License-Identifier: Apache-2.0
//! Gateway mode over real sockets. The tests configure it through its xDS handlers.

mod fixture;
mod manifests;
pub(crate) mod pki;

mod backends;
mod envoy;
mod external_auth;
mod grpc_web;
mod limits;
mod listeners;
mod load_balancers;
mod policies;
mod requests;
mod small_frames;
mod tls;
mod variables;
