// SPDX-License-Identifier: Apache-2.0
//! The programs that run in the lab's pods. Each is a subcommand of `e2e`.
//!
//! - [`traffic`]: test servers and clients
//! - [`dns`]: the cluster's DNS server, and a client
//! - [`cert_probe`]: requests a certificate, or inspects the one that a pod presents
//! - `native`: a pod that terminates HBONE itself
//! - [`hostile`]: misbehaving peers
//! - [`linkerd`]: the init container and the entry point of a Linkerd sidecar
//! - `member`: the certificate and HBONE endpoint of a workload without a ztunnel

pub mod cert_probe;
pub mod dns;
pub mod hostile;
pub mod linkerd;
pub(crate) mod member;
pub(crate) mod native;
pub mod traffic;
