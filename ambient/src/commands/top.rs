// SPDX-License-Identifier: Apache-2.0
//! `ambient top`: the events of `ambient tap` as a sorted table. A terminal shows it live; other outputs get a snapshot
//! each second, and a final one.

mod rows;
mod screen;

use std::io::{self, IsTerminal as _};

use admin_api::tap::Status;
use clap::{Args, value_parser};
use serde_json::{Value, json};

pub(crate) use self::rows::is_counted;
use self::rows::{HEADINGS, Row, Rows, Sort};
use self::screen::{Screen, Size};
use super::tap::selection::{Selection, StreamOptions};
use super::tap::session::{Session, Update};
use crate::output::{CommandResult, Output, exit_code, note, print};
use crate::table;

/// The latest notes are shown below a live table, and printed when it ends.
const MAX_NOTES: usize = 100;
const MAX_FOOTER_NOTES: usize = 3;

/// A narrower terminal shows one of the three time columns.
const MIN_FULL_WIDTH: usize = 100;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The column to sort by
    #[arg(long, value_enum, default_value_t = Sort::Count)]
    sort: Sort,
    /// The most events per second from each proxy; the rest are missing from the counts
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u64).range(1..))]
    max_rps: u64,
    /// Stop after this many requests and connections have ended
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Output format; json has one snapshot per line
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(flatten)]
    selection: Selection,
}

struct Top {
    rows: Rows,
    sort: Sort,
    output: Output,
    /// The notes that the live table has kept from stderr.
    notes: Vec<String>,
}

pub(crate) fn run(arguments: Arguments) -> CommandResult {
    let options = StreamOptions {
        max_rps: arguments.max_rps,
        with_headers: false,
    };
    let mut session = Session::start(arguments.selection, options)?;
    let mut top = Top {
        rows: Rows::default(),
        sort: arguments.sort,
        output: arguments.output,
        notes: Vec::new(),
    };
    let written = top.follow(&mut session, arguments.limit);
    let written = written.and_then(|()| print(&top.snapshot(session.lost())));
    let (notes, code) = session.finish();
    top.notes.iter().chain(&notes).for_each(note);
    Ok((String::new(), exit_code(written, code)))
}

impl Top {
    fn is_live(&self) -> bool {
        self.output == Output::Table && io::stdout().is_terminal()
    }

    fn follow(&mut self, session: &mut Session, limit: Option<u64>) -> io::Result<()> {
        let screen = self.is_live().then(Screen::enter).transpose()?;
        while Some(self.rows.ended()) != limit {
            match (session.next(), &screen) {
                (None, _) => break,
                (Some(Update::Event { event, .. }), _) => self.rows.add(&event),
                (Some(Update::Note(message)), None) => note(message),
                (Some(Update::Note(message)), Some(_)) => {
                    self.notes.push(message);
                    self.notes
                        .drain(..self.notes.len().saturating_sub(MAX_NOTES));
                }
                (Some(Update::Tick), None) => print(&self.snapshot(session.lost()))?,
                (Some(Update::Tick), Some(screen)) => {
                    let latest = self.notes.len().saturating_sub(MAX_FOOTER_NOTES);
                    let mut footer = self.notes[latest..].to_vec();
                    footer.push(self.summary(session.lost()) + "; Ctrl-C ends");
                    screen.draw(&self.fitted(&footer))?;
                }
            }
        }
        Ok(())
    }

    fn snapshot(&self, lost: Status) -> String {
        match self.output {
            Output::Json | Output::Yaml => {
                let rows: Vec<Value> = self.rows.sorted(self.sort).iter().map(Row::json).collect();
                let snapshot =
                    json!({"rows": rows, "missed": lost.missed, "skipped": lost.skipped});
                self.output.stream_item(&snapshot)
            }
            Output::Table if self.is_live() => self.fitted(&[self.summary(lost)]).join("\n") + "\n",
            Output::Table => table::render(&HEADINGS, &self.cells()) + "\n",
        }
    }

    fn summary(&self, lost: Status) -> String {
        let rows = format!("rows: {}", self.rows.len());
        match lost.missed.saturating_add(lost.skipped) {
            0 => rows,
            lost => format!("{rows}; events not counted: {lost}"),
        }
    }

    fn fitted(&self, footer: &[String]) -> Vec<String> {
        let (mut headings, mut cells, size) = (HEADINGS.to_vec(), self.cells(), Size::current());
        let omitted: &[&str] = match self.sort {
            _ if size.columns >= MIN_FULL_WIDTH => &[],
            Sort::Best => &["WORST", "LAST"],
            Sort::Last => &["BEST", "WORST"],
            _ => &["BEST", "LAST"],
        };
        while let Some(column) = headings.iter().position(|name| omitted.contains(name)) {
            headings.remove(column);
            cells.iter_mut().for_each(|row| drop(row.remove(column)));
        }
        screen::fit(&headings, &cells, footer, size)
    }

    fn cells(&self) -> Vec<Vec<String>> {
        self.rows.sorted(self.sort).iter().map(Row::cells).collect()
    }
}
