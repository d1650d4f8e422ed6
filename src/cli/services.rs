//! The `services` command: the calls of every service, or the details, workers and oldest calls of one.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::to_raw_value;

use super::activity::{self, ROWS_MAX};
use super::client::{Client, PAGE_ROWS, escape};
use super::json::{Json, elements};
use super::listing::{self, Listing, WORKERS, decimal, milliseconds};
use super::output::{self, text};
use super::{CliError, CliResult};

pub(super) fn list(client: &Client) -> CliResult {
    let services = activity::services(client, None, ROWS_MAX)?;
    let count = services.rows().len();
    if client.options.json {
        services.rows().iter().try_for_each(output::json_value)?;
    } else {
        output::line(services.table(count, usize::MAX))?;
    }
    services.omitted(count).iter().for_each(output::warn);
    Ok(())
}

pub(super) fn show(client: &Client, name: &str) -> CliResult {
    let mut found = activity::service(client, name)?;
    // The cap does not affect a service that has statistics.
    let is_capped = found.is_capped();
    found.response["capped"].take();
    found.omitted(1).iter().for_each(output::warn);
    let Some(service) = found.rows().first() else {
        if is_capped {
            return show_without_statistics(client, name);
        }
        return Err(CliError::NotFound(format!(
            "the service {name} has no workers or recent calls"
        )));
    };
    let workers = Listing { layout: &WORKERS, sort: "", response: service.clone() };
    let (listed, total) = (workers.rows().len() as u64, service["workers"].as_u64().unwrap_or(0));
    if (1..total).contains(&listed) {
        output::warn(format!("Showing {listed} of {total} workers; see `queen members {name}`."));
    }
    if client.options.json {
        return output::json_value(service);
    }
    output::fields([
        ("Service", text(&service["service"])),
        ("Workers", text(&service["workers"])),
        ("Slots in use", listing::slots(service)),
        ("Waiting calls", text(&service["waiting"])),
        ("Calls", outcomes(service)),
        ("Keyed calls", choices(&service["keyedCalls"])),
        ("Application errors", listing::application_errors(service)),
        ("Waiting time", percentiles(&service["waitMs"])),
        ("Handler time", percentiles(&service["handlerMs"])),
        ("Time to first part", percentiles(&service["firstPartMs"])),
        ("Last error", with_time(&service["lastError"], "code")),
        ("Last handler error", with_time(&service["lastHandlerError"], "message")),
    ])?;
    if let count @ 1.. = workers.rows().len() {
        output::line(format!("\n{}", workers.table(count, usize::MAX)))?;
    }
    match elements(&service["oldestCalls"]) {
        [] => Ok(()),
        calls => output::line(format!("\nOldest running calls:\n{}", call_table(calls))),
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct MemberPage {
    waiting_calls: u64,
    members: Vec<Member>,
    next: Option<String>,
}

#[derive(Deserialize, Serialize)]
struct Member {
    id: String,
    #[serde(skip_serializing)]
    kind: String,
    label: Json,
    subject: Option<String>,
}

/// The fields of a service's row that its list of members provides.
#[derive(Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct CappedService<'a> {
    service: &'a str,
    capped: bool,
    workers: usize,
    waiting: u64,
    worker_list: Vec<Member>,
}

impl<'a> CappedService<'a> {
    fn read(client: &Client, name: &'a str) -> CliResult<CappedService<'a>> {
        let path = format!("ephemeral/queues/{}/members?limit={PAGE_ROWS}", escape(name));
        let mut service = CappedService { service: name, capped: true, ..CappedService::default() };
        let mut after = Some(String::new());
        while let Some(id) = after {
            let page: MemberPage = client.get(&format!("{path}&after={}", escape(&id)))?;
            let workers = page.members.into_iter().filter(|member| member.kind != "subscriber");
            service.worker_list.extend(workers);
            service.waiting = page.waiting_calls;
            after = page.next;
        }
        service.workers = service.worker_list.len();
        Ok(service)
    }
}

fn show_without_statistics(client: &Client, name: &str) -> CliResult {
    output::warn(format!("Statistics are capped, so {name} has none; any calls count under *."));
    let service = CappedService::read(client, name)?;
    if service.workers == 0 && service.waiting == 0 {
        return Err(CliError::NotFound(format!("the service {name} has no workers")));
    }
    if client.options.json {
        return output::json_line(&to_raw_value(&service)?);
    }
    output::fields([
        ("Service", name.to_owned()),
        ("Workers", service.workers.to_string()),
        ("Waiting calls", service.waiting.to_string()),
    ])?;
    output::line("")?;
    let columns = [("WORKER", "/id"), ("SUBJECT", "/subject"), ("LABEL", "/label")];
    output::rows(&client.options, &service.worker_list, &columns)
}

fn call_table(calls: &[Value]) -> String {
    let rows = calls.iter().map(|call| {
        let state = if call["cancelled"] == true { "cancelled" } else { "running" };
        let mut cells = vec![milliseconds(&call["ageMs"]), state.to_owned()];
        cells.extend(["parts", "worker", "caller", "subject"].map(|field| text(&call[field])));
        cells
    });
    output::table(&["AGE", "STATE", "PARTS", "WORKER", "CALLER", "SUBJECT"], rows)
}

fn choices(keyed_calls: &Value) -> String {
    match ["first", "other"].map(|choice| keyed_calls[choice].as_u64().unwrap_or(0)) {
        [0, 0] => String::new(),
        [first, other] => format!("{first} to their first choice, {other} to another worker"),
    }
}

/// The total and the rate of each outcome that has occurred.
fn outcomes(service: &Value) -> String {
    let totals = service["outcomes"].as_object().into_iter().flatten();
    let described = totals.filter(|(_, total)| **total != 0).map(|(outcome, total)| {
        format!("{total} {outcome} ({}/s)", decimal(&service["outcomesPerSecond"][outcome]))
    });
    Vec::from_iter(described).join(", ")
}

fn percentiles(times_ms: &Value) -> String {
    if times_ms.is_null() {
        return String::new();
    }
    ["p50", "p90", "p99"].map(|key| format!("{key} {}", milliseconds(&times_ms[key]))).join(", ")
}

fn with_time(error: &Value, field: &str) -> String {
    if error.is_null() {
        return String::new();
    }
    format!("{}: {}", text(&error["timestamp"]), text(&error[field]))
}
