// SPDX-License-Identifier: Apache-2.0
//! Compiles the descriptors of the xDS resources, with which `output::xds::describe` renders them.

use std::path::PathBuf;

const SCHEMAS: [&str; 9] = [
    "istio/workload.proto",
    "istio/security.proto",
    "mesh/waypoint.proto",
    "mesh/gateway.proto",
    "mesh/inbound_policy.proto",
    "mesh/plugin.proto",
    "mesh/cluster.proto",
    "mesh/connection_logs.proto",
    "mesh/machine.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=../../proto/istio");
    println!("cargo:rerun-if-changed=../../proto/mesh");
    let mut compiler = protox::Compiler::new(["../../proto"])?;
    compiler.include_imports(true).open_files(SCHEMAS)?;
    let (_, directory) = std::env::vars_os()
        .find(|(name, _)| name == "OUT_DIR")
        .ok_or("OUT_DIR is not set")?;
    let path = PathBuf::from(directory).join("descriptors.bin");
    Ok(std::fs::write(path, compiler.encode_file_descriptor_set())?)
}
