// SPDX-License-Identifier: Apache-2.0
//! Tests against a real kube-apiserver: watches and xDS pushes, API server outages, invalid objects, leader election,
//! the node agent, Kubernetes' own controllers, the deployment manifests, and the whole lab on an API server.

mod admission;
mod ambient_cli;
mod beside_istiod;
mod bootstrap;
mod certificates;
mod conditions;
mod controllers;
mod crds;
mod deploy;
mod fixture;
mod format_v1;
mod format_v2;
mod format_v3;
mod helm;
mod in_cluster;
mod ingress;
mod install;
mod kind_suite;
mod lab;
mod leader;
mod migration_report;
mod node_agent;
mod objects;
mod outages;
mod plugins;
mod replicas;
mod secrets;
mod watched_secrets;
mod waypoints;
