//! A timeout, a half-close and a stop end a long poll without losing a message: ephemeral and
//! durable, on the client's broker and forwarded.

use std::time::Duration;

use super::*;
use crate::support::poll::sleep;
use crate::support::queue::{self, Message, name_with_owners};
use crate::support::{Queue, setup::in_parallel};
use queen_types::limits::HALF_CLOSE_WINDOW_MS;

/// A queue that the leader serves, and the broker through which it is polled.
struct Path<'a> {
    pair: &'a Pair,
    entry: &'a Broker,
    /// `None` for the durable queue `q`.
    ephemeral: Option<Queue>,
}

impl<'a> Path<'a> {
    fn both_classes(pair: &'a Pair, entry: &'a Broker) -> [Path<'a>; 2] {
        let ephemeral = pair.leader.queue_named(&name_with_owners(1, 2, 2));
        ephemeral.configure(json!({}));
        pair.leader.plain_client().post("/api/v1/configure", &json!({"queue": "q"})).expect(200);
        [Some(ephemeral), None].map(|ephemeral| Path { pair, entry, ephemeral })
    }

    fn all(pair: &'a Pair) -> impl Iterator<Item = Path<'a>> {
        [&pair.leader, &pair.follower].into_iter().flat_map(|entry| Path::both_classes(pair, entry))
    }

    fn target(&self, timeout_ms: u32) -> String {
        let query = format!("wait=true&autoAck=true&timeout={timeout_ms}");
        self.ephemeral.as_ref().map_or(format!("{POP}&{query}"), |queue| queue.pop_target(&query))
    }

    fn push(&self) {
        match &self.ephemeral {
            Some(queue) => queue.push(&[json!(1)]),
            None => assert_eq!(push(&self.pair.leader, 1), "queued"),
        }
    }

    fn payloads(&self, response: &Response) -> Vec<Value> {
        match self.ephemeral {
            Some(_) => queue::payloads(&Message::all(response)),
            None => payloads(response),
        }
    }

    fn wait_for_polls(&self, count: u32) {
        match &self.ephemeral {
            Some(queue) => eventually_within(WAIT_TIMEOUT, "the pops are counted", || {
                queue.waiting() == u64::from(count)
            }),
            None => wait_for_long_polls(&self.pair.leader, count),
        }
    }

    fn park(&self) -> Client {
        self.wait_for_polls(0);
        let mut client = self.entry.plain_client();
        client.send("GET", &self.target(60_000), None);
        self.wait_for_polls(1);
        client
    }

    #[track_caller]
    fn assert_one_message_is_left(&self) {
        let response = self.pair.leader.plain_client().get(&self.target(20_000));
        assert_eq!(self.payloads(&response), [1]);
    }

    #[track_caller]
    fn assert_next_message_is_kept(&self) {
        self.push();
        self.assert_one_message_is_left();
    }
}

/// Sends a request and a FIN, which the broker finds together.
fn send_and_half_close(broker: &Broker, target: &str) -> Client {
    let mut client = broker.plain_client();
    broker.while_stopped(|| {
        client.send("GET", target, None);
        client.shutdown_write();
    });
    client
}

#[test]
fn timeout_and_half_close_lose_no_message() {
    let pair = Pair::start_with(BrokerBuilder::any().set("QUEEN_SHARDS", 2));
    for path in Path::all(&pair) {
        assert!(path.payloads(&path.entry.plain_client().get(&path.target(20))).is_empty());
        path.assert_next_message_is_kept();

        path.push();
        let mut client = send_and_half_close(path.entry, &path.target(60_000));
        assert_eq!(path.payloads(&client.read()), [1]);
        assert!(client.is_closed());

        // A request behind the long poll waits for it, but is not lost with it.
        let mut client = path.park();
        let behind = pair.leader.queue("behind");
        super::ephemeral::send_push(&mut client, &super::ephemeral::push_body(&behind, 2));
        client.shutdown_write();
        if path.ephemeral.is_none() {
            assert_eq!([client.read().status, client.read().status], [204, 201]);
        }
        assert!(client.is_closed());
        assert_eq!(behind.pop_payloads("wait=true&timeout=20000"), [2]);
        path.wait_for_polls(0);
        path.assert_next_message_is_kept();
    }
}

#[test]
fn late_fin_loses_no_durable_message() {
    let pair = Pair::start();
    let wait_past_window = || sleep(Duration::from_millis(HALF_CLOSE_WINDOW_MS + 50));
    let configure = |min_wait_ms: u32| {
        let body = json!({"queue": "q", "options": {"minPopWaitTime": min_wait_ms}});
        pair.leader.plain_client().post("/api/v1/configure", &body).expect(200);
    };
    for entry in [&pair.leader, &pair.follower] {
        let path = Path { pair: &pair, entry, ephemeral: None };
        // A pop that is filling its batch leaves the batch in the queue.
        configure(60_000);
        let mut client = path.park();
        path.push();
        wait_past_window();
        client.shutdown_write();
        assert_eq!(client.read().status, 204);
        configure(0);
        path.assert_one_message_is_left();

        // A pop that is being committed gets its batch.
        path.push();
        let mut lock_holder = pair.database.client();
        lock_holder.batch_execute("BEGIN; LOCK queen.durable_cursor IN SHARE MODE").unwrap();
        let mut client = entry.plain_client();
        client.send("GET", &path.target(60_000), None);
        wait_until_blocked_by(&mut lock_holder);
        client.shutdown_write();
        health(entry);
        lock_holder.batch_execute("COMMIT").unwrap();
        assert_eq!(payloads(&client.read()), [1]);
    }
}

#[test]
fn stop_loses_no_message() {
    in_parallel(&["local", "forwarded"], |&kind| {
        let pair = Pair::start();
        let [entry, survivor] = match kind {
            "local" => [&pair.leader, &pair.follower],
            _ => [&pair.follower, &pair.leader],
        };
        let paths = Path::both_classes(&pair, entry);
        let clients = paths.each_ref().map(Path::park);
        entry.send_sigterm();
        for (path, mut client) in paths.iter().zip(clients) {
            // A stopping follower waits only briefly for its leader.
            let response = client.read();
            assert!(response.status == 429 || path.payloads(&response).is_empty(), "{response:?}");
        }
        assert!(entry.wait_for_exit().success());
        pair.assert_departure_is_noticed(survivor);
        wait_for_health(survivor, "role", "leader");
        wait_for_long_polls(survivor, 0);

        let ephemeral = survivor.queue_named(&paths[0].ephemeral.as_ref().unwrap().name);
        eventually_within(WAIT_TIMEOUT, "the survivor has the queue", || {
            ephemeral.try_push(None, &[json!(1)]).status == 201
        });
        assert_eq!(ephemeral.pop_payloads(""), [1]);
        push(survivor, 1);
        assert_eq!(payloads(&survivor.plain_client().get(LONG_POLL)), [1]);
    });
}
