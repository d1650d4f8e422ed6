//! Spool replays and large commits on a database that is slow but working.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::*;
use crate::support::eventually;
use crate::support::link::Link;
use crate::support::wait_until_formed;

/// A link forwards at most 64 KiB in 50 ms, so this is close to its highest limit.
const BYTES_PER_S: usize = 1_300_000;

/// Returns the brokers, and the link over which both reach the database.
fn start() -> (Pair, Arc<Link>) {
    let database = Database::create();
    let link = Link::start();
    link.set_target(database.port());
    let plan = BrokerBuilder::any()
        .on_database(&database)
        .set("DATABASE_URL", database.proxy_url(link.port));
    (Pair::start_on(plan, database), link)
}

fn terms_started(pair: &Pair) -> f64 {
    let brokers = [&pair.leader, &pair.follower];
    brokers.iter().map(|broker| broker.sample("queen_leader_changes_total")).sum()
}

fn stored_messages(pair: &Pair) -> i64 {
    select_count(&pair.database, "SELECT coalesce(sum(count), 0) FROM queen.durable_segment")
}

/// Spools `count` messages of `bytes` each at the leader.
fn spool(pair: &Pair, count: usize, bytes: usize) {
    pair.pause_pushes(true);
    let items = vec![json!({"queue": "q", "payload": "x".repeat(bytes)}); count];
    let outcomes = pair.leader.plain_client().post(PUSH, &json!({"items": items})).expect(201);
    assert_eq!(outcomes[0]["status"], "buffered");
}

/// Replays the `count` messages in the spool of `broker` over the slow link, while another client
/// writes.
fn replay_slowly(pair: &Pair, link: &Link, broker: &Broker, count: usize) {
    let terms = terms_started(pair);
    link.set_rates(Some(BYTES_PER_S), None);
    pair.pause_pushes(false);

    let mut client = pair.leader.plain_client();
    eventually_within(WAIT_TIMEOUT, "the spool drains", || {
        client.post("/api/v1/configure", &json!({"queue": "other", "options": {}})).expect(200);
        health(broker).get("buffered").is_none()
    });
    assert_eq!(terms_started(pair), terms);
    assert_eq!(stored_messages(pair), count as i64);
}

#[test]
#[ignore = "slow"]
fn replay_takes_small_steps_on_a_slow_link() {
    let (pair, link) = start();
    spool(&pair, 400, 10_000);
    replay_slowly(&pair, &link, &pair.leader, 400);
    let largest = "SELECT max(bytes)::bigint FROM (
        SELECT sum(length(payload)) AS bytes FROM queen.durable_segment GROUP BY xmin::text) commits";
    assert!(select_count(&pair.database, largest) < BYTES_PER_S as i64);
}

/// Its commit takes longer than the time after which a stalled leader is replaced.
#[test]
#[ignore = "slow"]
fn follower_replays_a_huge_message_without_a_failover() {
    let (pair, link) = start();
    spool(&pair, 1, 6 * BYTES_PER_S);
    let pair = pair.swap_roles();
    replay_slowly(&pair, &link, &pair.follower, 1);
}

#[test]
#[ignore = "slow"]
fn large_push_commits_on_a_slow_link() {
    let (pair, link) = start();
    let terms = terms_started(&pair);
    link.set_rates(Some(BYTES_PER_S), None);
    assert_eq!(push(&pair.follower, "x".repeat(3 * BYTES_PER_S)), "queued");
    assert_eq!(terms_started(&pair), terms);
}

/// The commit exceeds the socket buffers, so TCP cannot deliver it while the link is blocked.
#[test]
#[ignore = "slow"]
fn large_commit_survives_a_pause_in_reading() {
    let (pair, link) = start();
    pair.follower.terminate();
    wait_until_formed(&[&pair.leader]);
    assert_eq!(push(&pair.leader, 1), "queued");
    link.set_rates(Some(BYTES_PER_S), None);
    let mut client = pair.leader.plain_client();
    client.send("POST", PUSH, Some(push_body("x".repeat(12 << 20)).to_string().as_bytes()));
    eventually("the commit is being sent", || link.is_saturated());
    link.set_blocked(true);
    crate::support::poll::sleep(Duration::from_secs(4));
    link.set_rates(None, None);
    link.set_blocked(false);
    assert_eq!(client.read().expect(201)[0]["status"], "queued");
}

#[test]
#[ignore = "slow"]
fn large_commit_times_out_if_the_database_stops_responding() {
    let (pair, link) = start();
    assert_eq!(push(&pair.leader, 1), "queued");
    link.set_rates(Some(BYTES_PER_S), None);
    let mut client = pair.leader.plain_client();
    client.send("POST", PUSH, Some(push_body("x".repeat(BYTES_PER_S)).to_string().as_bytes()));
    eventually("the commit is being sent", || link.is_saturated());
    link.set_blocked(true);
    assert_eq!(client.read().expect(201)[0]["status"], "buffered");

    link.set_rates(None, None);
    link.set_blocked(false);
    wait_until_drained(&pair.leader);
    assert_eq!(stored_messages(&pair), 2);
}

/// Makes each `event` take longer than the normal timeout of a commit.
fn delay(database: &Database, event: &str) {
    database.execute(&format!(
        "CREATE FUNCTION public.delay() RETURNS trigger LANGUAGE plpgsql
         AS 'BEGIN PERFORM pg_sleep(2.5); RETURN NEW; END';
         CREATE TRIGGER delay BEFORE {event} FOR EACH ROW EXECUTE FUNCTION public.delay()"
    ));
}

#[test]
#[ignore = "slow"]
fn timeout_grows_until_a_slow_commit_succeeds() {
    let pair = Pair::start();
    delay(&pair.database, "INSERT ON queen.durable_segment");
    assert_eq!(push(&pair.leader, 1), "buffered");
    wait_until_drained(&pair.leader);
    assert_eq!(consume(&pair.leader), [1]);
}

#[test]
#[ignore = "slow"]
fn timeout_grows_until_a_slow_term_starts() {
    let pair = Pair::start();
    delay(&pair.database, "UPDATE ON queen.term");
    pair.leader.kill();
    eventually_within(WAIT_TIMEOUT, "the follower serves pops", || {
        pair.follower.plain_client().get(POP).status == 204
    });
}

/// A step of the replay needs all of these queues at once, and each deletion invalidates one.
#[test]
#[ignore = "slow"]
fn continuous_admin_writes_do_not_starve_a_replay() {
    let pair = Pair::start();
    let queues = ["a", "b", "c", "d", "e", "f"];
    pair.pause_pushes(true);
    let items = queues.map(|queue| json!({"queue": queue, "payload": 1}));
    pair.leader.plain_client().post(PUSH, &json!({"items": items})).expect(201);
    let mut clients = queues.map(|_| pair.leader.plain_client());
    let delete = |client: &mut Client, queue: &str| {
        client.send("DELETE", &format!("/api/v1/resources/queues/{queue}"), None);
    };
    // Keeps many deletions of each queue in progress, so that there is no gap between them.
    for (client, queue) in clients.iter_mut().zip(queues) {
        (0..16).for_each(|_| delete(client, queue));
    }
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let mut admin = pair.leader.plain_client();
    admin.send("POST", "/api/v1/system/maintenance", Some(br#"{"enabled":false}"#));
    while health(&pair.leader).get("buffered").is_some() {
        assert!(Instant::now() < deadline, "the spool did not drain");
        for (client, queue) in clients.iter_mut().zip(queues) {
            client.read().expect(200);
            delete(client, queue);
        }
    }
}
