// SPDX-License-Identifier: Apache-2.0
//! Draws a table on the terminal's alternate screen.

use std::io::{self, Write as _};
use std::os::fd::AsFd as _;
use std::process::Command;

use crate::output::escape;
use crate::table;

/// No column is shortened below this width.
const MIN_COLUMN_WIDTH: usize = 8;

#[derive(Debug, Clone, Copy)]
pub(super) struct Size {
    rows: usize,
    pub(super) columns: usize,
}

impl Size {
    /// The size of the terminal at stdout, or 80 by 24. `stty` saves an ioctl, which needs `unsafe`.
    pub(super) fn current() -> Self {
        let query = || {
            let terminal = io::stdout().as_fd().try_clone_to_owned().ok()?;
            let output = Command::new("stty").arg("size").stdin(terminal).output();
            let output = String::from_utf8(output.ok()?.stdout).ok()?;
            let (rows, columns) = output.trim().split_once(' ')?;
            Some((rows.parse().ok()?, columns.parse().ok()?))
        };
        let size = query().filter(|(rows, columns)| *rows > 0 && *columns > 0);
        let (rows, columns) = size.unwrap_or((24, 80));
        Self { rows, columns }
    }
}

/// The alternate screen. Dropping it restores the terminal.
pub(super) struct Screen(());

impl Screen {
    pub(super) fn enter() -> io::Result<Self> {
        write("\x1b[?1049h")?;
        Ok(Self(()))
    }

    /// Replaces the content by the lines of [`fit`]. Wrapping is off meanwhile, as some characters take two columns.
    pub(super) fn draw(&self, lines: &[String]) -> io::Result<()> {
        let lines: Vec<String> = lines
            .iter()
            .map(|line| format!("\x1b[2K{}", escape(line)))
            .collect();
        write(&format!("\x1b[?7l\x1b[H{}\x1b[J\x1b[?7h", lines.join("\n")))
    }
}

impl Drop for Screen {
    fn drop(&mut self) {
        let _ = write("\x1b[?1049l");
    }
}

fn write(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

/// As much of a table as fits above the footer. The widest columns are shortened first.
pub(super) fn fit(
    headings: &[&str],
    rows: &[Vec<String>],
    footer: &[String],
    size: Size,
) -> Vec<String> {
    let shown = rows.iter().take(size.rows.saturating_sub(footer.len() + 2));
    let escaped = |row: &Vec<String>| row.iter().map(|cell| escape(cell)).collect();
    let mut rows: Vec<Vec<String>> = shown.map(escaped).collect();
    let width_of = |(column, heading): (usize, &&str)| {
        let cells = rows.iter().map(|row| row[column].chars().count());
        cells.fold(heading.len(), usize::max)
    };
    let widths: Vec<usize> = headings.iter().enumerate().map(width_of).collect();
    let total = |limit: usize| {
        let columns = widths.iter().zip(headings);
        let widths = columns.map(|(width, heading)| limit.min(*width).max(heading.len()) + 2);
        widths.sum::<usize>() - 2
    };
    let limit = (MIN_COLUMN_WIDTH..size.columns).rfind(|limit| total(*limit) < size.columns);
    for cell in rows.iter_mut().flatten() {
        *cell = shorten(cell, limit.unwrap_or(MIN_COLUMN_WIDTH));
    }
    let table = table::render(headings, &rows);
    let lines = table.lines().chain([""]).map(str::to_owned);
    let lines = lines.chain(footer.iter().map(|line| escape(line)));
    let lines = lines.map(|line| shorten(&line, size.columns - 1));
    lines.take(size.rows).collect()
}

fn shorten(text: &str, width: usize) -> String {
    match text.chars().count() > width {
        true => text
            .chars()
            .take(width.saturating_sub(1))
            .chain(['…'])
            .collect(),
        false => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_fits_the_terminal_and_keeps_its_numbers() {
        let rows = vec![vec![format!("/\u{1b}{}", "x".repeat(99)), "12".to_owned()]; 9];
        let fit = |rows_shown, columns| {
            let size = Size {
                rows: rows_shown,
                columns,
            };
            fit(&["PATH", "COUNT"], &rows, &["footer".to_owned()], size)
        };
        let row = r"/\u001bxxxxxxxx…  12";
        assert_eq!(
            fit(5, 24),
            ["PATH              COUNT", row, row, "", "footer"]
        );
        assert_eq!(fit(1, 1), ["…"]);
    }
}
