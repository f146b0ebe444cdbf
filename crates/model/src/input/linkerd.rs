// SPDX-License-Identifier: Apache-2.0
//! Linkerd's resources and annotations. They are read only if Linkerd support is enabled.

pub(crate) mod address_set;
pub(crate) mod admission;
pub(crate) mod egress;
pub(crate) mod external_workload;
pub(crate) mod profile;
pub(crate) mod rate_limit;
pub(crate) mod route;
pub(crate) mod server_route;
pub(crate) mod traffic;
pub(crate) mod workload;
