// SPDX-License-Identifier: Apache-2.0
//! The lab: a real two-node mesh on one machine, with nodes and pods as network namespaces.
//!
//! It simulates the rest of a cluster: the container runtime, the primary CNI plugin, the kubelets and the service
//! account token issuer. The mesh binaries are the real ones, and run with the capabilities that a cluster grants them.
//!
//! From the outside in:
//! - [`cli`]: the `e2e` command
//! - [`handle`]: starts and controls a lab; the API for the tour and the tests
//! - [`fault_run`], [`load`]: background traffic during a fault, and its results
//! - [`tour`]: the checks that `e2e up` runs
//! - [`lab`]: the lab process: daemons, kubelets, container runtime
//! - [`link`]: network impairment (delay, loss) between the nodes
//! - [`traffic`], [`dns`]: the test servers and clients that run in pods, and the DNS server
//! - [`gateway`]: an east-west gateway; [`native`]: a pod that terminates HBONE itself; [`member`]: their common code
//! - [`waypoints`]: waypoint manifests
//! - [`hostile`]: malicious peers
//! - [`sniff`], [`wire`]: packet capture and decoding
//! - [`kubernetes`]: a real API server, without nodes
//! - [`control_plane`]: a standalone control plane and its clients
//! - [`conformance`]: the requests that any mesh CA must reject
//! - [`deploy`]: the manifests for a real cluster; [`clients`]: the tools that apply them
//! - [`binaries`], [`tools`]: locate the mesh and Kubernetes binaries
//! - [`bench`]: repeatable benchmarks
//! - [`access_log`], [`telemetry`]: parsers for the proxies' access logs and metrics
//! - [`manifests`], [`topology`], [`state`], [`tokens`], [`network`], [`namespaces`], [`launch`], [`stdin_watch`]:
//!   shared infrastructure

pub mod access_log;
pub mod bench;
pub mod binaries;
pub mod ca;
pub mod cert_probe;
pub mod cli;
pub mod clients;
pub mod conformance;
pub mod container_view;
pub mod control_plane;
pub mod deploy;
pub mod dns;
pub mod environment;
pub mod fault_run;
pub mod gateway;
pub mod handle;
pub mod hostile;
pub mod kubernetes;
pub mod lab;
pub mod launch;
pub mod link;
pub mod load;
pub mod manifests;
pub mod member;
pub mod namespaces;
pub mod native;
pub mod network;
pub mod sniff;
pub mod state;
pub mod status;
pub mod stdin_watch;
pub mod table;
pub mod telemetry;
pub mod tokens;
pub mod tools;
pub mod topology;
pub mod tour;
pub mod traffic;
pub mod waypoints;
pub mod wire;
