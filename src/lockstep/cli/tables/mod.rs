//! Tables for terminals. Each column is as wide as its widest cell.

pub mod cluster;
pub mod summary;
pub mod usage;

use std::fmt::Write as _;

/// A heading and rows with the same number of cells.
pub struct Table<const N: usize> {
    rows: Vec<[String; N]>,
}

impl<const N: usize> Table<N> {
    /// An empty table with this heading.
    pub fn new(heading: [&str; N]) -> Self {
        Table { rows: vec![heading.map(str::to_owned)] }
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
        Table { rows: rows.collect() }
    }

    /// Whether there are no rows below the heading.
    pub fn is_empty(&self) -> bool {
        self.rows.len() == 1
    }
}

impl<const N: usize> std::fmt::Display for Table<N> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut widths = [0; N];
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = cell.chars().count().max(*width);
            }
        }
        for row in &self.rows {
            let mut line = String::new();
            for (width, cell) in widths.iter().zip(row) {
                write!(line, "{cell:<width$}  ")?;
            }
            writeln!(f, "{}", line.trim_end())?;
        }
        Ok(())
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
