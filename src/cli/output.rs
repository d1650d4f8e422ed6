//! Tables for people and JSON lines for scripts. Progress and questions go to standard error.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::time::Duration;

use comfy_table::{Table, presets};
use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use serde_json::Value;
use serde_json::value::RawValue;

use super::args::Options;
use super::{CliError, CliResult};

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

/// Removes control characters, with which stored text could drive the terminal.
pub(super) fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

pub(super) fn rows(options: &Options, rows: &[Value], columns: &[Column]) -> CliResult {
    if options.json {
        return rows.iter().try_for_each(line);
    }
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_header(columns.iter().map(|(heading, _)| heading));
    for row in rows {
        table.add_row(
            columns
                .iter()
                .map(|(_, pointer)| cell(row.pointer(pointer).unwrap_or_default())),
        );
    }
    line(table.trim_fmt())
}

/// Prints an object with one field per line.
pub(super) fn object(options: &Options, object: &Value) -> CliResult {
    fn add_fields(table: &mut Table, prefix: &str, object: &Value) {
        for (name, value) in object.as_object().into_iter().flatten() {
            if value.is_object() {
                add_fields(table, &format!("{prefix}{name}."), value);
            } else {
                let text = value
                    .as_array()
                    .map_or_else(|| cell(value), |items| items.len().to_string());
                table.add_row([printable(&format!("{prefix}{name}")), text]);
            }
        }
    }

    if options.json {
        return line(object);
    }
    let mut table = Table::new();
    add_fields(table.load_style(presets::NOTHING), "", object);
    line(table.trim_fmt())
}

fn cell(value: &Value) -> String {
    printable(&match value {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other if other.to_string().len() > CELL_CHARS_MAX => {
            format!("{:.CELL_CHARS_MAX$}...", other.to_string())
        }
        other => other.to_string(),
    })
}

/// Shown only on a terminal, and cleared when dropped. See `indicatif` for the template syntax.
pub(super) fn progress(template: &str, total: u64) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("templates are constants");
    let bar = ProgressBar::new(total)
        .with_style(style)
        .with_finish(ProgressFinish::AndClear);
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
    match options.yes || ["y", "yes"].contains(&reply.trim()) {
        true => Ok(()),
        false => Err(CliError::Usage(format!("pass --yes to {action}"))),
    }
}
