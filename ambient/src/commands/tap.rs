// SPDX-License-Identifier: Apache-2.0
//! `ambient tap`: prints the live requests and connections of all proxies.

pub(super) mod lines;
pub(super) mod selection;
pub(super) mod session;

use clap::{Args, value_parser};
use serde_json::json;

use self::lines::Detail;
use self::selection::{Selection, StreamOptions};
use self::session::{Session, Update};
use crate::json::extended;
use crate::output::{CommandResult, Format, exit_code, note, print};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Show request and response headers; the proxies hide credentials
    #[arg(long)]
    headers: bool,
    /// The most events per second from each proxy; the rest are counted
    #[arg(long, default_value_t = 100, value_parser = value_parser!(u64).range(1..))]
    max_rps: u64,
    /// Stop after this many events
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Output format; json has one event per line
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    selection: Selection,
}

pub(crate) fn run(arguments: Arguments) -> CommandResult {
    let options = StreamOptions {
        max_rps: arguments.max_rps,
        with_headers: arguments.headers,
    };
    let mut session = Session::start(arguments.selection, options)?;
    let (mut number, mut written) = (0, Ok(()));
    while written.is_ok() && Some(number) != arguments.limit {
        match session.next() {
            Some(Update::Event { reporter, event }) => {
                number += 1;
                written = print(&match arguments.output {
                    Format::Table => lines::format(&event, number, Detail::Normal),
                    Format::Wide => lines::format(
                        &event,
                        number,
                        Detail::Wide {
                            reporter: &reporter,
                        },
                    ),
                    format => format
                        .output()
                        .stream_item(&extended(event.json, json!({"reporter": reporter}))),
                });
            }
            Some(Update::Note(message)) => note(message),
            Some(Update::Tick) => {}
            None => break,
        }
    }
    let (notes, code) = session.finish();
    notes.iter().for_each(note);
    Ok((String::new(), exit_code(written, code)))
}
