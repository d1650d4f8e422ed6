//! Admin operations against a real database: their responses and their effect on stored rows.

use queen_api::{ApiError, Request};
use queen_durable::admin::AdminContext;

use queen_durable::types::{
    Cancellation, Command, DeadLetterFilter, MessageAddress, Replay, records,
};
use queen_durable::{dlq, groups, traces};

use serde_json::{Value, json};

use super::*;

/// The status and body.
type Response = (u16, Value);

/// Runs the admin operation that a handler returned.
fn run(storage: &mut Storage, tenant: TenantId, command: Result<Command, ApiError>) -> Response {
    let Ok(Command::Admin(op)) = command else {
        panic!("not an admin operation: {command:?}");
    };
    let mut context = AdminContext {
        store: storage,
        tenant,
        now_us: 2 * START_US,
        new_id: Some(1_000_000),
        cancellation: &Cancellation::default(),
    };
    let response = op.run(&mut context).unwrap();
    (response.status, serde_json::from_slice(&response.body).unwrap())
}

/// Deletes [`QUEUE`], checks the response and returns whether the queue existed.
pub(super) fn delete_queue(storage: &mut Storage) -> bool {
    let request = Request::for_test("{queue}", QUEUE, "");
    let command = queen_durable::queue::api::delete::delete_queue(&request);
    let response = run(storage, TENANT, command);
    let existed = response.1["existed"] == true;
    let mut expected = json!({"deleted": existed, "existed": existed, "queue": QUEUE});
    if !existed {
        expected["message"] = json!("queue does not exist");
    }
    assert_eq!(response, (200, expected));
    existed
}

/// Formats a stored cursor as "committed batch_end leased retries settled_count".
fn cursor(fixture: &Fixture, partition_id: i64) -> String {
    let sql = format!(
        "SELECT coalesce(string_agg(concat_ws(' ', committed, batch_end, lease_id IS NOT NULL,
           retries, settled_count), ','), 'none')
         FROM queen.durable_cursor WHERE partition_id = {partition_id}"
    );
    fixture.database.value(&sql)
}

/// Creates partitions of 10 messages. In the first, group `workers` has acked 4 and leased 3.
fn with_active_group(partitions: i64, start: StartPosition) -> (Fixture, Vec<i64>) {
    let (mut fixture, ids) = Fixture::with_partitions(partitions);
    for id in &ids {
        fixture.append(*id, 10);
    }
    let group = fixture.register(QUEUE, "workers", start);
    fixture.set_cursor(group, ids[0], LEASED);
    (fixture, ids)
}

/// Seeks group `workers`. `path` is a queue name or `queue/partition`.
fn seek(fixture: &mut Fixture, tenant: TenantId, path: &str, body: Value) -> Response {
    let (target, body) = (format!("workers/{path}"), body.to_string());
    let command = if path.contains('/') {
        groups::api::seek::seek_partition(&Request::for_test(
            "{group}/{queue}/{partition}",
            &target,
            &body,
        ))
    } else {
        groups::api::seek::seek_queue(&Request::for_test("{group}/{queue}", &target, &body))
    };
    run(&mut fixture.storage, tenant, command)
}

fn time(time_us: i64) -> String {
    let time = jiff::Timestamp::from_microsecond(time_us).unwrap();
    time.to_string().replace('Z', "+00:00")
}

#[test]
fn seek_moves_cursors_and_revokes_leases() {
    let (mut fixture, ids) = with_active_group(2, StartPosition::All);
    assert_eq!(cursor(&fixture, ids[0]), "4 7 t 2 4");
    let expected = json!({
        "success": true, "consumerGroup": "workers", "queueName": QUEUE, "seekToEnd": true,
        "targetTimestamp": null, "partitionsUpdated": 2,
    });
    assert_eq!(seek(&mut fixture, TENANT, QUEUE, json!({"toEnd": true})), (200, expected));
    assert_eq!(cursor(&fixture, ids[0]), "10 10 f 0 4");
    assert_eq!(cursor(&fixture, ids[1]), "10 10 f 0 0");
    // The message at offset n was accepted n seconds after `START_US`.
    for (time_us, expected) in [(0, "0 0 f 0 4"), (START_US + 3_500_000, "4 4 f 0 4")] {
        let (_, body) = seek(&mut fixture, TENANT, QUEUE, json!({"timestamp": time(time_us)}));
        assert_eq!(body["targetTimestamp"], time(time_us));
        assert_eq!(body["seekToEnd"], false);
        assert_eq!(body["partitionsUpdated"], 2);
        assert_eq!(cursor(&fixture, ids[0]), expected);
    }
    for (offset, expected) in [(7, "7 7 f"), (0, "0 0 f"), (99, "10 10 f")] {
        let (_, body) = seek(&mut fixture, TENANT, QUEUE, json!({"offset": offset}));
        assert_eq!(body["partitionsUpdated"], 2);
        assert!(cursor(&fixture, ids[1]).starts_with(expected), "{offset}");
    }
    let path = format!("{QUEUE}/partition%201");
    let (_, body) = seek(&mut fixture, TENANT, &path, json!({"offset": 2}));
    assert_eq!(body["partitionsUpdated"], 1);
    assert_eq!(body["partitionName"], "partition 1");
    assert_eq!(body["updated"], true);
    assert!(cursor(&fixture, ids[0]).starts_with("10 10 f"));
    assert!(cursor(&fixture, ids[1]).starts_with("2 2 f"));
}

#[test]
fn seek_clamps_to_retained_messages() {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    fixture.append(ids[0], 5);
    fixture.append(ids[0], 5);
    fixture.database.run("DELETE FROM queen.durable_segment WHERE base_offset = 0");
    assert_eq!(seek(&mut fixture, TENANT, QUEUE, json!({"offset": 1})).0, 200);
    assert_eq!(cursor(&fixture, ids[0]), "5 5 f 0 0");
}

#[test]
fn seek_registers_group_only_on_match() {
    let groups = "SELECT count(*)::text FROM queen.durable_group";
    let assert_not_found = |fixture: &mut Fixture, tenant, path: &str| {
        let before = fixture.counts();
        let (status, body) = seek(fixture, tenant, path, json!({"offset": 17}));
        assert_eq!((status, &body["success"]), (404, &json!(false)), "{path}");
        assert_eq!(body["error"], "Queue not found or has no partitions");
        assert_eq!(body["code"], "not_found");
        assert_eq!(body["targetOffset"], 17);
        assert_eq!(fixture.database.value(groups), "0");
        assert_eq!(fixture.counts(), before);
    };
    let unknown_partition = format!("{QUEUE}/x");
    let (mut fixture, _) = Fixture::with_partitions(0);
    for path in [QUEUE, &unknown_partition, "unknown"] {
        assert_not_found(&mut fixture, TENANT, path);
    }
    let (mut fixture, _) = Fixture::with_partitions(1);
    assert_not_found(&mut fixture, OTHER_TENANT, QUEUE);
    assert_not_found(&mut fixture, TENANT, &unknown_partition);
    assert_eq!(seek(&mut fixture, TENANT, QUEUE, json!({"toEnd": true})).0, 200);
    assert_eq!(fixture.database.value(groups), "1");
}

/// Deletes or resets group `workers`, checks the response and returns the number of cursors.
fn delete_group(
    fixture: &mut Fixture,
    tenant: TenantId,
    queue: Option<&str>,
    unregister: bool,
) -> i64 {
    let target = format!("workers/{}?deleteMetadata={unregister}", queue.unwrap_or(""));
    let request = Request::for_test("{group}/{queue}", &target, "");
    let command = match queue {
        Some(_) => groups::api::delete::delete_group_from_queue(&request),
        None => groups::api::delete::delete_group(&request),
    };
    let response = run(&mut fixture.storage, tenant, command);
    let cursors = response.1["deletedPartitions"].as_i64().unwrap();
    let mut expected = json!({
        "success": true, "consumerGroup": "workers", "deletedPartitions": cursors,
        "metadataDeleted": unregister, "deleted": unregister && cursors > 0,
    });
    if let Some(queue) = queue {
        expected["queueName"] = json!(queue);
    }
    assert_eq!(response, (200, expected));
    cursors
}

#[test]
fn deletes_group_from_one_or_all_queues() {
    for only_queue in [None, Some(QUEUE)] {
        let (mut fixture, ids) = with_active_group(2, StartPosition::New);
        fixture.register("other", "workers", StartPosition::All);
        fixture.register(QUEUE, "others", StartPosition::All);
        assert_eq!(delete_group(&mut fixture, OTHER_TENANT, only_queue, true), 0);
        assert_eq!(delete_group(&mut fixture, TENANT, only_queue, true), 2);
        let other = fixture.load_queue("other");
        assert_eq!(other.groups.len(), usize::from(only_queue.is_some()));
        assert!(fixture.load_queue(QUEUE).groups.iter().map(|(_, name)| &**name).eq(["others"]));
        assert_eq!(fixture.partition(ids[0]).cursors, []);
        assert_eq!(delete_group(&mut fixture, TENANT, only_queue, true), 0);
        assert!(sweep(&mut fixture.storage, 1_000) > 0);
        assert_eq!(cursor(&fixture, ids[0]), "none");
    }
}

#[test]
fn reset_returns_to_start_position() {
    for (start, offset) in [
        (StartPosition::All, 0),
        (StartPosition::At(START_US + 6_000_000), 6),
        // The group registered after all messages.
        (StartPosition::New, 10),
    ] {
        let (mut fixture, ids) = with_active_group(1, start);
        let before = cursor(&fixture, ids[0]);

        assert_eq!(delete_group(&mut fixture, TENANT, None, false), 1);
        let expected = format!("{offset} {offset} f 0 0");
        assert_eq!(cursor(&fixture, ids[0]), expected, "{start:?}, before {before}");
    }
}

#[test]
fn subscription_takes_effect_on_reset() {
    let (mut fixture, ids) = with_active_group(1, StartPosition::All);
    let before = cursor(&fixture, ids[0]);
    let timestamp = time(START_US + 8_000_000);
    let body = json!({"subscriptionTimestamp": timestamp}).to_string();
    let request = Request::for_test("{group}", "workers", &body);
    for (tenant, rows) in [(OTHER_TENANT, 0), (TENANT, 1)] {
        let command = groups::api::subscription::set_subscription(&request);
        let expected = json!({
            "success": true, "consumerGroup": "workers", "newTimestamp": timestamp,
            "rowsUpdated": rows,
        });
        assert_eq!(run(&mut fixture.storage, tenant, command), (200, expected));
    }
    assert_eq!(cursor(&fixture, ids[0]), before);
    delete_group(&mut fixture, TENANT, None, false);
    assert_eq!(cursor(&fixture, ids[0]), "8 8 f 0 0");
}

/// Dead-letters the first `count` offsets. Also returns the queue id and the partition id.
fn with_dead_letters(count: i64) -> (Fixture, i64, i64) {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    fixture.append(ids[0], 10);
    let queue_id = fixture.database.value("SELECT id::text FROM queen.durable_queue");
    let queue_id: i64 = queue_id.parse().expect("an id");
    let mut batch = WriteSet::default();
    for offset in 0..count {
        let mut entry = dead_letter(queue_id, ids[0], offset);
        entry.failed_us += offset;
        entry.group = ["workers", "others"][usize::from(offset % 2 == 1)].into();
        batch.dead_letters.push(entry);
    }
    fixture.commit(&batch);
    for group in ["workers", "others"] {
        fixture.register(QUEUE, group, StartPosition::All);
    }
    (fixture, queue_id, ids[0])
}

fn address(partition_id: i64, offset: i64) -> MessageAddress {
    MessageAddress {
        raw_partition_id: partition_id.to_string().into(),
        partition_id: Some(partition_id),
        transaction_id: format!("transaction {offset}").into(),
    }
}

fn by_id(id: i64) -> Replay {
    Replay::ById { raw_id: "".into(), id: Some(id), queue: None, partition: None }
}

/// Creates six dead letters, two of them for the message at offset 3.
fn with_repeated_dead_letter() -> (Fixture, i64) {
    let (mut fixture, queue_id, partition_id) = with_dead_letters(5);
    let twice = dead_letter(queue_id, partition_id, 3);
    fixture.commit(&WriteSet { dead_letters: vec![twice], ..WriteSet::default() });
    (fixture, partition_id)
}

/// Loads the selected dead letters and checks that another tenant cannot see them.
fn find_all(fixture: &mut Fixture, selector: &Replay) -> Vec<StoredDeadLetter> {
    let found =
        fixture.storage.find_dead_letters(TENANT, selector, &Cancellation::default()).unwrap();
    let others = fixture
        .storage
        .find_dead_letters(OTHER_TENANT, selector, &Cancellation::default())
        .unwrap();
    assert!(others.rows.is_empty());
    let left = Cancellation::default();
    left.on_disconnect();
    let cancelled = fixture.storage.find_dead_letters(TENANT, selector, &left);
    assert_eq!(cancelled.is_err(), matches!(selector, Replay::Matching(_)));
    assert!(!found.more);
    found.rows
}

#[test]
fn dead_letters_are_found_by_id_and_address() {
    let (mut fixture, partition_id) = with_repeated_dead_letter();
    let mut find = |selector: &Replay| find_all(&mut fixture, selector);
    let newest = find(&Replay::Newest(address(partition_id, 3)));
    assert_eq!((newest.len(), &*newest[0].group), (1, "workers"));
    assert_eq!((&*newest[0].queue, &*newest[0].partition), (QUEUE, "partition 0"));
    let record = records(&newest[0].record).next().expect("a message");
    assert_eq!(&*record.transaction_id, b"transaction 3");
    assert_eq!(find(&by_id(newest[0].id))[0].id, newest[0].id);
    assert!(find(&by_id(newest[0].id + 1)).is_empty());
    assert!(find(&Replay::Newest(address(partition_id, 9))).is_empty());
    assert!(find(&Replay::Newest(address(partition_id + 1, 3))).is_empty());
}

#[test]
fn dead_letters_are_found_by_filter() {
    let (mut fixture, _) = with_repeated_dead_letter();
    let none = DeadLetterFilter::default;
    for (filter, count) in [
        (none(), 6),
        (DeadLetterFilter { queue: Some(QUEUE.into()), ..none() }, 6),
        (DeadLetterFilter { queue: Some("x".into()), ..none() }, 0),
        (DeadLetterFilter { group: Some("others".into()), ..none() }, 2),
        (DeadLetterFilter { partition: Some("partition 0".into()), ..none() }, 6),
        (DeadLetterFilter { partition: Some("x".into()), queue: Some(QUEUE.into()), ..none() }, 0),
        (DeadLetterFilter { from_us: Some(START_US + 2), ..none() }, 3),
        (DeadLetterFilter { last_us: Some(START_US + 1), queue: Some(QUEUE.into()), ..none() }, 3),
        (
            DeadLetterFilter { from_us: Some(START_US + 1), last_us: Some(START_US + 1), ..none() },
            1,
        ),
    ] {
        let found = find_all(&mut fixture, &Replay::Matching(filter.clone()));
        assert_eq!(found.len(), count, "{filter:?}");
        assert!(found.is_sorted_by_key(|entry| entry.id));
    }
}

#[test]
fn deletes_dead_letters_of_message() {
    let (mut fixture, _, partition_id) = with_dead_letters(1);
    let partition_id = partition_id.to_string();
    for (tenant, partition, expected) in [
        (OTHER_TENANT, &*partition_id, 404),
        (TENANT, "x", 404),
        (TENANT, &partition_id, 200),
        (TENANT, &partition_id, 404),
    ] {
        let target = format!("{partition}/transaction%200");
        let request = Request::for_test("{partitionId}/{transactionId}", &target, "");
        let command = dlq::api::delete::delete_message(&request);
        let (status, body) = run(&mut fixture.storage, tenant, command);
        assert_eq!(status, expected);
        assert_eq!(body["success"], status == 200);
        assert_eq!(body["code"], json!((status == 404).then_some("not_found")));
        assert_eq!(body["transactionId"], "transaction 0");
    }
}

#[test]
fn dead_letters_of_a_deleted_group_do_not_fill_the_page_of_a_replay() {
    let (mut fixture, ..) = with_dead_letters(5_000);
    fixture
        .database
        .run("UPDATE queen.dead_letter SET group_name = 'deleted' WHERE message_offset < 4998");
    let all = Replay::Matching(DeadLetterFilter::default());
    let page = fixture.storage.find_dead_letters(TENANT, &all, &Cancellation::default()).unwrap();
    assert_eq!((page.rows.len(), page.orphaned, page.more), (2, 4_998, false));
}

#[test]
fn bulk_operations_are_limited() {
    let (mut fixture, queue_id, partition_id) = with_dead_letters(1_002);
    let filter = DeadLetterFilter { queue: Some(QUEUE.into()), ..DeadLetterFilter::default() };
    let found = fixture
        .storage
        .find_dead_letters(TENANT, &Replay::Matching(filter.clone()), &Cancellation::default())
        .unwrap();
    assert_eq!((found.rows.len(), found.more), (1_000, true));
    let body = json!({"queue": QUEUE}).to_string();
    for (tenant, deleted, more) in
        [(OTHER_TENANT, 0, false), (TENANT, 1_000, true), (TENANT, 2, false), (TENANT, 0, false)]
    {
        let command = dlq::api::delete::purge(&Request::for_test("/", "/", &body));
        let expected = json!({"success": true, "deleted": deleted, "more": more});
        assert_eq!(run(&mut fixture.storage, tenant, command), (200, expected));
    }
    // A replay is also limited in bytes.
    fixture.commit(&WriteSet {
        dead_letters: Vec::from_iter(
            (0..3).map(|offset| dead_letter(queue_id, partition_id, offset)),
        ),
        ..WriteSet::default()
    });
    fixture.overwrite("dead_letter", "record", &vec![0; 9 << 20]);
    let found = fixture.storage.find_dead_letters(
        TENANT,
        &Replay::Matching(filter.clone()),
        &Cancellation::default(),
    );
    let found = found.unwrap();
    assert_eq!((found.rows.len(), found.more), (1, true));
}

pub(super) fn record_trace(fixture: &mut Fixture, tenant: TenantId, partition_id: i64) -> Response {
    let body = json!({
        "partitionId": partition_id, "transactionId": "t", "traceNames": ["x", "y"], "data": 1,
    });
    let command =
        traces::api::record::record_trace(&Request::for_test("/", "/", &body.to_string()));
    run(&mut fixture.storage, tenant, command)
}

#[test]
fn trace_requires_own_partition() {
    let (mut fixture, ids) = Fixture::with_partitions(1);
    assert_eq!(record_trace(&mut fixture, OTHER_TENANT, ids[0]).0, 404);
    assert_eq!(record_trace(&mut fixture, TENANT, ids[0] + 1).0, 404);
    let expected = json!({"success": true, "traceId": "1"});
    assert_eq!(record_trace(&mut fixture, TENANT, ids[0]), (201, expected));
}

#[test]
fn queue_deletion_removes_traces_and_dead_letters() {
    let (mut fixture, queue_id, partition_id) = with_dead_letters(3);
    for _ in 0..3 {
        assert_eq!(record_trace(&mut fixture, TENANT, partition_id).0, 201);
    }
    assert!(delete_queue(&mut fixture.storage));
    let all = DeadLetterFilter::default();
    let found = fixture.storage.find_dead_letters(
        TENANT,
        &Replay::Matching(all.clone()),
        &Cancellation::default(),
    );
    assert!(found.unwrap().rows.is_empty());
    // Re-creating the queue must not stop the sweep of the old rows.
    let id = fixture.id();
    assert_ne!(id, queue_id);
    fixture.save_queue(queue(id, QUEUE));
    let mut steps = 0;
    while sweep(&mut fixture.storage, 2) == 2 {
        steps += 1;
        assert!(steps < 100, "the sweep does not terminate");
    }
    let left = "SELECT concat_ws(' ', (SELECT count(*) FROM queen.trace),
        (SELECT count(*) FROM queen.trace_name), (SELECT count(*) FROM queen.dead_letter),
        (SELECT count(*) FROM queen.durable_leftover))";
    assert_eq!(fixture.database.value(left), "0 0 0 0");
}
