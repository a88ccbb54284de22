//! Formats text tables as Consul prints them.

use crate::terminal;

/// Pads each column to its widest cell, with 2 spaces between columns. The last column is not padded.
pub fn format_columns(rows: &[Vec<String>]) -> String {
    let rows: Vec<Vec<String>> =
        rows.iter().map(|row| row.iter().map(|cell| terminal::escape_list_item(cell)).collect()).collect();
    let widths = column_widths(&rows);
    let lines = rows.iter().map(|row| {
        let last = row.len().saturating_sub(1);
        let cells =
            row.iter().enumerate().map(|(at, cell)| if at == last { cell.clone() } else { pad(cell, widths[at]) });
        cells.collect::<Vec<_>>().join("  ")
    });
    lines.collect::<Vec<_>>().join("\n")
}

/// Formats key-value pairs as two columns, 6 spaces apart. Trims whitespace at the end of the output.
pub fn format_pairs(rows: &[(String, String)]) -> String {
    let width = rows.iter().map(|(key, _)| key.chars().count()).max().unwrap_or(0) + 6;
    let lines: Vec<String> = rows.iter().map(|(key, value)| format!("{}{value}", pad(key, width))).collect();
    lines.join("\n").trim_end().to_owned()
}

fn column_widths(rows: &[Vec<String>]) -> Vec<usize> {
    let mut widths = Vec::new();
    for row in rows {
        widths.resize(widths.len().max(row.len()), 0);
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    widths
}

fn pad(cell: &str, width: usize) -> String {
    format!("{cell:width$}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_and_the_last_column_is_not_padded() {
        let rows = [vec!["Node".into(), "ID".into(), "DC".into()], vec!["alpha".into(), "4".into(), "dc1".into()]];
        assert_eq!(format_columns(&rows), "Node   ID  DC\nalpha  4   dc1");
    }

    #[test]
    fn key_value_rows_are_aligned_and_have_no_trailing_whitespace() {
        let rows = [("CreateIndex".into(), "50".into()), ("Value".into(), String::new())];
        assert_eq!(format_pairs(&rows), "CreateIndex      50\nValue");
    }
}
