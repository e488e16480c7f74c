//! Tables for terminals. Each column is as wide as its widest cell, unless the terminal is too narrow for that.

pub mod cluster;
mod layout;
pub mod summary;
pub mod usage;

use std::io::IsTerminal;

use lockstep_hypervisor::console::terminal;

/// A heading and rows with the same number of cells.
pub struct Table<const N: usize> {
    rows: Vec<[String; N]>,
    /// The headings of the columns that a narrow terminal goes without, the least useful first.
    optional: Vec<&'static str>,
}

impl<const N: usize> Table<N> {
    /// An empty table with this heading.
    pub fn new(heading: [&str; N]) -> Self {
        Table { rows: vec![heading.map(str::to_owned)], optional: Vec::new() }
    }

    /// Lets a narrow terminal go without these columns, the least useful first.
    pub(in crate::cli) fn dispensing_with(self, optional: &[&'static str]) -> Self {
        Table { optional: optional.into(), ..self }
    }

    /// Adds a row.
    pub fn row(&mut self, cells: [String; N]) {
        self.rows.push(cells.map(|cell| lockstep_hypervisor::output::visible(&cell)));
    }

    /// Adds the columns of a table with the same rows.
    pub(in crate::cli) fn beside<const M: usize, const SUM: usize>(self, right: Table<M>) -> Table<SUM> {
        const { assert!(N + M == SUM) };
        let rows = self.rows.into_iter().zip(right.rows).map(|(left, right)| {
            let mut cells = left.into_iter().chain(right);
            std::array::from_fn(|_| cells.next().unwrap_or_default())
        });
        Table { rows: rows.collect(), optional: [self.optional, right.optional].concat() }
    }

    /// Whether there are no rows below the heading.
    pub fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }
}

impl<const N: usize> std::fmt::Display for Table<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // Programs that read a pipe get every column, and one line for each row.
        let width = if std::io::stdout().is_terminal() { terminal::size()[1].into() } else { usize::MAX };
        let rows = Vec::from_iter(self.rows.iter().map(|row| &row[..]));
        f.write_str(&layout::text(&rows, &self.optional, width))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_what_is_in_them() {
        let mut table = Table::new(["A", "LONG", "C"]);
        assert!(table.is_empty());
        table.row(["größer".into(), "x".into(), String::new()]);
        assert_eq!(table.to_string(), "A       LONG  C\ngrößer  x\n");
        table.row(["\x1b\n".into(), "y".into(), String::new()]);
        assert!(table.to_string().ends_with("größer    x\n\\u{1b}\\n  y\n"), "{table}");
    }
}
