//! The `group` commands, which inspect consumer groups, move them, and free them from a message.

use serde::Deserialize;
use serde_json::{Value, json};

use super::admin::filter;
use super::args::{BlockerArgs, GroupCommand};
use super::client::{Client, PAGE_ROWS, escape};
use super::json::Json;
use super::output::{self, Column, Rows, confirm};
use super::{CliError, CliResult, lookup, queues};

/// The most partitions that an error names.
const NAMED_PARTITIONS_MAX: usize = 10;

const COLUMNS: &[Column] = &[
    ("QUEUE", "/queueName"),
    ("GROUP", "/name"),
    ("STATE", "/state"),
    ("PENDING", "/totalLag"),
    ("OLDEST PENDING (S)", "/maxTimeLag"),
    ("NO PROGRESS (S)", "/noProgressSeconds"),
    ("LEASES", "/members"),
];

pub(super) fn group(client: &Client, command: GroupCommand) -> CliResult {
    match command {
        GroupCommand::List { queue } if client.options.ephemeral => {
            let queue = queue.ok_or(CliError::Usage("name an ephemeral queue".to_owned()))?;
            let depth: Value = client.get(&format!("ephemeral/queues/{}/depth", escape(&queue)))?;
            output::rows(
                &client.options,
                &depth["groups"],
                &[("GROUP", "/group"), ("READY", "/pending"), ("SKIPPED", "/skipped")],
            )
        }
        GroupCommand::List { queue } => list(client, queue),
        GroupCommand::Show { queue, group } => queues::show_group(client, &queue, &group),
        GroupCommand::Seek { queue, group, position, create } => {
            seek(client, &queue, &group, &position, create)
        }
        GroupCommand::Skip { blocker, discard_damaged } => skip(client, &blocker, discard_damaged),
        GroupCommand::Retry(args) => retry(client, &args),
        GroupCommand::Delete { queue, group } => {
            let label = output::group_label(group.clone());
            confirm(&client.options, &format!("delete {label} with its position"))?;
            let sentence = format!("Deleted the group {label} from {queue}.");
            client.remove(&client.group_path(&queue, &group), "deleted", "group", &sentence)
        }
    }
}

/// The fields by which the listing is sorted.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupKey {
    queue_name: String,
    name: String,
}

fn list(client: &Client, queue: Option<String>) -> CliResult {
    let path = format!("consumer-groups?limit={PAGE_ROWS}&{}", filter("queue", queue));
    let mut rows = Rows::new(&client.options, COLUMNS);
    let mut after = String::new();
    loop {
        let page: Json = client.get(&format!("{path}{after}"))?;
        rows.add(&page)?;
        let keys: Vec<GroupKey> = serde_json::from_str(page.get())?;
        let Some(last) = keys.get(PAGE_ROWS - 1) else { return rows.finish() };
        after =
            format!("&afterQueue={}&afterGroup={}", escape(&last.queue_name), escape(&last.name));
    }
}

fn seek(client: &Client, queue: &str, group: &str, position: &str, create: bool) -> CliResult {
    // Unlike the broker's error, these name the remedy for a misspelt name.
    lookup::require_durable_queue(client, queue)?;
    if !create {
        lookup::require_group(client, queue, group)?;
    }
    let (mut target, query) = match position {
        "start" => (json!({"offset": 0}), "offset=0".to_owned()),
        "end" => (json!({"toEnd": true}), "toEnd=true".to_owned()),
        time => (json!({"timestamp": time}), format!("timestamp={}", escape(time))),
    };
    let path = client.group_path(queue, group);
    match client.get::<SeekPreview>(&format!("{path}/seek-preview?{query}")) {
        Ok(SeekPreview { repeated, skipped }) => output::warn(format!(
            "this seek would repeat {} and skip {}",
            output::count(repeated, "message"),
            output::count(skipped, "message")
        )),
        Err(CliError::NotFound(_)) if create => {}
        // A queue can have too many partitions to count in time, and must still be movable.
        Err(CliError::Unavailable(cause) | CliError::Overloaded(cause)) => {
            output::warn(format!("cannot count what this seek would repeat and skip: {cause}"));
        }
        Err(error) => return Err(error),
    }
    let label = output::group_label(group.to_owned());
    confirm(&client.options, &format!("move {label} to {position}"))?;
    target["mustExist"] = json!(!create);
    let response: Json = client.post(&format!("{path}/seek"), target)?;
    let sentence = format!("Moved the group {label} of {queue} to {position}.");
    output::result(&client.options, &response, &sentence)
}

#[derive(Deserialize)]
struct SeekPreview {
    repeated: u64,
    skipped: u64,
}

fn skip(client: &Client, args: &BlockerArgs, discard_damaged: bool) -> CliResult {
    // Otherwise, running the command twice could skip the good message after a bad one.
    let blocker = Blocker::find(client, args, args.offset.is_some())?;
    let name = blocker.name();
    // A worker that hangs would otherwise go on extending its lease on the later messages.
    let lease = if blocker.lease_id.is_some() { ", and end its worker's lease there" } else { "" };
    let damage = if discard_damaged { " or discard it if it is damaged" } else { "" };
    confirm(&client.options, &format!("move {name} to the dead letters{damage}{lease}"))?;
    let body = json!({
        "partitionId": blocker.partition_id, "offset": blocker.offset, "leaseId": blocker.lease_id,
        "error": blocker.last_error, "discardDamaged": discard_damaged,
    });
    let path = client.group_path(&args.queue, &args.group);
    let mut response: Value = client.post(&format!("{path}/skip"), body)?;
    let sentence = if response["discarded"] == true {
        format!("Discarded {name}, which was damaged.")
    } else if response["expired"] == true {
        format!("Skipped {name}. It had expired, so the queue's onExpired applies.")
    } else {
        format!("Moved {name} to the dead letters.")
    };
    blocker.add_to(&mut response);
    output::result(&client.options, &response, &sentence)
}

fn retry(client: &Client, args: &BlockerArgs) -> CliResult {
    let blocker = Blocker::find(client, args, args.partition.is_some())?;
    let name = blocker.name();
    if blocker.lease_id.is_some() {
        confirm(&client.options, &format!("end the lease of {name}, which may still be running"))?;
    }
    let body = json!({
        "partitionId": blocker.partition_id, "offset": blocker.offset, "leaseId": blocker.lease_id,
    });
    let path = client.group_path(&args.queue, &args.group);
    let mut response: Value = client.post(&format!("{path}/retry"), body)?;
    blocker.add_to(&mut response);
    output::result(&client.options, &response, &format!("Made {name} available for a retry."))
}

#[derive(Deserialize)]
struct Blockers {
    blockers: Vec<Blocker>,
}

/// The message that a group must settle next in a partition.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Blocker {
    partition: String,
    partition_id: String,
    offset: u64,
    state: BlockerState,
    lease_id: Option<String>,
    last_error: Option<String>,
}

/// Worst first.
#[derive(Clone, Copy, Deserialize, PartialEq, Eq, PartialOrd, Ord)]
enum BlockerState {
    Stuck,
    Retrying,
    Delivered,
    Pending,
}

impl Blocker {
    /// Finds the only stuck message or, if there is none, the only one that has failed. With
    /// `accepts_healthy`, any other message qualifies.
    fn find(client: &Client, args: &BlockerArgs, accepts_healthy: bool) -> CliResult<Blocker> {
        let found = Blocker::select(client, args, accepts_healthy);
        // This only improves the error, and it counts the partitions of the queue.
        if let Err(CliError::NotFound(_)) = found {
            lookup::require_durable_queue(client, &args.queue)?;
        }
        found
    }

    fn select(client: &Client, args: &BlockerArgs, accepts_healthy: bool) -> CliResult<Blocker> {
        let path = client.group_path(&args.queue, &args.group);
        let query = filter("partition", args.partition.clone());
        let Blockers { mut blockers } = client.get(&format!("{path}/blockers?{query}"))?;
        blockers.retain(|one| args.offset.is_none_or(|offset| offset == one.offset));
        blockers.retain(|one| accepts_healthy || one.state <= BlockerState::Retrying);
        let worst = blockers.iter().map(|one| one.state).min();
        blockers.retain(|one| Some(one.state) == worst);
        let label = output::group_label(args.group.clone());
        if blockers.len() > 1 {
            let named = blockers.iter().take(NAMED_PARTITIONS_MAX);
            let names = Vec::from_iter(named.map(|one| format!("{:?}", one.partition))).join(", ");
            let more = if blockers.len() > NAMED_PARTITIONS_MAX { " and more" } else { "" };
            return Err(CliError::Usage(format!(
                "{label} is blocked in several partitions ({names}{more}); choose one with --partition"
            )));
        }
        blockers.pop().ok_or_else(|| {
            let subject = match args.offset {
                Some(offset) => format!("message {offset} does not block"),
                None => "no stuck or failed message blocks".to_owned(),
            };
            let place = args.partition.as_ref().map(|name| format!(" in partition {name}"));
            let remedy = if accepts_healthy {
                ""
            } else {
                ", and name any other with --partition and --offset"
            };
            CliError::NotFound(format!(
                "{subject} {label}{}, so nothing was changed; see `queen group show`{remedy}",
                place.unwrap_or_default()
            ))
        })
    }

    fn name(&self) -> String {
        format!("message {} of partition {}", self.offset, self.partition)
    }

    fn add_to(&self, response: &mut Value) {
        response["partition"] = json!(self.partition);
        response["offset"] = json!(self.offset);
    }
}
