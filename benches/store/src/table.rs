//! Tables as text: Markdown with `{}`, and aligned columns with `{:#}`.

use std::fmt;
use std::io::IsTerminal as _;

use kijabi_common::table::columns;

pub(crate) struct Table {
    /// The first is the heading.
    rows: Vec<Vec<String>>,
}

impl Table {
    pub(crate) fn new(heading: impl IntoIterator<Item: Into<String>>) -> Self {
        Self { rows: vec![heading.into_iter().map(Into::into).collect()] }
    }

    pub(crate) fn row(&mut self, name: impl Into<String>, cells: impl IntoIterator<Item = String>) {
        self.rows.push(std::iter::once(name.into()).chain(cells).collect());
    }

    fn markdown(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (at, row) in self.rows.iter().enumerate() {
            writeln!(f, "| {} |", row.join(" | "))?;
            if at == 0 {
                writeln!(f, "|{}", "---|".repeat(row.len()))?;
            }
        }
        Ok(())
    }

    /// Names to the left, values to the right. A value's `*` stands in the gap after it.
    fn aligned(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let marked =
            |cell: &String| if cell.ends_with('*') { cell.clone() } else { format!("{cell} ") };
        // The last cell of a row is never aligned, so an empty one follows the values.
        let cells = |row: &Vec<String>| row.iter().map(marked).chain([String::new()]).collect();
        let rows: Vec<_> = self.rows.iter().map(cells).collect();
        columns(&rows, 1, 1..usize::MAX).iter().try_for_each(|it| writeln!(f, "{}", it.trim_end()))
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if f.alternate() { self.aligned(f) } else { self.markdown(f) }
    }
}

/// Aligned on a terminal. Scripts get Markdown.
pub(crate) fn for_stdout(tables: &impl fmt::Display) -> String {
    if std::io::stdout().is_terminal() { format!("{tables:#}") } else { tables.to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn digits_line_up_whatever_the_marks_and_characters() {
        let mut table = Table::new(["load", "ours", "peer"]);
        table.row("CPU, µs", ["7".into(), "12345".into()]);
        table.row("puts", ["10*".into(), String::new()]);
        assert_eq!(
            format!("{table:#}"),
            "load     ours   peer\nCPU, µs     7  12345\nputs       10*\n"
        );
        let markdown =
            "| load | ours | peer |\n|---|---|---|\n| CPU, µs | 7 | 12345 |\n| puts | 10* |  |\n";
        assert_eq!(table.to_string(), markdown);
    }
}
