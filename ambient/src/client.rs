// SPDX-License-Identifier: Apache-2.0
//! Access to the mesh: [`kubectl`] reaches the cluster, [`ztunnels`] and [`proxies`] discover the proxies in it, and
//! [`admin`] queries their admin ports. A [`port`] stays open for repeated queries, and [`response`] reads the results.
//! [`objects`] lists the objects that configure the mesh.

pub(crate) mod admin;
pub(crate) mod external_hosts;
pub(crate) mod kubectl;
pub(crate) mod objects;
pub(crate) mod port;
pub(crate) mod proxies;
pub(crate) mod response;
pub(crate) mod ztunnels;

pub(crate) use self::ztunnels::concurrently;
