//! The operations of the Rust library on ephemeral queues. `rust_workers` tests its workers, and
//! `rust_queue_faults` its handling of failures.

use std::assert_matches;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use std::{future, io::Write};

use futures_util::FutureExt;
use queen_auth::{Algorithm, sign_token};
use queen_rpc::{
    AckOptions, AckOutcome, AckStatus, Client, EphemeralQueues, Error, Options, PopOptions,
    PushOptions, QueueMessage, TokenSource,
};
use tokio::time::{Instant, sleep, timeout};

use super::fake_broker::{FakeBroker, FakeSession, MAX_MESSAGE_BYTES, TEMPORARY_ERRORS};
use super::*;
use crate::support::link::Link;
use crate::support::queue::{name_with_owners, numbers};
use crate::support::token::{SECRET, bearer};
use crate::support::{Cluster, eventually, unique};

const NEEDS_RECEIPT: u8 = 128;

pub(super) fn queues_at(url: &str) -> EphemeralQueues {
    Client::new(&[url], Options::default()).unwrap().ephemeral()
}

fn link_to(broker: &Broker) -> (Arc<Link>, EphemeralQueues) {
    let link = Link::start();
    link.set_target(broker.address().port());
    let queues = queues_at(&format!("http://127.0.0.1:{}", link.port));
    (link, queues)
}

pub(super) fn patient_push() -> PushOptions {
    PushOptions { timeout: DEADLINE, ..PushOptions::default() }
}

pub(super) fn long_poll() -> PopOptions {
    PopOptions { wait: DEADLINE, ..PopOptions::default() }
}

/// Polls an operation once, which starts it.
pub(super) fn start<F: Future>(operation: F) -> impl Future<Output = F::Output> {
    let mut operation = Box::pin(operation);
    let outcome = operation.as_mut().now_or_never();
    async {
        match outcome {
            Some(outcome) => outcome,
            None => operation.await,
        }
    }
}

pub(super) fn payloads(messages: &[QueueMessage]) -> Vec<Value> {
    messages.iter().map(|message| message.decode().unwrap()).collect()
}

/// Returns the next request, which must be a push of this payload.
#[track_caller]
pub(super) fn expect_push(session: &mut FakeSession, payload: u32) -> Value {
    let request = session.expect("request");
    assert_eq!(request["payload"]["messages"], json!([{"payload": payload}]), "{request}");
    request
}

pub(super) fn respond(session: &mut FakeSession, request: &Value, status: u16, body: Value) {
    let flags = if body["messages"][0].is_null() { 0 } else { NEEDS_RECEIPT };
    session.send_data(json!({"op": "response", "id": request["id"], "value": status,
        "flags": flags, "payload": body}));
}

pub(super) fn accept_push(session: &mut FakeSession, payload: u32) {
    let request = expect_push(session, payload);
    respond(session, &request, 201, json!({"pushed": 1}));
}

pub(super) fn reject(session: &mut FakeSession, request: &Value, status: u16, code: &str) {
    let body = json!({"error": "not now", "code": code, "reason": "not_executed"});
    respond(session, request, status, body);
}

pub(super) fn one_message(payload: impl Into<Value>) -> Value {
    json!({"messages": [{"id": "e:1", "partition": "Default", "attempts": 1,
        "createdAt": "2026-01-01T00:00:00Z", "payload": payload.into()}]})
}

#[tokio::test]
async fn operations_have_the_results_of_the_routes() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("a/b \"é\"&+"));
    let (name, partition, group) = (&queue.name, Some("p &1".to_owned()), Some("g+é".to_owned()));
    let ttl = Some(Duration::from_secs(3600));
    queues.push(name, "elsewhere", patient_push()).await.unwrap();
    let options = PushOptions { partition: partition.clone(), ttl, ..patient_push() };
    queues.push_many(name, [json!({"a": 1}), json!(null)], options).await.unwrap();

    let pop = PopOptions { group: group.clone(), partition, batch: 10, ..PopOptions::default() };
    let messages = queues.pop(name, pop.clone()).await.unwrap();
    assert_eq!(payloads(&messages), [json!({"a": 1}), json!(null)]);
    assert!(messages[0].partition == "p &1" && messages[0].attempts == 1, "{messages:?}");
    assert!(messages[0].expires_at.as_ref() > Some(&messages[0].created_at), "{messages:?}");
    assert_matches!(messages[0].decode::<String>(), Err(Error::Invalid(_)));

    let ack = async |message, status| {
        let options = AckOptions { group: group.clone(), status, ..AckOptions::default() };
        queues.ack(name, [message], options).await.unwrap()
    };
    assert_eq!(ack(&messages[0], AckStatus::Completed).await, [AckOutcome::Acked]);
    assert_eq!(ack(&messages[1], AckStatus::Retry).await, [AckOutcome::Redelivered]);
    let again = queues.pop(name, pop.clone()).await.unwrap();
    assert_eq!((again.len(), &again[0].id, again[0].attempts), (1, &messages[1].id, 2));
    // A late failure does not end the new lease.
    assert_eq!(ack(&messages[1], AckStatus::Failed).await, [AckOutcome::Unknown]);
    let short_poll = PopOptions { wait: Duration::from_millis(1), ..pop };
    assert!(queues.pop(name, short_poll).await.unwrap().is_empty());
}

#[tokio::test]
async fn rejections_keep_their_codes() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("full"));
    queue.configure(json!({"maxLength": 1}));
    let error = queues.push_many(&queue.name, [1, 2], patient_push()).await.unwrap_err();
    assert_matches!(error, Error::Rejected { status: 429, code, .. } if code == "queue_full");
    let error = queues.pop(&"x".repeat(600), PopOptions::default()).await.unwrap_err();
    assert_matches!(error, Error::Rejected { status: 400, .. });
    let error = queues.push(&queue.name, f64::NAN, patient_push()).await.unwrap_err();
    assert_matches!(error, Error::Invalid(_));
    assert_eq!(queue.held().0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn only_requests_that_were_not_executed_are_repeated() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let push = start(queues.push("q", 1, patient_push()));
    let (mut session, _) = fake.accept();
    for (status, code) in TEMPORARY_ERRORS {
        let request = expect_push(&mut session, 1);
        reject(&mut session, &request, status, code);
    }
    accept_push(&mut session, 1);
    push.await.unwrap();

    for (code, expected) in [
        ("ephemeral_forward_failed", "outcome_unknown"),
        ("outcome_unknown", "outcome_unknown"),
        ("ephemeral_disabled", "ephemeral_disabled"),
    ] {
        let push = start(queues.push("q", 2, patient_push()));
        let request = expect_push(&mut session, 2);
        respond(&mut session, &request, 503, json!({"error": "no", "code": code}));
        assert_eq!(push.await.unwrap_err().code(), expected);
    }
    let error = queues.push("q", "x".repeat(MAX_MESSAGE_BYTES), patient_push()).await.unwrap_err();
    assert_eq!(error.code(), "body_too_large");
}

#[tokio::test]
async fn pushes_keep_their_order_at_the_first_connect_and_later() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("order"));
    let push = |number| start(queues.push(&queue.name, number, patient_push()));
    let mut pushes = Vec::from_iter((0..300).map(push));
    pushes.remove(0).await.unwrap();
    pushes.extend((300..600).map(push));
    // A future that is not polled delays no other.
    for push in pushes.into_iter().rev() {
        push.await.unwrap();
    }
    assert_eq!(queue.pop_payloads("batch=1000"), numbers(0..600));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pushes_keep_their_order_across_a_reconnect() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let push = |number| start(queues.push("q", number, patient_push()));
    let (first, second) = (push(1), push(2));
    let pop = start(queues.pop("q", PopOptions::default()));
    let (mut old, _) = fake.accept();
    let [one, two] = [1, 2].map(|payload| expect_push(&mut old, payload));
    let popped = old.expect("request");
    old.send(json!({"op": "reconnect"}));
    respond(&mut old, &popped, 200, json!({"messages": []}));
    pop.await.unwrap();

    let third = push(3);
    let (mut new, again) = std::thread::scope(|scope| {
        let next = scope.spawn(|| {
            let (mut new, _) = fake.accept();
            let again = expect_push(&mut new, 1);
            (new, again)
        });
        // Until this ping, the client had time to send the third push too early.
        let ping = old.next_ping();
        old.confirm(&ping);
        reject(&mut old, &one, 503, "ephemeral_unavailable");
        reject(&mut old, &two, 503, "ephemeral_unavailable");
        next.join().unwrap()
    });
    // The others would overtake a push that is rejected again, so they wait for it.
    reject(&mut new, &again, 503, "owner_moved");
    (1..=3).for_each(|payload| accept_push(&mut new, payload));
    tokio::try_join!(first, second, third).unwrap();
    assert_eq!(old.receive(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn lost_push_has_an_unknown_outcome_and_is_not_resent() {
    let broker = broker();
    let ((link, queues), queue) = (link_to(&broker), broker.queue("lost"));
    queues.push(&queue.name, 0, patient_push()).await.unwrap();
    link.set_responses_blocked(true);
    let lost = start(queues.push(&queue.name, 1, patient_push()));
    eventually("the push is stored", || queue.held().0 == 2);
    link.set_blocked(true);
    link.cut();
    assert_matches!(lost.await, Err(Error::OutcomeUnknown(_)));

    let hasty = PushOptions { timeout: Duration::from_millis(20), ..PushOptions::default() };
    assert_matches!(queues.push(&queue.name, "late", hasty).await, Err(Error::Unavailable(_)));
    drop(start(queues.push(&queue.name, "dropped", patient_push())));
    let [second, third] = [2, 3].map(|n| start(queues.push(&queue.name, n, patient_push())));
    link.set_responses_blocked(false);
    link.set_blocked(false);
    tokio::try_join!(third, second).unwrap();
    assert_eq!(queue.pop_payloads("batch=10"), numbers(0..4));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn dropped_pop_loses_nothing_when_it_crosses_its_response() {
    let broker = broker();
    let (link, queues) = link_to(&broker);
    for (auto_ack, has_arrived) in [(true, true), (true, false), (false, true), (false, false)] {
        let queue = broker.queue("crossing");
        let options = PopOptions { auto_ack, ..long_poll() };
        let pop = start(queues.pop(&queue.name, options.clone()));
        eventually("the pop waits", || queue.waiting() == 1);
        link.set_responses_blocked(!has_arrived);
        queue.push(&[json!("kept")]);
        eventually("the pop has the message", || queue.waiting() == 0);
        if has_arrived {
            // This response follows that of the first pop.
            assert!(queues.pop(&queue.name, PopOptions::default()).await.unwrap().is_empty());
        }
        drop(pop);
        link.set_responses_blocked(false);
        let options = PopOptions { wait: Duration::from_secs(20), ..options };
        let messages = queues.pop(&queue.name, options).await.unwrap();
        assert_eq!(payloads(&messages), ["kept"], "autoAck: {auto_ack}, arrived: {has_arrived}");
        assert_eq!(messages[0].attempts, 1);
    }
}

#[tokio::test]
async fn pops_that_lose_a_select_deliver_every_message_once() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("select"));
    let (mut received, deadline) = (Vec::new(), Instant::now() + DEADLINE);
    queues.push_many(&queue.name, 0..50, patient_push()).await.unwrap();
    let other = unique("other");
    for round in 0.. {
        assert!(Instant::now() < deadline, "only {received:?} have arrived");
        let pop = queues.pop(&queue.name, PopOptions { auto_ack: true, ..long_poll() });
        // The rival wins after the pop's response, before it, or not at all.
        let rival = async {
            match round % 3 {
                0 => _ = queues.pop(&other, PopOptions::default()).await,
                1 => tokio::task::yield_now().await,
                _ => sleep(Duration::from_millis(100)).await,
            }
        };
        tokio::select! {
            biased;
            () = rival => {}
            messages = pop => received.extend(payloads(&messages.unwrap())),
        }
        if received.len() == 50 {
            break;
        }
    }
    received.sort_by_key(Value::as_u64);
    assert_eq!(received, numbers(0..50));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn pop_ends_with_a_receipt_or_a_cancellation() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let pop = start(queues.pop("q", long_poll()));
    let (mut session, _) = fake.accept();
    let request = session.expect("request");
    respond(&mut session, &request, 200, one_message(1));
    assert_eq!(payloads(&pop.await.unwrap()), [1]);

    // The receipt rides on this request, which gets no response.
    let hasty = PopOptions { timeout: Duration::from_secs(1), ..PopOptions::default() };
    let pop = start(queues.pop("q", hasty));
    let mut frames = [(); 3].map(|()| session.receive().unwrap());
    frames.sort_by_key(|frame| frame["op"].to_string());
    let [cancellation, receipt, unanswered] = frames;
    assert_eq!([&receipt["op"], &receipt["id"]], [&json!("receipt"), &request["id"]]);
    assert_eq!(cancellation["op"], "cancel-request");
    assert_eq!(cancellation["id"], unanswered["id"]);
    assert_matches!(pop.await, Err(Error::OutcomeUnknown(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiting_pop_continues_on_the_next_session() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let pop = start(queues.pop("q", long_poll()));
    let (mut old, _) = fake.accept();
    let request = old.expect("request");
    old.send(json!({"op": "reconnect"}));
    respond(&mut old, &request, 200, json!({"messages": []}));
    let (mut new, _) = fake.accept();
    let request = new.expect("request");
    respond(&mut new, &request, 200, one_message(1));
    assert_eq!(payloads(&pop.await.unwrap()), [1]);
}

#[test]
#[ignore = "slow"]
fn drain_moves_pushes_and_a_waiting_pop_to_the_next_broker() {
    // The fixture of the database cannot run inside a runtime.
    let cluster = Cluster::start().connected();
    let [stopping, owner] = &cluster.brokers;
    tokio::runtime::Runtime::new().unwrap().block_on(use_queues_during_drain(stopping, owner));
}

async fn use_queues_during_drain(stopping: &Broker, owner: &Broker) {
    let options = Options { shuffle_urls: false, ..Options::default() };
    let queues = Client::new(&[stopping.url(), owner.url()], options).unwrap().ephemeral();
    let [pushed, polled] = [(); 2].map(|()| owner.queue_named(&name_with_owners(2, 1, 2)));
    let pop = start(queues.pop(&polled.name, long_poll()));
    eventually("the pop waits", || polled.waiting() == 1);

    stopping.send_sigterm();
    let (mut count, deadline) = (0, Instant::now() + DEADLINE);
    while stopping.is_running() {
        assert!(Instant::now() < deadline, "the broker does not stop");
        let push = |number| queues.push(&pushed.name, number, patient_push());
        let burst = (count..count + 4).map(push);
        futures_util::future::try_join_all(burst).await.unwrap();
        assert_eq!(pushed.pop_payloads("batch=10&autoAck=true"), numbers(count..count + 4));
        count += 4;
    }
    queues.push(&polled.name, "after", patient_push()).await.unwrap();
    assert_eq!(payloads(&pop.await.unwrap()), ["after"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn token_is_renewed_on_the_session_for_queues() {
    let broker = shared(BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET));
    let count = AtomicUsize::new(0);
    let token_source = Some(TokenSource::new(move || {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let role = if count.fetch_add(1, Relaxed) == 0 { "write-only" } else { "read-write" };
        // The lifetime appears to be 2 s, but no token expires on a slow machine.
        let claims = json!({"role": role, "sub": "ada", "iat": now + 598, "exp": now + 600});
        future::ready(sign_token(Algorithm::HS256, SECRET.as_bytes(), &claims).ok_or("no token"))
    }));
    let client = Client::new(&[broker.url()], Options { token_source, ..Options::default() });
    let (client, name) = (client.unwrap(), unique("renewed"));
    let queues = client.ephemeral();
    let renewed = async {
        while let Err(error) = queues.pop(&name, PopOptions::default()).await {
            assert_eq!(error.code(), "forbidden");
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(DEADLINE, renewed).await.expect("the token is renewed");

    let pop = start(queues.pop(&name, long_poll()));
    client.set_token(&bearer("admin", "bob").replace("Bearer ", "")).unwrap();
    queues.push(&name, 1, patient_push()).await.unwrap();
    assert_eq!(payloads(&pop.await.unwrap()), [1]);

    let error = queues_at(&broker.url()).push(&name, 2, patient_push()).await.unwrap_err();
    assert_matches!(error, Error::Rejected { status: 401, .. });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn queues_have_a_session_of_their_own_which_closes_with_the_client() {
    let fake = FakeBroker::start();
    let connects = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&connects);
    let on_connected: queen_rpc::Callback = Arc::new(move || _ = counter.fetch_add(1, Relaxed));
    let options = Options { on_connected: Some(on_connected), ..Options::default() };
    let client = Client::new(&[&fake.url], options).unwrap();
    let queues = client.ephemeral();
    let push = start(queues.push("q", 1, patient_push()));
    let (mut requests, _) = fake.accept();
    accept_push(&mut requests, 1);
    push.await.unwrap();
    assert_eq!(connects.load(Relaxed), 0);

    let (published, _calls) = tokio::join!(client.publish("t", 2, DEADLINE), async {
        let (mut calls, _) = fake.accept();
        let accept = move || (calls.accept("publish"), calls);
        tokio::task::spawn_blocking(accept).await.unwrap()
    });
    assert_eq!((published, connects.load(Relaxed)), (Ok(()), 1));
    drop((client, queues));
    assert_eq!(requests.receive(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn proxy_without_websockets_is_named_in_the_error() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let hasty = PushOptions { timeout: Duration::from_millis(1), ..PushOptions::default() };
    let _waiting = start(queues.push("q", 1, patient_push()));
    let mut proxy = fake.accept_connection();
    proxy.write_all(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\n\r\n").unwrap();
    // The next attempt shows that the client has read the refusal.
    let _next = fake.accept_connection();
    let error = queues.push("q", 2, hasty).await.unwrap_err();
    assert!(error.to_string().contains("queues need WebSockets, also at a proxy"), "{error}");
}
