//! A broker opens a database of release 0.3.0, and serves its data.

use queen_durable::types::{Record, SegmentWriter};
use queen_postgres::Schema;

use crate::tenant::*;

const TENANT: &str = "00000000-0000-0000-0000-00000000000a";

/// Creates a 0.3.0 database with the rows of `rows_0_3_0.sql`. Queue `q` has the messages `a`,
/// `b` and `c`, and group `g` has dead-lettered the first.
fn populated_0_3_0() -> Database {
    let database = Database::create();
    database.execute(include_str!("schema_0_3_0.sql"));
    let now_us = Timestamp::now().as_microsecond();
    let rows = include_str!("rows_0_3_0.sql").replace("{tenant}", TENANT);
    database.execute(&rows.replace("{now}", &now_us.to_string()));

    let records = ["a", "b", "c"].map(|id| Record {
        // The queue has a stream query, so a batch ends where the ids are out of order.
        message_id: Uuid::now_v7(),
        transaction_id: id.into(),
        created_us: now_us,
        trace_id: None,
        producer: None,
        lifetime: None,
        encrypted: false,
        payload: json!(id).to_string().into(),
    });
    // The hashes are placeholders, so these messages cannot be found by transaction id.
    let segment =
        "INSERT INTO queen.durable_segment VALUES (2, 0, $1, 3, repeat('0', 24)::bytea, $2)";
    let dead_letter = "INSERT INTO queen.dead_letter (queue_id, partition_id, group_name,
        message_offset, error, retries, failed_us, transaction_id, record)
        VALUES (1, 2, 'g', 0, 'failed', 0, $1, 'a', $2)";
    for (sql, records) in [(segment, &records[..]), (dead_letter, &records[..1])] {
        let packed = SegmentWriter::pack(records).to_vec();
        database.client().execute(sql, &[&now_us, &packed]).expect("insert messages");
    }
    database
}

#[test]
fn data_of_0_3_0_is_served_after_the_upgrade() {
    let database = populated_0_3_0();
    let broker = start_broker(&database, &[]);
    let applied = database.client().query("SELECT FROM queen.schema_version", &[]).unwrap();
    assert_eq!(applied.len(), Schema::current().version());

    let tenant = Tenant { id: TENANT.to_owned(), ..Tenant::on(&broker) };
    assert_eq!(tenant.post("dlq/replay", json!({"queue": "q"})).expect(200)["moved"], 1);
    let messages = tenant.pop("q", "consumerGroup=g&batch=9&autoAck=true");
    assert_eq!(column(&messages, "data"), ["b", "c", "a"]);
    assert_eq!(tenant.read("k")["value"], 42);
    assert_fields(&tenant.pop("fired", "wait=true&timeout=20000"), json!([{"data": 7}]));
    let state = tenant.post("/streams/v1/state/get", json!({"query_id": "4", "partition_id": "2"}));
    assert_fields(&state.expect(200)["rows"], json!([{"key": "sum", "value": 3}]));
    assert_fields(&tenant.get("ephemeral/queues")["queues"], json!([{"queue": "e"}]));
}
