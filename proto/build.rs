// SPDX-License-Identifier: Apache-2.0
//! Compiles the schemas with protox, so that building needs no protoc.

/// Every schema, by owner.
const SCHEMAS: [&str; 27] = [
    "istio/workload.proto",
    "istio/security.proto",
    "istio/zds.proto",
    "istio/ca.proto",
    "envoy/discovery.proto",
    "envoy/auth.proto",
    "envoy/ratelimit.proto",
    "mesh/handover.proto",
    "mesh/cluster.proto",
    "mesh/connection_logs.proto",
    "mesh/gateway.proto",
    "mesh/gateway_policy.proto",
    "mesh/inbound_policy.proto",
    "mesh/machine.proto",
    "mesh/network_policy.proto",
    "mesh/plugin.proto",
    "mesh/waypoint.proto",
    "mesh/waypoint_policy.proto",
    "mesh/waypoint_telemetry.proto",
    "opentelemetry/common.proto",
    "opentelemetry/resource.proto",
    "opentelemetry/trace.proto",
    "opentelemetry/logs.proto",
    "opentelemetry/trace_service.proto",
    "opentelemetry/logs_service.proto",
    "spire/workload.proto",
    "spire/delegated_identity.proto",
];

/// Fields generated as `Bytes`, so that they share the receive buffer.
const SHARED_BYTES: [&str; 5] = [
    ".culvert.waypoint.ModuleChunk.data",
    ".istio.workload.Workload.addresses",
    ".istio.workload.NetworkAddress.address",
    ".istio.security.Address.address",
    ".envoy.service.discovery.v3.ResourceBody.value",
];

/// Rarely set fields, boxed to keep their messages small.
const BOXED: [&str; 10] = [
    ".istio.workload.Workload.egress",
    ".istio.workload.Workload.exclusions",
    ".istio.workload.Workload.network_policy",
    ".istio.security.Authorization.network_policy",
    ".istio.workload.Service.cluster_waypoints",
    ".culvert.waypoint.HttpFilter.kind.external_auth",
    ".culvert.waypoint.Service.other_ports",
    ".istio.workload.Workload.linkerd",
    ".culvert.waypoint.Port.traffic_policy",
    ".culvert.waypoint.Destination.traffic_policy",
];

/// Messages that hold secrets. `lib.rs` implements `Debug` for them.
const REDACTED: [&str; 5] = [
    ".culvert.waypoint.CollectorHeader",
    ".Svid",
    ".spire.api.agent.delegatedidentity.v1.SvidWithKey",
    ".culvert.waypoint.RegistryCredentials",
    ".culvert.waypoint.PluginVariable",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for schema in SCHEMAS {
        println!("cargo:rerun-if-changed={schema}");
    }
    println!("cargo:rerun-if-changed=build.rs");
    let descriptors = protox::compile(SCHEMAS, ["."])?;
    // Ordered maps, so that equal messages have equal bytes and content hashes are stable.
    let mut config = tonic_prost_build::configure()
        .btree_map(".")
        .skip_debug(REDACTED);
    for field in SHARED_BYTES {
        config = config.bytes(field);
    }
    for field in BOXED {
        config = config.boxed(field);
    }
    config.compile_fds(descriptors)?;
    Ok(())
}
