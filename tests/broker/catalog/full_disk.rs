//! Broker behaviour when PostgreSQL runs out of disk space, using a small tmpfs.

use std::fs;

use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, assert_unavailable, broker_on, configure, declare, delete, has_option, health,
    wait_for_degraded_reason, wait_until_connected, wait_until_stored,
};
use crate::catalog::traffic::with_traffic;
use crate::support::data_dir::DataDir;
use crate::support::poll::eventually_within;
use crate::support::{Broker, Server};

/// Far more rows than fit in the table's already allocated pages.
const DECLARATIONS_MAX: usize = 200;

/// Declares queues with long, incompressible names until a request returns 503.
#[track_caller]
fn declare_until_full(broker: &Broker) {
    for _ in 0..DECLARATIONS_MAX {
        let noise: String = (0..12).map(|_| uuid::Uuid::new_v4().to_string()).collect();
        let response = configure(&broker.queue_named(&noise), json!({"maxLength": 7}));
        if response.status != 201 {
            assert_unavailable(&response);
            return;
        }
    }
    panic!("{DECLARATIONS_MAX} declarations succeeded on a full disk");
}

#[test]
#[ignore = "needs mount"]
fn reports_full_disk_and_recovers() {
    let mut data_dir = DataDir::empty();
    data_dir.mount("160m");
    data_dir.copy_template_cluster();
    let server = Server::start_in(data_dir, &[]);
    let database = server.database();
    let broker = broker_on(&database).start();
    let declared = broker.queue("declared");
    declare(&declared, json!({"maxLength": 7}));
    with_traffic(&broker, &declared.name, || {
        let filler = server.data_dir().fill();
        declare_until_full(&broker);
        wait_for_degraded_reason(&broker, "No space left on device");
        assert!(has_option(&declared, "maxLength", 7));
        fs::remove_file(&filler).expect("remove filler file");
        wait_until_connected(&broker);
        wait_until_stored(&declared, &json!({"maxLength": 8}));

        // PostgreSQL panics when it cannot write WAL, and crash recovery may fail too.
        let filler = server.data_dir().fill();
        let mut client = database.client();
        let logs = "SELECT pg_logical_emit_message(true, 'filler', repeat('x', 1000000))";
        eventually_within(WAIT_TIMEOUT, "a WAL write fails", || {
            let mut written = (0..16).map(|_| client.batch_execute(logs));
            written.any(|written| written.is_err())
        });
        for response in [configure(&declared, json!({"maxLength": 9})), delete(&declared)] {
            if response.status >= 300 {
                assert_unavailable(&response);
            }
        }
        fs::remove_file(&filler).expect("remove filler file");
        eventually_within(WAIT_TIMEOUT, "the database is back", || {
            // The postmaster may exit at any point after a failed recovery.
            if !server.is_running() {
                server.restart();
            }
            health(&broker)["database"] == "connected"
        });
        wait_until_stored(&declared, &json!({"maxLength": 10}));
    });
}
