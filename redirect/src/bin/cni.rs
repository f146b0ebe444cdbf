// SPDX-License-Identifier: Apache-2.0
//! The CNI plugin binary. Reads one command from the environment and stdin, and writes the result to stdout.

use std::io::{Read, Write};
use std::process::ExitCode;

/// Larger than any network configuration.
const MAX_STDIN: u64 = 4 * 1024 * 1024;

fn main() -> ExitCode {
    // A container runtime passes no arguments.
    let argument = std::env::args_os().nth(1);
    if argument.is_some_and(|argument| argument == "--version" || argument == "-V") {
        println!("redirect-cni {}", build_info::version!());
        return ExitCode::SUCCESS;
    }
    let environment = std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let mut stdin = Vec::new();
    // A read error surfaces as a decoding error.
    _ = std::io::stdin().take(MAX_STDIN).read_to_end(&mut stdin);
    let outcome = redirect::cni::run(&environment, &stdin);
    let written = std::io::stdout().write_all(outcome.stdout.as_bytes());
    if outcome.success && written.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}
