// SPDX-License-Identifier: Apache-2.0
//! Builds and runs the binaries under test.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use e2e::host::binaries::{BINARIES, IPAM_BINARIES, build_only};
use e2e::host::environment::Environment;

static DIRECTORY: LazyLock<PathBuf> = LazyLock::new(|| {
    let programs = [&BINARIES[..], &IPAM_BINARIES, &["ambient"]].concat();
    let executable = Path::new(env!("CARGO_BIN_EXE_e2e"));
    build_only(&programs, &Environment::from_process(), executable).unwrap()
});

pub(crate) fn path(program: &str) -> PathBuf {
    DIRECTORY.join(program)
}

/// A command from a line such as `NAME=value program argument`, with no other variables.
pub(crate) fn command(line: &str) -> Command {
    let tokens: Vec<&str> = line.split(' ').collect();
    let variables = tokens.iter().map_while(|token| token.split_once('='));
    let program = variables.clone().count();
    let mut command = Command::new(path(tokens[program]));
    command.env_clear().envs(variables);
    command.args(&tokens[program + 1..]);
    command
}

/// The standard output of a command that must succeed.
pub(crate) fn stdout(line: &str) -> String {
    let output = command(line).output().unwrap();
    assert!(output.status.success(), "{line}: {output:?}");
    String::from_utf8(output.stdout).unwrap()
}
