//! Ephemeral queues during a database outage and after recovery.

use serde_json::json;

use crate::catalog::fixtures::{
    assert_serves, assert_unavailable, broker_on, configure, declare, delete, has_option,
    wait_for_option, wait_until_connected, wait_until_disconnected, wait_until_stored,
};
use crate::catalog::traffic::with_traffic;
use crate::support::Server;
use crate::support::queue::numbers;

#[test]
fn outage_blocks_only_declaration_changes() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    let declared = broker.queue("declared");
    declare(&declared, json!({"maxLength": 7}));
    let other = broker.queue("other");
    let implicit = broker.queue("implicit");
    implicit.push(&numbers(0..3));
    with_traffic(&broker, &declared.name, || {
        database.server().stop();
        wait_until_disconnected(&broker);
        assert_unavailable(&configure(&declared, json!({"maxLength": 8})));
        assert_unavailable(&configure(&implicit, json!({})));
        assert_unavailable(&configure(&other, json!({})));
        assert_unavailable(&delete(&declared));
        let body = delete(&implicit).expect(200);
        assert_eq!(body["deleted"], true, "{body}");
        assert_eq!(body["declared"], false, "{body}");
        assert_eq!(implicit.row(), None);
        assert_eq!(other.row(), None, "nothing is declared");
        assert!(has_option(&declared, "maxLength", 7));
        database.server().restart();
        wait_until_connected(&broker);
        wait_until_stored(&declared, &json!({"maxLength": 8}));
        assert!(has_option(&declared, "maxLength", 8));
    });
    assert_eq!(declared.reset(), 0);
    assert_eq!(declared.delete(), (true, true));
}

#[test]
fn declarations_load_after_restart_during_outage() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    let queue = broker.queue("declared");
    declare(&queue, json!({"maxLength": 7}));
    let name = queue.name.clone();
    database.server().kill();
    broker.kill();
    let broker = broker.restart();
    wait_until_disconnected(&broker);
    let queue = broker.queue_named(&name);
    assert_eq!(queue.row(), None);
    assert_serves(&queue);
    let get = |path| broker.plain_client().get(path);
    get("/api/v1/activity/queues?class=durable").assert_error(503, "durable_unavailable");
    assert!(!get("/metrics/prometheus").text().contains("\nqueen_departed_spooled 0"));
    database.server().restart();
    wait_for_option(&queue, "maxLength", 7);
    wait_until_connected(&broker);
}

#[test]
fn external_changes_apply_after_reconnect() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    let (removed, changed) = (broker.queue("removed"), broker.queue("changed"));
    let (added, implicit) = (broker.queue("added"), broker.queue("implicit"));
    for queue in [&removed, &changed] {
        declare(queue, json!({"maxLength": 7}));
        queue.push(&numbers(0..3));
    }
    for queue in [&added, &implicit] {
        queue.push(&numbers(0..3));
    }
    database.server().stop();
    wait_until_disconnected(&broker);
    // These changes race with the broker's reconnect; both orders must work.
    database.server().restart();
    database.execute(&format!(
        "DELETE FROM queen.ephemeral_queue WHERE queue = '{}';
         UPDATE queen.ephemeral_queue SET options = '{{\"maxLength\": 8}}' WHERE queue = '{}';
         INSERT INTO queen.ephemeral_queue (tenant, queue, options)
         SELECT tenant, '{}', '{{\"maxLength\": 9}}' FROM queen.ephemeral_queue LIMIT 1;",
        removed.name, changed.name, added.name
    ));
    wait_for_option(&changed, "maxLength", 8);
    wait_for_option(&added, "maxLength", 9);
    crate::catalog::fixtures::wait_until_unlisted(&removed);
    for queue in [&changed, &added, &implicit] {
        assert_eq!(queue.pop_payloads("group=g&batch=10"), numbers(0..3));
    }
    wait_until_connected(&broker);
}

#[test]
#[ignore = "slow"]
fn outage_does_not_block_shutdown() {
    let database = Server::start().database();
    let broker = broker_on(&database).start();
    declare(&broker.queue("declared"), json!({}));
    database.server().hang();
    let mut waiting = broker.client();
    let body = json!({"queue": "never-stored"}).to_string();
    let target = "/api/v1/ephemeral/configure";
    waiting.send("POST", target, Some(body.as_bytes()));
    broker.terminate();
    database.server().resume();
    database.server().stop();
    let broker = broker.restart();
    wait_until_disconnected(&broker);
    broker.terminate();
}
