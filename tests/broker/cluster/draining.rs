//! A stopping broker passes on the responses of its peers, and invents none.

use std::assert_matches;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use super::*;
use crate::support::link::Link;
use crate::support::poll::sleep;
use crate::support::queue::{Message, name_with_owners, numbers};
use crate::support::session::calls::Frame;
use crate::support::setup::in_parallel;
use crate::support::{Session, wait_until_formed};
use queen_types::limits::{DRAIN_WRITE_MS, FETCHES_WAITING_MAX};

const FETCH_FILL: &str = "waiting_fetches";

fn start() -> Pair {
    Pair::start_with(BrokerBuilder::any().set("QUEEN_DRAIN_TIMEOUT_MS", "1h"))
}

/// A running call, which keeps a broker draining after SIGTERM.
struct LongCall {
    session: Session,
    held: Frame,
}

impl LongCall {
    fn start(broker: &Broker, service: &str) -> LongCall {
        let mut session = broker.session().kept_open();
        session.serve(service, json!({}));
        session.call(Frame::call(service, 1).with_timeout_ms(600_000));
        LongCall { held: session.next_call(), session }
    }

    fn finish(mut self) {
        self.session.send_data([self.held.echo()]);
    }
}

fn begin_drain(broker: &Broker) {
    broker.send_sigterm();
    eventually_within(WAIT_TIMEOUT, "the broker drains", || {
        send(broker, "/readyz").try_read().is_ok_and(|response| response.status == 503)
    });
}

fn send(broker: &Broker, target: &str) -> Client {
    let mut client = broker.plain_client();
    client.send("GET", target, None);
    client
}

/// Waits for a message at offset 1 of the queue `q`.
fn send_fetch(broker: &Broker) -> Client {
    let body = json!({"entries": [{"queue": "q", "offset": 1}], "maxWaitMs": 30_000});
    let mut client = broker.plain_client();
    client.send("POST", "/api/v1/fetch", Some(body.to_string().as_bytes()));
    client
}

#[track_caller]
fn wait_for_fetches(leader: &Broker, count: usize) {
    eventually_within(WAIT_TIMEOUT, &format!("{count} fetches are waiting"), || {
        leader.budget_fill(FETCH_FILL) == count as f64 / FETCHES_WAITING_MAX as f64
    });
}

/// Shutdown waits only briefly for another broker, so a stalled machine can make an attempt fail.
#[track_caller]
fn within_three_attempts(mut is_in_time: impl FnMut() -> bool) {
    assert!((0..3).any(|_| is_in_time()), "shutdown has given up waiting each time");
}

#[test]
fn auto_ack_pop_that_is_being_committed_gets_its_messages() {
    within_three_attempts(|| {
        let pair = start();
        push(&pair.leader, 1);
        assert_eq!(consume(&pair.follower), [1]);
        push(&pair.leader, 2);
        let mut lock_holder = pair.database.client();
        lock_holder.batch_execute("BEGIN; LOCK queen.durable_cursor IN SHARE MODE").unwrap();
        let mut client = send(&pair.follower, &format!("{LONG_POLL}&autoAck=true"));
        wait_until_blocked_by(&mut lock_holder);

        pair.follower.send_sigterm();
        eventually_within(WAIT_TIMEOUT, "the listener is closed", || {
            TcpStream::connect(pair.follower.address()).is_err()
        });
        lock_holder.batch_execute("COMMIT").unwrap();
        let response = client.read();
        assert!(pair.follower.wait_for_exit().success());
        let is_in_time = response.status != 429;
        assert!(!is_in_time || payloads(&response) == [2], "{response:?}");
        is_in_time
    });
}

#[test]
fn idle_long_polls_get_the_empty_responses_of_the_leader() {
    within_three_attempts(|| {
        let pair = start();
        push(&pair.leader, 1);
        assert_eq!(consume(&pair.follower), [1]);
        let conflating =
            format!("{LONG_POLL}&consumerGroup=g&subscriptionMode=new&conflation=true");
        let clients = [
            send(&pair.follower, LONG_POLL),
            send(&pair.follower, &conflating),
            send_fetch(&pair.follower),
        ];
        wait_for_long_polls(&pair.leader, 2);
        wait_for_fetches(&pair.leader, 1);
        pair.follower.terminate();
        let responses = clients.map(|mut client| client.read());
        if responses.iter().any(|response| response.status == 429) {
            return false;
        }
        let [plain, conflating, fetch] = responses;
        assert_eq!(plain.status, 204);
        assert_eq!(conflating.expect(200)["conflation"], true);
        assert_eq!(fetch.expect(200)["entries"][0]["records"], json!([]));
        true
    });
}

#[test]
fn pops_wait_as_usual_while_a_call_keeps_the_broker_up() {
    let pair = start();
    let ephemeral = pair.leader.queue_named(&name_with_owners(1, 2, 2));
    let ephemeral_poll = ephemeral.pop_target("wait=true&timeout=60000&autoAck=true");
    let durable_poll = format!("{LONG_POLL}&autoAck=true");
    let poll_both = || [&durable_poll, &ephemeral_poll].map(|it| send(&pair.follower, it));
    let wait_for_both = || {
        wait_for_long_polls(&pair.leader, 1);
        eventually_within(WAIT_TIMEOUT, "the pop is waiting", || ephemeral.waiting() == 1);
    };
    let push_both = || {
        push(&pair.leader, 0);
        ephemeral.push(&numbers(0..1));
    };
    let assert_received = |[mut durable, mut relayed]: [Client; 2]| {
        assert_eq!(payloads(&durable.read()), [0]);
        assert_eq!(Message::all(&relayed.read()).len(), 1);
    };
    push_both();
    assert_eq!(consume(&pair.leader), [0]);
    ephemeral.pop("autoAck=true");
    let call = LongCall::start(&pair.follower, &name_with_owners(1, 2, 2));

    let from_before_the_signal = poll_both();
    wait_for_both();
    begin_drain(&pair.follower);
    push_both();
    assert_received(from_before_the_signal);

    push_both();
    assert_received(poll_both());

    let [mut durable, mut relayed] = poll_both();
    wait_for_both();
    call.finish();
    assert!(pair.follower.wait_for_exit().success());
    assert_matches!(durable.read().status, 204 | 429);
    assert!(Message::all(&relayed.read()).is_empty());
}

#[test]
fn long_polls_without_a_response_get_429() {
    in_parallel(&[true, false], |&is_sent| {
        let (database, link) = (Database::create(), Link::start());
        let plan = BrokerBuilder::any().on_database(&database).set("QUEEN_SHARDS", 1);
        let cluster = Cluster::start_on(database, |index, _| match index {
            0 => plan.clone().start_behind(&link),
            _ => start_as(&plan, "follower"),
        });
        let pair = Pair::new(cluster, plan);
        push(&pair.follower, 1);
        assert_eq!(consume(&pair.follower), [1]);
        let mut clients = Vec::new();
        if is_sent {
            clients = vec![send(&pair.follower, LONG_POLL), send_fetch(&pair.follower)];
            wait_for_long_polls(&pair.leader, 1);
            wait_for_fetches(&pair.leader, 1);
            link.set_requests_blocked(true);
            pair.follower.send_sigterm();
        } else {
            let mut late = pair.follower.plain_client();
            let request = late.request_bytes("GET", LONG_POLL, None);
            let probe = late.request_bytes("GET", "/livez", None);
            late.send_raw(&[&probe, &request[..10]].concat());
            late.read().expect(200);
            pair.follower.send_sigterm();
            eventually_within(WAIT_TIMEOUT, "the listener is closed", || {
                TcpStream::connect(pair.follower.address()).is_err()
            });
            late.send_raw(&request[10..]);
            clients.push(late);
        }
        for mut client in clients {
            client.read().assert_error(429, "overloaded");
        }
        assert!(pair.follower.wait_for_exit().success());
    });
}

#[test]
fn forwarded_fetch_stops_waiting_when_its_client_sends_fin() {
    let pair = start();
    push(&pair.follower, 1);
    let mut clients = Vec::new();
    for count in 1..=8 {
        clients.push(send_fetch(&pair.follower));
        wait_for_fetches(&pair.leader, count);
    }
    // The FIN of a new client may arrive before its request has been forwarded.
    for mut client in [clients.pop().unwrap(), send_fetch(&pair.follower)] {
        client.shutdown_write();
        client.set_read_timeout(Duration::from_secs(15));
        assert_eq!(client.read().expect(200)["entries"][0]["records"], json!([]));
    }
    drop(clients);
    eventually_within(Duration::from_secs(10), "the slots are free", || {
        pair.leader.budget_fill(FETCH_FILL) == 0.0
    });
}

/// A push that is spooled instead would be overtaken by its producer's next one.
#[test]
fn stopping_leader_passes_new_requests_to_its_successor_in_order() {
    within_three_attempts(|| {
        let pair = start();
        assert_eq!(push(&pair.leader, 0), "queued");
        let call = LongCall::start(&pair.leader, &name_with_owners(2, 1, 2));
        // Any push that the old leader tries to commit is still waiting when its term ends.
        let mut lock_holder = pair.database.client();
        lock_holder.batch_execute("BEGIN; LOCK queen.durable_segment IN SHARE MODE").unwrap();
        let mut pipeline = None;
        pair.follower.while_stopped(|| {
            begin_drain(&pair.leader);
            let client = pipeline.insert(pair.leader.plain_client());
            let push = |number| {
                client.request_bytes("POST", PUSH, Some(push_body(number).to_string().as_bytes()))
            };
            let listing = client.request_bytes("GET", "/api/v1/resources/queues", None);
            client.send_raw(&[push(1), push(2), listing, push(3)].concat());
        });
        wait_for_health(&pair.follower, "role", "leader");
        wait_for_health(&pair.follower, "status", "healthy");
        eventually_within(WAIT_TIMEOUT, "the old leader follows", || {
            send(&pair.leader, "/health").read().json()["role"] == "follower"
        });
        lock_holder.batch_execute("COMMIT").unwrap();

        let mut pipeline = pipeline.unwrap();
        let [first, second, listing, third] = [(); 4].map(|()| pipeline.read());
        if [first, second, third].iter().any(|it| it.json()[0]["status"] != "queued") {
            return false;
        }
        listing.expect(200);
        assert_eq!(push(&pair.follower, 4), "queued");
        assert_eq!(consume(&pair.follower), [0, 1, 2, 3, 4]);
        call.finish();
        assert!(pair.leader.wait_for_exit().success());
        true
    });
}

/// A takeover would spool the pushes that it has already passed to its engine.
#[test]
fn stopping_leader_has_time_to_commit_before_it_resigns() {
    let pair = start();
    let mut database = pair.database.client();
    let resigned = "SELECT count(*) FILTER (WHERE can_lead) < 2 FROM queen.broker";
    let signal = Instant::now();
    pair.leader.send_sigterm();
    eventually_within(WAIT_TIMEOUT, "the leader has resigned", || {
        database.query_one(resigned, &[]).unwrap().get(0)
    });
    assert!(signal.elapsed() >= Duration::from_millis(250));
}

#[test]
fn stopping_leader_without_a_successor_commits_its_pushes() {
    let pair = start();
    let call = LongCall::start(&pair.leader, &name_with_owners(1, 2, 2));
    pair.follower.while_stopped(|| {
        begin_drain(&pair.leader);
        assert_eq!(push(&pair.leader, 1), "queued");
    });
    call.finish();
    assert!(pair.leader.wait_for_exit().success());
    wait_for_health(&pair.follower, "role", "leader");
    assert_eq!(consume(&pair.follower), [1]);
}

#[test]
fn fetch_that_waits_at_a_stopping_leader_is_not_failed_by_the_takeover() {
    let pair = start();
    let third = start_as(&pair.plan, "follower");
    let mut brokers = vec![&pair.leader, &pair.follower, &third];
    wait_until_formed(&brokers);
    push(&pair.leader, 1);
    while brokers.len() > 1 {
        let leads = |broker: &&Broker| health(broker)["role"] == "leader";
        eventually_within(WAIT_TIMEOUT, "there is a leader", || brokers.iter().any(leads));
        let leader = brokers.remove(brokers.iter().position(leads).unwrap());
        // A fetch runs every 100 ms, so with several, one is likely to run after the takeover.
        let clients = Vec::from_iter((1..=8).map(|count| {
            let client = send_fetch(leader);
            wait_for_fetches(leader, count);
            client
        }));
        leader.terminate();
        for mut client in clients {
            let response = client.read();
            // Shutdown cancels any read whose statement is slow, also on a lone broker.
            let is_slow = response.text().contains("database call cancelled");
            assert!(matches!(response.status, 200 | 429) || is_slow, "{}", response.text());
        }
    }
}

#[test]
fn fetch_gets_429_until_the_successor_has_begun_its_term() {
    let pair = start();
    push(&pair.leader, 1);
    let mut lock_holder = pair.database.client();
    lock_holder.batch_execute("BEGIN; LOCK queen.term IN SHARE MODE").unwrap();
    pair.leader.terminate();
    wait_for_health(&pair.follower, "role", "leader");
    send_fetch(&pair.follower).read().assert_error(429, "overloaded");
}

/// Clients have little time to read their responses after a long drain.
#[test]
#[ignore = "slow"]
fn late_response_to_a_long_poll_is_written_after_a_long_drain() {
    let pair = start();
    push(&pair.leader, 1);
    assert_eq!(consume(&pair.follower), [1]);
    let call = LongCall::start(&pair.follower, &name_with_owners(2, 1, 2));
    begin_drain(&pair.follower);
    let clients = [(); 16].map(|()| send(&pair.follower, LONG_POLL));
    wait_for_long_polls(&pair.leader, 16);
    sleep(Duration::from_millis(DRAIN_WRITE_MS));

    pair.leader.while_stopped(|| {
        call.finish();
        for mut client in clients {
            assert_eq!(client.read().status, 429);
        }
    });
    assert!(pair.follower.wait_for_exit().success());
}
