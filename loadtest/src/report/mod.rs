//! Reporting for all subcommands: run statistics, goal evaluation and Markdown tables.

mod run;

use std::fmt;
use std::io::{self, Write};

pub use run::Report;

/// An inclusive limit on a measured value.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    pub fn is_met(self, value: f64) -> bool {
        match self {
            Goal::AtLeast(min) => value >= min,
            Goal::AtMost(max) => value <= max,
        }
    }

    /// Returns the text for a table's "Met" column.
    pub fn met_label(self, value: f64) -> &'static str {
        if self.is_met(value) { "yes" } else { "no" }
    }

    /// Returns a message if `value` misses the goal. For ratios, `unit` is of the form `x NATS`.
    pub fn failure(self, label: &str, value: f64, unit: &str) -> Option<String> {
        (!self.is_met(value))
            .then(|| format!("{label}: expected {self} {unit}, measured {value:.2}"))
    }
}

impl fmt::Display for Goal {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Goal::AtLeast(min) => write!(out, "at least {min}"),
            Goal::AtMost(max) => write!(out, "at most {max}"),
        }
    }
}

/// A column's alignment and title.
#[derive(Clone, Copy, Debug)]
pub enum Column<'a> {
    Left(&'a str),
    Right(&'a str),
}

/// Builds a Markdown table.
#[derive(Debug)]
pub struct Table {
    text: String,
    columns: usize,
}

impl Table {
    pub fn new<'a>(columns: impl IntoIterator<Item = Column<'a>>) -> Table {
        let (titles, rules): (Vec<_>, Vec<_>) = columns
            .into_iter()
            .map(|column| match column {
                Column::Left(title) => (title, "---"),
                Column::Right(title) => (title, "--:"),
            })
            .unzip();
        Table {
            text: format!("| {} |\n|{}|\n", titles.join(" | "), rules.join("|")),
            columns: titles.len(),
        }
    }

    /// Appends a row. Panics unless there is one cell per column.
    pub fn row(&mut self, cells: impl AsRef<[String]>) {
        let cells = cells.as_ref();
        assert_eq!(cells.len(), self.columns, "wrong number of cells");
        self.text += &format!("| {} |\n", cells.join(" | "));
    }

    pub fn finish(self) -> String {
        self.text
    }
}

/// Writes to stdout. Unlike `print!`, returns an error if the pipe is closed.
pub fn print(text: &str) -> io::Result<()> {
    io::stdout().write_all(text.as_bytes())
}

/// Formats a value as `9000`, `25 k` or `1.20 M`.
pub fn abbreviate(value: f64) -> String {
    if value < 10_000.0 {
        format!("{value:.0}")
    } else if value < 1e6 {
        format!("{:.0} k", value / 1e3)
    } else {
        format!("{:.2} M", value / 1e6)
    }
}

pub fn percent(fraction: f64) -> String {
    format!("{:.0} %", fraction * 100.0)
}

/// Formats `None` as an empty cell.
pub fn optional(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

/// Returns the median. Panics if `values` is empty.
pub fn median(mut values: Vec<f64>) -> f64 {
    assert!(!values.is_empty(), "median of an empty list");
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len().is_multiple_of(2) {
        return f64::midpoint(values[middle - 1], values[middle]);
    }
    values[middle]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_and_even_counts() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn table_renders_markdown() {
        let mut table = Table::new([Column::Left("Idle"), Column::Right("Rate")]);
        table.row([percent(0.5), abbreviate(1.2e6)]);
        assert_eq!(table.finish(), "| Idle | Rate |\n|---|--:|\n| 50 % | 1.20 M |\n");
    }
}
