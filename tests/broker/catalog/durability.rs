//! Acknowledged queue declarations survive a broker or PostgreSQL crash.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;

use serde_json::json;

use crate::catalog::fixtures::{
    WAIT_TIMEOUT, broker_on, has_option, wait_until_connected, wait_until_stored,
};
use crate::support::poll::eventually_within;
use crate::support::setup::in_parallel;
use crate::support::{Broker, Client, Database, Server};

const CLIENTS: u64 = 4;

/// Changes to acknowledge before injecting the failure.
const MIN_ACKNOWLEDGED: u64 = 40;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Failure {
    BrokerKilled,
    BrokerStopped,
    ServerKilled,
    ServerStopped,
    /// Kills every server process, with `synchronous_commit = off` as the database default.
    AsyncCommitServerKilled,
}

/// Last acknowledged `maxLength` per queue, or `None` if deleted. Queues whose last change has an
/// unknown outcome are absent.
type Acknowledged = BTreeMap<String, Option<u64>>;

/// Declares, updates and deletes queues until a request fails or `stop` is set.
fn write_until_failure(
    broker: &Broker,
    client: u64,
    count: &AtomicU64,
    stop: &AtomicBool,
) -> Acknowledged {
    let mut acknowledged = Acknowledged::new();
    let Ok(mut connection) = Client::try_connect(broker.address()) else {
        return acknowledged;
    };
    for number in 1.. {
        let name = format!("client-{client}.{}", number % 7);
        let (method, target, body) = if number % 3 == 0 {
            ("DELETE", format!("/api/v1/ephemeral/queue/{name}"), None)
        } else {
            let body = json!({"queue": name, "options": {"maxLength": number}});
            let target = "/api/v1/ephemeral/configure".to_owned();
            ("POST", target, Some(body.to_string()))
        };
        acknowledged.remove(&name);
        let body = body.as_ref().map(String::as_bytes);
        let request = connection.request_bytes(method, &target, body);
        let sent = connection.try_send_raw(&request);
        match sent.and_then(|()| connection.try_read()) {
            Ok(response) if response.status == 201 => acknowledged.insert(name, Some(number)),
            Ok(response) if response.status == 200 => acknowledged.insert(name, None),
            _ => return acknowledged,
        };
        count.fetch_add(1, Ordering::Relaxed);
        if stop.load(Ordering::Relaxed) && number > 10 * MIN_ACKNOWLEDGED {
            return acknowledged;
        }
    }
    acknowledged
}

#[track_caller]
fn assert_persisted(broker: &Broker, database: &Database, acknowledged: &Acknowledged) {
    for (name, length) in acknowledged {
        let queue = broker.queue_named(name);
        let sql = "SELECT options FROM queen.ephemeral_queue WHERE queue = $1";
        let row = database.client().query_opt(sql, &[&name]);
        let stored = row.expect("query result").map(|row| row.get::<_, String>(0));
        let expected = length.map(|length| format!(r#"{{"maxLength":{length}}}"#));
        assert_eq!(stored, expected, "{name} in the database");
        match length {
            Some(length) => assert!(has_option(&queue, "maxLength", *length), "{name}"),
            None => assert_eq!(queue.row(), None, "{name}"),
        }
    }
}

#[test]
#[ignore = "slow"]
fn acknowledged_declarations_survive_kill() {
    use Failure::{
        AsyncCommitServerKilled, BrokerKilled, BrokerStopped, ServerKilled, ServerStopped,
    };
    in_parallel(
        &[BrokerKilled, BrokerStopped, ServerKilled, ServerStopped, AsyncCommitServerKilled],
        |&failure| {
            let database = Server::start().database();
            if failure == AsyncCommitServerKilled {
                let name = database.name();
                database.execute(&format!("ALTER DATABASE {name} SET synchronous_commit = off"));
            }
            let broker = broker_on(&database).start();
            let (count, stop) = (AtomicU64::new(0), AtomicBool::new(false));
            let acknowledged: Vec<Acknowledged> = thread::scope(|scope| {
                let clients: Vec<_> = (0..CLIENTS)
                    .map(|client| {
                        let (broker, count, stop) = (&broker, &count, &stop);
                        scope.spawn(move || write_until_failure(broker, client, count, stop))
                    })
                    .collect();
                eventually_within(WAIT_TIMEOUT, "enough changes are acknowledged", || {
                    count.load(Ordering::Relaxed) >= MIN_ACKNOWLEDGED
                });
                match failure {
                    BrokerKilled => broker.kill(),
                    BrokerStopped => broker.terminate(),
                    ServerKilled => database.server().kill(),
                    ServerStopped => database.server().stop_immediately(),
                    AsyncCommitServerKilled => database.server().kill_all(),
                }
                stop.store(true, Ordering::Relaxed);
                let acknowledged = clients.into_iter().map(|client| client.join());
                acknowledged.map(|acknowledged| acknowledged.expect("clean completion")).collect()
            });
            let broker = match failure {
                BrokerKilled | BrokerStopped => broker.restart(),
                ServerKilled | ServerStopped | AsyncCommitServerKilled => {
                    database.server().restart();
                    broker
                }
            };
            wait_until_stored(&broker.queue("after"), &json!({}));
            wait_until_connected(&broker);
            for acknowledged in &acknowledged {
                assert_persisted(&broker, &database, acknowledged);
            }
            assert!(acknowledged.iter().any(|acknowledged| !acknowledged.is_empty()));
        },
    );
}
