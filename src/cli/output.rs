//! Prints command results as sentences and tables or, with `--json`, as JSON lines. Warnings,
//! progress bars and confirmation prompts go to standard error.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use jiff::SignedDuration;
use serde::Serialize;
use serde_json::Value;
use serde_json::value::{RawValue, to_raw_value};

use super::args::{DEFAULT_GROUP_LABEL, Options};
use super::{CliError, CliResult, json};
use queen_types::QUEUE_MODE_GROUP;
use queen_types::limits::NAME_BYTES_MAX;

const CELL_CHARS_MAX: usize = 80;
const MISSING: &str = "-";
/// Replaces a figure of a response that has `partial`, which would be too low.
pub(super) const NOT_COUNTED: &str = "not counted yet";

/// A heading, and the JSON pointer of the value in each row.
pub(super) type Column = (&'static str, &'static str);

pub(super) fn line(text: impl Display) -> CliResult {
    Ok(writeln!(io::stdout(), "{text}")?)
}

/// Prints JSON text on one line, without decoding it.
pub(super) fn json_line(json: &RawValue) -> CliResult {
    line(escape(json.get()))
}

pub(super) fn json_value(value: &Value) -> CliResult {
    line(escape(&value.to_string()))
}

/// Whether a character can start an escape sequence, end a line or reverse the text after it.
fn affects_layout(char: char) -> bool {
    char.is_control() || matches!(char, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Puts JSON text on one line, and escapes the characters that JSON permits in a string although
/// they affect the layout. The value stays the same.
pub(super) fn escape(json: &str) -> String {
    let mut escaped = String::with_capacity(json.len());
    for char in json.chars() {
        if matches!(char, '\n' | '\r') {
            escaped.push(' ');
        } else if char > ' ' && affects_layout(char) {
            escaped += &format!("\\u{:04x}", u32::from(char));
        } else {
            escaped.push(char);
        }
    }
    escaped
}

/// Replaces the characters that affect the layout with spaces, so that stored text cannot change
/// how other text appears.
pub(super) fn printable(text: &str) -> String {
    text.replace(affects_layout, " ")
}

/// The cell of a row that has `partial`, if the column depends on the queue's partitions.
pub(super) fn uncounted_cell(heading: &str) -> Option<String> {
    match heading {
        "STATE" | "PENDING" => Some(NOT_COUNTED.to_owned()),
        "PARTITIONS" | "LEASED" | "LEASES" | "STORED" | "FILL" | "OLDEST PENDING (S)"
        | "NO PROGRESS (S)" => Some(MISSING.to_owned()),
        _ => None,
    }
}

/// Prints rows as JSON lines when they are added, or as one table at the end.
pub(super) struct Rows<'a> {
    columns: &'a [Column],
    /// `None` with `--json`.
    table: Option<Table>,
    /// The age of the oldest sample that a row shows.
    sample_age_s: Option<u32>,
}

impl<'a> Rows<'a> {
    pub(super) fn new(options: &Options, columns: &'a [Column]) -> Rows<'a> {
        let mut table = Table::new();
        table.load_style(presets::NOTHING).set_header(columns.iter().map(|(heading, _)| heading));
        Rows { columns, table: (!options.json).then_some(table), sample_age_s: None }
    }

    /// Adds the elements of a JSON array.
    pub(super) fn add(&mut self, array: &RawValue) -> CliResult {
        let rows: Vec<&RawValue> = serde_json::from_str(array.get())?;
        let Some(table) = &mut self.table else { return rows.into_iter().try_for_each(json_line) };
        for row in rows.into_iter().map(json::Object::new) {
            let is_partial = row.decode("/partial") == Some(true);
            if !is_partial {
                self.sample_age_s = self.sample_age_s.max(row.decode("/statsAge"));
            }
            table.add_row(self.columns.iter().map(|&(heading, pointer)| {
                let uncounted = is_partial.then(|| uncounted_cell(heading)).flatten();
                let text = uncounted.unwrap_or_else(|| cell(row.at(pointer)));
                if heading == "GROUP" { group_label(text) } else { text }
            }));
        }
        Ok(())
    }

    pub(super) fn finish(self) -> CliResult {
        let Some(table) = self.table else { return Ok(()) };
        line(table.trim_fmt())?;
        if let Some(age_s @ 1..) = self.sample_age_s {
            warn(format!("the counts of queues with many partitions are up to {age_s} s old"));
        }
        Ok(())
    }
}

pub(super) fn rows(options: &Options, array: &impl Serialize, columns: &[Column]) -> CliResult {
    let mut rows = Rows::new(options, columns);
    rows.add(&to_raw_value(array)?)?;
    rows.finish()
}

/// Prints the sentence that describes a command's result or, with `--json`, the result itself.
pub(super) fn result(options: &Options, result: &impl Serialize, sentence: &str) -> CliResult {
    if options.json { json_line(&to_raw_value(result)?) } else { line(printable(sentence)) }
}

/// Prints one label and value per line. Omits the values that are empty or missing.
pub(super) fn fields(fields: impl IntoIterator<Item = (&'static str, String)>) -> CliResult {
    let present = fields.into_iter().filter(|(_, value)| !value.is_empty() && value != MISSING);
    line(table(&[], present.map(|(label, value)| vec![label.to_owned(), value])))
}

pub(super) fn table(headings: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if !headings.is_empty() {
        table.set_header(headings.to_vec());
    }
    for row in rows {
        table.add_row(row.iter().map(|cell| printable(cell)));
    }
    table.trim_fmt()
}

/// Formats a value in full, and a string without its quotes.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::Null => MISSING.to_owned(),
        Value::String(text) => printable(text),
        value => printable(&value.to_string()),
    }
}

pub(super) fn group_label(name: String) -> String {
    if name == QUEUE_MODE_GROUP { DEFAULT_GROUP_LABEL.to_owned() } else { name }
}

/// Formats a number with a noun that has a regular plural.
pub(super) fn count(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

/// Formats a duration such as `4m 10s`.
pub(super) fn seconds(seconds: f64) -> String {
    format!("{:#}", SignedDuration::from_secs(seconds as i64))
}

/// Formats a table cell. Long values are truncated, except for strings short enough to be a name.
pub(super) fn cell(value: &RawValue) -> String {
    let name = json::decode::<String>(value, "").filter(|text| text.len() <= NAME_BYTES_MAX);
    printable(&name.unwrap_or_else(|| match value.get() {
        "null" => MISSING.to_owned(),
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
