// SPDX-License-Identifier: Apache-2.0
//! `e2e`: starts, inspects and changes the lab. `main` starts no thread or runtime, because some commands enter
//! namespaces, which requires a single-threaded process.

use std::process::ExitCode;

fn main() -> ExitCode {
    e2e::cli::main()
}
