//! Aligns text in columns.

use std::ops::Range;

use comfy_table::{CellAlignment, Row, Table, presets};

/// One line for each row, with `gap` spaces between columns. Those in `right` align to the right.
pub fn columns(rows: &[Vec<String>], gap: u16, right: Range<usize>) -> Vec<String> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    // The last cell stays out of the table, which would pad it and wrap it at 65,535 characters.
    let mut ends = Vec::new();
    for (last, cells) in rows.iter().filter_map(|row| row.split_last()) {
        let mut row = Row::from(cells);
        // A second line would take the next row's last cell.
        row.max_height(1);
        table.add_row(row);
        ends.push(last);
    }
    for column in table.column_iter_mut() {
        column.set_padding((0, gap));
        if right.contains(&column.index) {
            column.set_cell_alignment(CellAlignment::Right);
        }
    }
    table.lines().zip(ends).map(|(line, last)| line + last).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_cell_is_neither_padded_nor_trimmed_nor_wrapped() {
        let long = "k".repeat(70_000);
        let rows = [["10", "µs", "a "], ["2", "b\nc", &long]].map(|it| it.map(String::from).into());
        let lines = columns(&rows, 2, 0..1);
        assert_eq!(lines[0], "10  µs  a ");
        assert_eq!(lines[1].strip_suffix(&long), Some(" 2  b…  "));
    }
}
