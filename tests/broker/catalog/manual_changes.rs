//! Manual database operations under a running broker: bulk edits, restores and schema changes.

use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, broker_on, declare, has_option, health, wait_for_option, wait_until_connected,
    wait_until_disconnected, wait_until_stored, wait_until_unlisted,
};
use crate::support::data_dir::copy;
use crate::support::queue::numbers;
use crate::support::{Broker, Database, Server, eventually_within, wait_until_formed};

fn count(broker: &Broker) -> u64 {
    let list = broker.plain_client().get("/api/v1/ephemeral/queues?limit=1");
    let list = list.expect(200);
    assert!(list["count"].is_u64(), "{list}");
    let whole = broker.plain_client().get("/api/v1/ephemeral/queues");
    whole.expect(200)["count"].as_u64().expect("count")
}

#[test]
fn bulk_sql_changes_are_applied() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let implicit = broker.queue("implicit");
    implicit.push(&numbers(0..3));
    database.execute(&format!(
        "INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         SELECT '{}', 'many.' || number, '{{\"maxLength\": 7}}' FROM generate_series(1, 3000) AS number",
        queen_types::TenantId::DEFAULT
    ));
    eventually_within(WAIT_TIMEOUT, "all are declared", || count(&broker) == 3_001);
    assert!(has_option(&broker.queue_named("many.3000"), "maxLength", 7));
    database.execute("DELETE FROM queen.ephemeral_queue WHERE queue <> 'many.7'");
    eventually_within(WAIT_TIMEOUT, "all but one are gone", || count(&broker) == 2);
    database.execute("TRUNCATE queen.ephemeral_queue");
    eventually_within(WAIT_TIMEOUT, "all are gone", || count(&broker) == 1);
    assert_eq!(implicit.pop_payloads("group=g&batch=10"), numbers(0..3));
    declare(&implicit, json!({}));
}

#[test]
fn catalog_reloads_after_restore_from_backup() {
    let database = Server::start().database();
    let server = database.server();
    let broker = broker_on(&database).start();
    let (kept, lost) = (broker.queue("kept"), broker.queue("lost"));
    declare(&kept, json!({"maxLength": 7}));
    server.stop();
    wait_until_disconnected(&broker);
    let backup = server.data_dir().root().join("backup");
    copy(&server.data_dir().cluster(), &backup);
    server.restart();
    wait_until_connected(&broker);
    declare(&kept, json!({"maxLength": 8}));
    declare(&lost, json!({}));
    server.stop();
    wait_until_disconnected(&broker);
    std::fs::remove_dir_all(server.data_dir().cluster()).expect("remove cluster");
    std::fs::rename(&backup, server.data_dir().cluster()).expect("restore backup");
    server.restart();
    wait_until_connected(&broker);
    wait_for_option(&kept, "maxLength", 7);
    wait_until_unlisted(&lost);
    declare(&lost, json!({"maxLength": 9}));
    let next = broker_on(&database).start();
    wait_until_formed(&[&broker, &next]);
    assert!(has_option(&next.queue_named(&kept.name), "maxLength", 7));
    assert!(has_option(&next.queue_named(&lost.name), "maxLength", 9));
}

#[test]
fn dropped_schema_is_recreated() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    let queue = broker.queue("declared");
    declare(&queue, json!({"maxLength": 7}));
    database.execute("DROP SCHEMA queen CASCADE");
    let implicit = broker.queue("implicit");
    eventually_within(WAIT_TIMEOUT, "the broker detects the dropped schema", || {
        implicit.push(&numbers(0..1));
        implicit.reset();
        let degraded = health(&broker)["status"] == "degraded";
        let exists_sql = "SELECT to_regclass('queen.ephemeral_queue') IS NOT NULL";
        let row = database.client().query_one(exists_sql, &[]);
        degraded || row.expect("query result").get(0)
    });
    wait_until_connected(&broker);
    wait_until_stored(&queue, &json!({"maxLength": 8}));
    let next = broker_on(&database).start();
    wait_until_formed(&[&broker, &next]);
    assert!(has_option(&next.queue_named(&queue.name), "maxLength", 8));
}

#[test]
fn long_read_transaction_does_not_block_writes() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    declare(&broker.queue("declared"), json!({}));
    let mut reader = database.client();
    reader.batch_execute("BEGIN; SELECT * FROM queen.ephemeral_queue").expect("snapshot");
    let queue = broker.queue("meanwhile");
    declare(&queue, json!({"maxLength": 7}));
    assert_eq!(queue.delete(), (true, true));
    reader.batch_execute("COMMIT").expect("clean completion");
    assert_eq!(health(&broker)["database"], "connected");
}

#[test]
fn failing_declaration_does_not_fail_its_batch() {
    let database = Database::create();
    let broker = broker_on(&database).start();
    database.execute(
        "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql AS $$
         BEGIN RAISE EXCEPTION 'not this one'; END $$;
         CREATE TRIGGER refuse BEFORE INSERT ON queen.ephemeral_queue FOR EACH ROW
         WHEN (NEW.queue LIKE 'poison%') EXECUTE FUNCTION refuse()",
    );
    let target = "/api/v1/ephemeral/configure";
    let names = ["a", "b", "poison", "c", "poison-too", "d"];
    let mut clients = names.map(|name| (name, broker.plain_client()));
    // The broker finds the requests together, so they share a batch.
    broker.while_stopped(|| {
        for (name, client) in &mut clients {
            let body = json!({"queue": name, "options": {}}).to_string();
            client.send("POST", target, Some(body.as_bytes()));
        }
    });
    for (name, mut client) in clients {
        let response = client.read();
        if name.starts_with("poison") {
            response.assert_error(500, "ephemeral_configure_failed");
            assert!(response.text().contains("not this one"), "{}", response.text());
            assert_eq!(broker.queue_named(name).row(), None);
        } else {
            response.expect(201);
        }
    }
    assert_eq!(health(&broker)["status"], "healthy");
    assert_eq!(count(&broker), 4);
}
