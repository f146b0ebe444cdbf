// SPDX-License-Identifier: Apache-2.0
//! Access to the mesh: [`kubectl`] reaches the cluster, [`ztunnels`] discovers the proxies in it, and [`admin`] queries
//! their admin ports.

pub(crate) mod admin;
pub(crate) mod kubectl;
pub(crate) mod ztunnels;
