// SPDX-License-Identifier: Apache-2.0
//! Entry point of the agent and the operator.

fn main() -> std::process::ExitCode {
    ipam::main()
}
