//! The `top` command: the attention list, services, topics and queues, refreshed in place.
//!
//! It only moves the cursor and erases text. It changes no terminal mode and does not use the
//! alternate screen, so there is nothing to restore, even after SIGKILL.

use std::io::{self, IsTerminal, Write};
use std::thread;
use std::time::Duration;

use clap::Args;
use console::{Term, measure_text_width, truncate_str};
use jiff::Timestamp;

use super::activity::{self, INDENT, Overview, ROWS_MAX, Selection, Sort};
use super::client::Client;
use super::json::elements;
use super::listing::Listing;
use super::{CliError, CliResult, args, output};

/// Limits how long a frame stays on the screen if the broker stops responding.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The rows of each table if the output is not a terminal.
const DEFAULT_LIMIT: u16 = 20;

const CURSOR_HOME: &str = "\x1b[H";
const ERASE_LINE: &str = "\x1b[K";
const ERASE_BELOW: &str = "\x1b[J";

#[derive(Args)]
pub(super) struct TopArgs {
    /// The order of the queues; highest first, except for names
    #[arg(long, short, value_enum, default_value = "rate")]
    sort: Sort,
    /// Show only the names that contain this text, in any case
    #[arg(long, value_name = "TEXT")]
    search: Option<String>,
    /// Limit the table of queues to this class
    #[arg(long, value_parser = ["ephemeral", "durable"])]
    class: Option<String>,
    /// Maximum rows per table [default: as many as fit, or 20 without a terminal]
    #[arg(long, short = 'n', value_parser = clap::value_parser!(u16).range(1..=i64::from(ROWS_MAX)))]
    limit: Option<u16>,
    /// Time between refreshes, at least 100ms
    #[arg(long, default_value = "2s", value_parser = interval)]
    interval: Duration,
}

fn interval(text: &str) -> Result<Duration, String> {
    let interval = args::duration(text)?;
    if interval < INTERVAL_MIN {
        return Err("expected at least 100ms".to_owned());
    }
    Ok(interval)
}

/// The space for a frame, in characters.
#[derive(Clone, Copy)]
struct Size {
    width: usize,
    height: usize,
}

impl Size {
    const UNLIMITED: Size = Size { width: usize::MAX, height: usize::MAX };

    /// Leaves the last row for the cursor, so that the screen does not scroll.
    fn of_terminal() -> Size {
        let (rows, columns) = Term::stdout().size();
        Size { width: columns.into(), height: rows.saturating_sub(1).into() }
    }
}

struct Snapshot {
    overview: Overview,
    queues: Listing,
}

impl Snapshot {
    fn read(client: &Client, args: &TopArgs, default_limit: u16) -> CliResult<Snapshot> {
        let selection = Selection {
            class: args.class.as_deref().or(client.options.ephemeral.then_some("ephemeral")),
            sort: args.sort,
            search: args.search.as_deref(),
            limit: args.limit.unwrap_or(default_limit),
        };
        let overview = Overview::read(client, selection.search, selection.limit)?;
        Ok(Snapshot { overview, queues: activity::queues(client, &selection)? })
    }

    fn lines(&self, size: Size) -> Vec<String> {
        let mut lines = vec![activity::attention_heading(&self.overview.attention).to_owned()];
        let items = elements(&self.overview.attention["items"]);
        let listings = Vec::from_iter(self.overview.listings().chain([&self.queues]));
        // The tables get up to half of the screen, and any rows that the attention list leaves.
        let heights = listings.iter().map(|listing| listing.rows().len() + listing.other_lines());
        let reserved = heights.sum::<usize>().min(size.height / 2);
        for (index, item) in items.iter().enumerate() {
            let wrapped = wrap(&activity::problem(item), size.width);
            let left = items.len() - index;
            if lines.len() + wrapped.len() + usize::from(left > 1) > size.height - reserved {
                lines.push(format!("{INDENT}{left} more; run `queen status` for the list."));
                break;
            }
            lines.extend(wrapped);
        }
        let shares = share_rows(&listings, size.height.saturating_sub(lines.len()));
        for (listing, shown) in listings.iter().zip(shares) {
            lines.extend(listing.section(shown, size.width));
        }
        lines
    }
}

/// Divides `height` equally, and returns the number of rows for each table. The last tables are
/// left out if there is no room for one row of each.
fn share_rows(listings: &[&Listing], mut height: usize) -> Vec<usize> {
    let mut shares = Vec::new();
    for listing in listings {
        let first_row = listing.rows().len().min(1);
        let Some(left) = height.checked_sub(listing.other_lines() + first_row) else { break };
        height = left;
        shares.push(first_row);
    }
    for count in 2..=usize::from(ROWS_MAX) {
        for (share, listing) in shares.iter_mut().zip(listings) {
            if height > 0 && count <= listing.rows().len() {
                *share = count;
                height -= 1;
            }
        }
    }
    shares
}

/// Breaks a line at spaces. A word that is wider than `width` stays whole.
fn wrap(text: &str, width: usize) -> Vec<String> {
    let mut lines = Vec::new();
    let mut line = String::new();
    for word in text.split_inclusive(' ') {
        if !line.is_empty()
            && measure_text_width(&line) + measure_text_width(word.trim_end()) > width
        {
            lines.push(line.trim_end().to_owned());
            line = INDENT.to_owned();
        }
        line += word;
    }
    lines.push(line);
    lines
}

/// Overwrites the screen line by line, because clearing it first would flicker.
fn draw(lines: &[String], size: Size) -> CliResult {
    let mut frame = CURSOR_HOME.to_owned();
    for line in lines.iter().take(size.height) {
        let line = output::printable(line);
        // Erasing after a line of full width would remove its last character.
        frame += &format!("{ERASE_LINE}{}\n", truncate_str(&line, size.width, "..."));
    }
    frame += ERASE_BELOW;
    let mut stdout = io::stdout().lock();
    stdout.write_all(frame.as_bytes())?;
    Ok(stdout.flush()?)
}

pub(super) fn run(client: &Client, args: &TopArgs) -> CliResult {
    if client.options.ephemeral && args.class.as_deref() == Some("durable") {
        return Err(CliError::Usage("--ephemeral contradicts --class durable".to_owned()));
    }
    let client = &Client::with_timeout(client.options.clone(), REQUEST_TIMEOUT);
    if io::stdout().is_terminal() && !client.options.json {
        return refresh(client, args);
    }
    let snapshot = Snapshot::read(client, args, DEFAULT_LIMIT)?;
    if client.options.json {
        let mut object = snapshot.queues.response;
        snapshot.overview.add_to(&mut object);
        return output::json_value(&object);
    }
    output::line(snapshot.lines(Size::UNLIMITED).join("\n"))
}

/// Draws frames until a signal ends the process. After the first one, it waits for a broker that
/// is unavailable.
fn refresh(client: &Client, args: &TopArgs) -> CliResult {
    let read = || {
        let rows = Size::of_terminal().height.clamp(1, ROWS_MAX.into());
        Snapshot::read(client, args, rows as u16)
    };
    let mut snapshot: CliResult<Snapshot> = Ok(read()?);
    // Scrolls the earlier output into the terminal's history instead of overwriting it.
    write!(io::stdout(), "{}", "\n".repeat(Size::of_terminal().height + 1))?;
    loop {
        let size = Size::of_terminal();
        let time = Timestamp::now().strftime("%H:%M:%S");
        let mut lines = vec![format!("queen top at {time} UTC. Press Ctrl-C to quit.")];
        lines.extend(match snapshot {
            Ok(snapshot) => snapshot.lines(Size { height: size.height.saturating_sub(1), ..size }),
            Err(error @ (CliError::Denied(_) | CliError::Usage(_))) => return Err(error),
            Err(error) => wrap(&format!("Retrying: {error}"), size.width),
        });
        draw(&lines, size)?;
        #[expect(clippy::disallowed_methods, reason = "refreshes the screen periodically")]
        thread::sleep(args.interval);
        snapshot = read();
    }
}
