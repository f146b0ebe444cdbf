// SPDX-License-Identifier: Apache-2.0
//! Formats a text table, with each column as wide as its widest cell.

use crate::output::escape;

/// Each row must have one cell per heading. Control characters in cells are escaped.
pub(crate) fn render(headings: &[&str], rows: &[Vec<String>]) -> String {
    let escaped = |row: &Vec<String>| row.iter().map(|cell| escape(cell)).collect();
    let rows: Vec<Vec<String>> = rows.iter().map(escaped).collect();
    let width = |column: usize| {
        let cells = rows.iter().filter_map(|row| row.get(column));
        let widest = cells.map(|cell| cell.chars().count()).max();
        widest.unwrap_or_default().max(headings[column].len())
    };
    let widths: Vec<usize> = (0..headings.len()).map(width).collect();
    let line = |cells: Vec<&str>| {
        let padded = cells.iter().zip(&widths);
        let padded: Vec<String> = padded
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        padded.join("  ").trim_end().to_owned() + "\n"
    };
    let mut text = line(headings.to_vec());
    for row in &rows {
        text += &line(row.iter().map(String::as_str).collect());
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let rows = [["shop", "1"], ["a", "22"]].map(|row| row.map(str::to_owned).to_vec());
        assert_eq!(
            render(&["NS", "COUNT"], &rows),
            "NS    COUNT\nshop  1\na     22\n"
        );
        assert_eq!(render(&["NS"], &[]), "NS\n");
    }

    #[test]
    fn a_cell_cannot_add_a_row_or_shift_a_column() {
        let rows = [vec!["a\nb".to_owned(), "1".to_owned()]];
        assert_eq!(render(&["NS", "N"], &rows), "NS        N\na\\u000ab  1\n");
    }
}
