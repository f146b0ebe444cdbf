// SPDX-License-Identifier: Apache-2.0
//! What every command produces: text in the requested format, and an exit status.

use std::process::ExitCode;

use clap::ValueEnum;
use serde_json::Value;

use crate::client::admin::Error;

pub(crate) type CommandResult = Result<(String, ExitCode), Error>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Json,
}

pub(crate) fn pretty_json(value: &Value) -> String {
    format!("{value:#}\n")
}

pub(crate) fn report_error(error: &Error) -> ExitCode {
    eprintln!("ambient: {error}");
    ExitCode::from(2)
}
