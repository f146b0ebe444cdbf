// SPDX-License-Identifier: Apache-2.0
//! The Kubernetes kinds.

pub mod ingress;
pub(crate) mod namespace;
pub mod pod;
pub(crate) mod service;
pub(crate) mod slice;
