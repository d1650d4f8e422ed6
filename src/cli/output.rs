//! Prints command results as tables or, with `--json`, as JSON lines. Progress bars and
//! confirmation prompts go to standard error.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde::Serialize;
use serde_json::value::{RawValue, to_raw_value};

use super::args::Options;
use super::{CliError, CliResult, json};
use queen_types::limits::NAME_BYTES_MAX;

const CELL_CHARS_MAX: usize = 80;

/// A heading, and the JSON pointer of the value in each row.
pub(super) type Column = (&'static str, &'static str);

pub(super) fn line(text: impl Display) -> CliResult {
    Ok(writeln!(io::stdout(), "{text}")?)
}

/// Prints JSON text on one line, without decoding it.
pub(super) fn json_line(json: &RawValue) -> CliResult {
    line(json.get().replace(['\n', '\r'], " "))
}

/// Replaces control characters with spaces, so that stored text cannot inject terminal escape
/// sequences.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

/// Prints rows as JSON lines when they are added, or as one table at the end.
pub(super) struct Rows<'a> {
    columns: &'a [Column],
    /// `None` with `--json`.
    table: Option<Table>,
}

impl<'a> Rows<'a> {
    pub(super) fn new(options: &Options, columns: &'a [Column]) -> Rows<'a> {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header(columns.iter().map(|(heading, _)| heading));
        Rows { columns, table: (!options.json).then_some(table) }
    }

    /// Adds the elements of a JSON array, and returns their number.
    pub(super) fn add(&mut self, array: &RawValue) -> CliResult<usize> {
        let rows: Vec<&RawValue> = serde_json::from_str(array.get())?;
        for row in &rows {
            let cells = self.columns.iter().map(|(_, pointer)| cell(json::at(row, pointer)));
            match &mut self.table {
                Some(table) => _ = table.add_row(cells),
                None => json_line(row)?,
            }
        }
        Ok(rows.len())
    }

    pub(super) fn finish(self) -> CliResult {
        self.table.map_or(Ok(()), |table| line(table.trim_fmt()))
    }
}

pub(super) fn rows(options: &Options, array: &impl Serialize, columns: &[Column]) -> CliResult {
    let mut rows = Rows::new(options, columns);
    rows.add(&to_raw_value(array)?)?;
    rows.finish()
}

/// Prints an object with one field per line, showing each array as its length. With `--json`,
/// prints the whole object on one line.
pub(super) fn object(options: &Options, object: &impl Serialize) -> CliResult {
    fn add_fields(table: &mut Table, path: &[&str], value: &RawValue) {
        if let Some(members) = json::members(value) {
            for (name, member) in members {
                add_fields(table, &[path, &[&name]].concat(), member);
            }
        } else {
            let text = json::decode::<Vec<&RawValue>>(value, "")
                .map_or_else(|| cell(value), |items| items.len().to_string());
            table.add_row([printable(&path.join(".")), text]);
        }
    }

    let object = to_raw_value(object)?;
    if options.json {
        return json_line(&object);
    }
    let mut table = Table::new();
    add_fields(table.load_style(presets::NOTHING), &[], &object);
    line(table.trim_fmt())
}

/// Formats a table cell. Long values are truncated, except for strings short enough to be a name.
fn cell(value: &RawValue) -> String {
    let name = json::decode::<String>(value, "").filter(|text| text.len() <= NAME_BYTES_MAX);
    printable(&name.unwrap_or_else(|| match value.get() {
        "null" => "-".to_owned(),
        text if text.len() > CELL_CHARS_MAX => format!("{text:.CELL_CHARS_MAX$}..."),
        text => text.to_owned(),
    }))
}

pub(super) fn warn(message: impl ToString) {
    let _ = writeln!(io::stderr(), "queen: {}", printable(&message.to_string()));
}

/// Creates a progress bar that is shown only on a terminal, and cleared when dropped. See
/// `indicatif` for the template syntax.
pub(super) fn progress(template: &str, total: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("templates are constants");
    let bar = ProgressBar::new(total).with_style(style).with_finish(ProgressFinish::AndClear);
    bar.enable_steady_tick(Duration::from_millis(100));
    bar
}

/// Asks before a destructive action. A script must pass `--yes`.
pub(super) fn confirm(options: &Options, action: &str) -> CliResult {
    let mut reply = String::new();
    if !options.yes && io::stdin().is_terminal() {
        write!(io::stderr(), "Really {action}? [y/N] ")?;
        io::stdin().read_line(&mut reply)?;
    }
    if options.yes || ["y", "yes"].contains(&reply.trim()) {
        return Ok(());
    }
    Err(CliError::Usage(format!("pass --yes to {action}")))
}
