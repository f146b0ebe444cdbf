// SPDX-License-Identifier: Apache-2.0
//! Terminal output: aligned columns, tables of bounded width, and escaping of control characters.

/// The value of `--output`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum OutputFormat {
    Table,
    Json,
}

/// The maximum width of a [`Table`], in characters.
pub(crate) const MAX_WIDTH: usize = 120;
/// Printed before each cell.
const GAP: &str = "  ";
/// Printed before each line of a row's notes.
const NOTE_INDENT: &str = "      ";

/// Escapes control characters, and the invisible ones that reorder text.
pub(crate) fn printable(text: &str) -> String {
    let mut safe = String::with_capacity(text.len());
    for character in text.chars() {
        let reorders = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        match character.is_control() || reorders {
            true => safe.extend(character.escape_default()),
            false => safe.push(character),
        }
    }
    safe
}

/// Formats rows as aligned columns, without a width limit.
pub(crate) fn columns(rows: &[Vec<String>]) -> String {
    let widths = widths(rows.iter());
    rows.iter().map(|row| line(row, &widths)).collect()
}

/// A table with a title and column headers. Cells that do not fit continue on the next line.
#[derive(Debug)]
pub struct Table {
    title: &'static str,
    /// Cells and notes; the header row comes first.
    rows: Vec<(Vec<String>, Vec<String>)>,
}

impl Table {
    pub fn new(title: &'static str, headers: &[&str]) -> Self {
        let mut table = Self {
            title,
            rows: Vec::new(),
        };
        table.row(headers, []);
        table
    }

    /// Adds a row, with notes to be printed below it.
    pub fn row(&mut self, cells: &[&str], notes: impl IntoIterator<Item = String>) {
        let cells = cells.iter().map(|cell| printable(cell)).collect();
        self.rows.push((cells, notes.into_iter().collect()));
    }

    /// Empty if there are no rows.
    pub fn render(&self) -> String {
        if self.rows.len() == 1 {
            return String::new();
        }
        let mut widths = widths(self.rows.iter().map(|(cells, _)| cells));
        let available = MAX_WIDTH - GAP.len() * widths.len();
        let excess = widths.iter().sum::<usize>().saturating_sub(available);
        for _ in 0..excess {
            // Narrow the last column first: it holds prose, which wraps better than names.
            let column = match widths.last() {
                Some(last) if *last > MAX_WIDTH / 5 => widths.last_mut(),
                _ => widths.iter_mut().max(),
            };
            if let Some(width) = column {
                *width -= 1;
            }
        }
        let mut text = format!("{}\n", self.title);
        for (cells, notes) in &self.rows {
            let wrapped: Vec<_> = cells
                .iter()
                .zip(&widths)
                .map(|(cell, width)| wrap(cell, *width))
                .collect();
            for at in 0..wrapped.iter().map(Vec::len).max().unwrap_or(0) {
                let parts: Vec<_> = wrapped
                    .iter()
                    .map(|lines| lines.get(at).cloned().unwrap_or_default())
                    .collect();
                text += &line(&parts, &widths);
            }
            text.extend(notes.iter().map(|note| paragraph(NOTE_INDENT, note)));
        }
        text + "\n"
    }
}

/// Wraps text to [`MAX_WIDTH`]. Lines after the first are indented further.
pub(crate) fn paragraph(indent: &str, text: &str) -> String {
    let lines = wrap(&printable(text), MAX_WIDTH - indent.len() - GAP.len());
    format!("{indent}{}\n", lines.join(&format!("\n{indent}{GAP}")))
}

fn widths<'r>(rows: impl Iterator<Item = &'r Vec<String>>) -> Vec<usize> {
    let mut widths = Vec::new();
    for row in rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = cell.chars().count().max(*width);
        }
    }
    widths
}

fn line(cells: &[String], widths: &[usize]) -> String {
    let cells = cells
        .iter()
        .zip(widths)
        .map(|(cell, width)| format!("{cell:<width$}"));
    format!("{GAP}{}\n", cells.collect::<Vec<_>>().join(GAP).trim_end())
}

/// Wraps after a space or comma if possible, otherwise within a word.
fn wrap(mut text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    while let Some((limit, _)) = text.char_indices().nth(width.max(1)) {
        let end = text[..limit].rfind([' ', ',']).map_or(limit, |at| at + 1);
        lines.push(text[..end].trim_end().to_owned());
        text = text[end..].trim_start();
    }
    lines.push(text.to_owned());
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_table_fits_and_loses_no_text() {
        let mut table = Table::new("T", &["A", "B", "C"]);
        table.row(&["short", "b", "c"], []);
        table.row(
            &[&"é".repeat(253), "b", &"xx ".repeat(90)],
            ["z".repeat(300)],
        );
        let text = table.render();
        assert!(
            text.lines().all(|line| line.chars().count() <= MAX_WIDTH),
            "{text}"
        );
        let counts = ['é', 'x', 'z'].map(|letter| text.matches(letter).count());
        assert_eq!(counts, [253, 180, 300]);
    }

    #[test]
    fn control_characters_are_escaped() {
        let mut table = Table::new("T", &["A", "B"]);
        table.row(&["\x1b[2J", "a\nb"], ["\r\u{202e}".to_owned()]);
        assert_eq!(
            table.render(),
            "T\n  A          B\n  \\u{1b}[2J  a\\nb\n      \\r\\u{202e}\n\n"
        );
    }
}
