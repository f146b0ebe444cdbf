// SPDX-License-Identifier: Apache-2.0
//! Applies and derives the Kubernetes kinds, one module per kind.

pub(crate) mod namespace;
mod network_policy;
pub(crate) mod pod;
pub(super) mod service;
