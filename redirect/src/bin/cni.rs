// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin binary.

fn main() -> std::process::ExitCode {
    let banner = format!("redirect-cni {}", build_info::version!());
    cni_plugin::main(&banner, redirect::cni::run)
}
