// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin binary.

fn main() -> std::process::ExitCode {
    let banner = format!("ipam-cni {}", build_info::version!());
    cni_plugin::main(&banner, ipam::cni::run)
}
