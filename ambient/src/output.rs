// SPDX-License-Identifier: Apache-2.0
//! What every command produces: text in the requested format, and an exit status.
//!
//! Names, paths and headers come from traffic and from objects that others write. All output therefore goes through
//! [`print`] and [`note`], which escape what a terminal would act on.

use std::fmt::{Display, Write as _};
use std::io::{self, Write as _};
use std::process::ExitCode;

use clap::ValueEnum;
use serde_json::Value;

use crate::client::admin::Error;

pub(crate) type CommandResult = Result<(String, ExitCode), Error>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    Table,
    Json,
    Yaml,
}

impl Output {
    /// YAML if that is the format, and else JSON.
    pub(crate) fn data(self, value: &Value) -> String {
        match self {
            Self::Yaml => serde_saphyr::to_string(value)
                .expect("broken invariant: all JSON can be written as YAML"),
            Self::Table | Self::Json => format!("{value:#}\n"),
        }
    }

    /// One of many values: a YAML document, or a line of JSON.
    pub(crate) fn stream_item(self, value: &Value) -> String {
        match self {
            Self::Yaml => format!("---\n{}", self.data(value)),
            Self::Table | Self::Json => format!("{value}\n"),
        }
    }
}

/// The formats of a command that also has a wide table.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    Table,
    Wide,
    Json,
    Yaml,
}

impl Format {
    pub(crate) fn output(self) -> Output {
        match self {
            Self::Table | Self::Wide => Output::Table,
            Self::Json => Output::Json,
            Self::Yaml => Output::Yaml,
        }
    }
}

/// Prints the errors and returns the exit status.
pub(crate) fn report_errors(errors: &[Error]) -> ExitCode {
    errors
        .iter()
        .fold(ExitCode::SUCCESS, |_, error| report_error(error))
}

/// Replaces control characters, line breaks and bidirectional controls by `\uXXXX`, which is also valid inside a JSON
/// string.
pub(crate) fn escape(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for c in text.chars() {
        let changes_layout = matches!(
            c,
            '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'
        );
        if c.is_control() || changes_layout {
            let _ = write!(escaped, "\\u{:04x}", u32::from(c));
        } else {
            escaped.push(c);
        }
    }
    escaped
}

fn escape_lines(text: &str) -> String {
    let lines: Vec<String> = text.split('\n').map(escape).collect();
    lines.join("\n")
}

/// Writes text or JSON to stdout. Line feeds are kept, so [`escape`] a value that must stay on its line.
pub(crate) fn print(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(escape_lines(text).as_bytes())?;
    stdout.flush()
}

/// Writes a message to stderr.
pub(crate) fn note(message: impl Display) {
    let message = escape_lines(&message.to_string());
    let _ = writeln!(io::stderr(), "ambient: {message}");
}

/// The exit status after writing to stdout. A closed pipe, as after `| head`, is no error.
pub(crate) fn exit_code(written: io::Result<()>, code: ExitCode) -> ExitCode {
    match written {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => report_error(&Error {
            target: "stdout".to_owned(),
            cause: error.to_string(),
        }),
        _ => code,
    }
}

pub(crate) fn report_error(error: &Error) -> ExitCode {
    note(error);
    ExitCode::from(2)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const HOSTILE: &str = "\u{1b}[2J\r\n\t\0\u{7f}\u{9b}\u{202e}\u{2066}\\\u{85}é";

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            escape(HOSTILE),
            r"\u001b[2J\u000d\u000a\u0009\u0000\u007f\u009b\u202e\u2066\\u0085é"
        );
        assert_eq!(escape_lines("a\r\nb\n"), "a\\u000d\nb\n");
    }

    #[test]
    fn escaped_json_has_the_same_value() {
        let value = json!({HOSTILE: [HOSTILE]});
        let printed = escape_lines(&Output::Json.data(&value));
        let is_plain = |c: char| c.is_ascii_graphic() || " \né".contains(c);
        assert!(printed.chars().all(is_plain), "{printed:?}");
        assert_eq!(serde_json::from_str::<Value>(&printed).unwrap(), value);
    }
}
