// SPDX-License-Identifier: Apache-2.0
//! Runs the CA: the signing `service`, the `authenticator` of its callers, the `reconciler` that reloads the CA, and
//! the exchange of records between replicas.

pub(crate) mod authenticator;
mod pods;
pub(crate) mod reconciler;
pub(crate) mod replica_sync;
pub(crate) mod service;
