//! The Rust library's requests when a broker fails, stops, falls behind or is too old.

use std::assert_matches;
use std::future;
use std::io::Read;
use std::time::Duration;

use futures_util::future::try_join_all;
use queen_rpc::{
    Client, EphemeralQueues, Error, HandlerError, Options, PopOptions, PushOptions, QueueMessage,
};

use super::fake_broker::{FakeBroker, MAX_MESSAGE_BYTES};
use super::rust_queues::{
    accept_push, expect_push, long_poll, one_message, patient_push, payloads, queues_at, reject,
    respond, start,
};
use super::*;
use crate::support::queue::numbers;
use crate::support::token::{SECRET, bearer};
use crate::support::unique;

const REQUESTS_MAX: u32 = 128;

/// The client tries the brokers in this order.
fn two_brokers() -> ([FakeBroker; 2], EphemeralQueues) {
    let fakes = [(); 2].map(|()| FakeBroker::start());
    let options = Options { shuffle_urls: false, ..Options::default() };
    let client = Client::new(&fakes.each_ref().map(|fake| &fake.url), options).unwrap();
    (fakes, client.ephemeral())
}

fn hasty_push() -> PushOptions {
    PushOptions { timeout: Duration::from_millis(20), ..PushOptions::default() }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn outage_moves_pushes_to_the_next_url_in_order() {
    for code in ["ephemeral_unavailable", "ephemeral_forward_failed"] {
        let ([failing, next], queues) = two_brokers();
        let push = |number| start(queues.push("q", number, patient_push()));
        let (first, second) = (push(1), push(2));
        let (mut old, _) = failing.accept();
        for request in [1, 2].map(|payload| expect_push(&mut old, payload)) {
            reject(&mut old, &request, 503, code);
        }
        assert_eq!(old.receive(), None, "{code}");
        let third = push(3);
        let (mut new, _) = next.accept();
        (1..=3).for_each(|payload| accept_push(&mut new, payload));
        tokio::try_join!(first, second, third).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unknown_outcome_moves_only_later_pushes_to_the_next_url() {
    for has_response in [true, false] {
        let ([failing, next], queues) = two_brokers();
        let push = start(queues.push("q", 1, patient_push()));
        let (mut old, _) = failing.accept();
        if has_response {
            let request = expect_push(&mut old, 1);
            reject(&mut old, &request, 503, "outcome_unknown");
            assert_matches!(push.await, Err(Error::OutcomeUnknown(_)));
        } else {
            accept_push(&mut old, 1);
            push.await.unwrap();
            // On a slow machine, a push can time out before it is written.
            while let Err(Error::Unavailable(_)) = queues.push("q", 1, hasty_push()).await {}
            expect_push(&mut old, 1);
        }
        let push = start(queues.push("q", 2, patient_push()));
        assert_eq!(old.receive(), None, "has a response: {has_response}");
        accept_push(&mut next.accept().0, 2);
        push.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn rejection_that_another_broker_would_repeat_keeps_the_url() {
    let ([first, _other], queues) = two_brokers();
    let push = start(queues.push("q", 1, patient_push()));
    let (mut session, _) = first.accept();
    for (status, code) in [(503, "owner_moved"), (429, "overloaded"), (429, "rate_limited")] {
        let request = expect_push(&mut session, 1);
        reject(&mut session, &request, status, code);
    }
    accept_push(&mut session, 1);
    push.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiting_pop_leaves_a_retired_session_and_ignores_its_late_response() {
    let ([stopping, next], queues) = two_brokers();
    let pop = start(queues.pop("q", PopOptions { wait: 4 * DEADLINE, ..long_poll() }));
    let (mut old, _) = stopping.accept();
    let request = old.expect("request");
    old.send(json!({"op": "reconnect"}));
    assert_eq!(old.expect("cancel-request")["id"], request["id"]);
    let (mut new, _) = next.accept();
    let again = new.expect("request");

    // The cancellation has returned this message to its queue.
    respond(&mut old, &request, 200, one_message("returned"));
    assert_eq!(old.receive(), None);
    let _ = old.socket.flush();
    // The client closes the socket when it has read everything.
    old.socket.get_mut().read_to_end(&mut Vec::new()).unwrap();
    respond(&mut new, &again, 200, one_message("delivered"));
    assert_eq!(payloads(&pop.await.unwrap()), ["delivered"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn waiting_pop_is_empty_if_the_only_broker_stops() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let push = start(queues.push("q", 1, patient_push()));
    let (mut session, _) = fake.accept();
    accept_push(&mut session, 1);
    push.await.unwrap();
    let options = PopOptions { wait: Duration::from_millis(500), timeout: DEADLINE, ..long_poll() };
    let pop = start(queues.pop("q", options));
    let request = session.expect("request");
    session.send(json!({"op": "reconnect"}));
    respond(&mut session, &request, 200, json!({"messages": []}));
    assert!(pop.await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn unanswered_requests_are_resent_only_after_drained() {
    for is_drained in [true, false] {
        let fake = FakeBroker::start();
        let queues = queues_at(&fake.url);
        let push = |number| start(queues.push("q", number, patient_push()));
        let [first, second, third] = [1, 2, 3].map(push);
        let pop = start(queues.pop("q", long_poll()));
        let (mut old, _) = fake.accept();
        accept_push(&mut old, 1);
        for _unanswered in 0..3 {
            old.expect("request");
        }
        if is_drained {
            old.send(json!({"op": "drained"}));
        }
        old.socket.close(None).unwrap();
        assert_eq!(old.receive(), None);
        first.await.unwrap();

        let fourth = push(4);
        let (mut new, _) = fake.accept();
        if is_drained {
            (2..=3).for_each(|payload| accept_push(&mut new, payload));
            let request = new.expect("request");
            respond(&mut new, &request, 200, one_message(1));
            assert_eq!(payloads(&pop.await.unwrap()), [1]);
            tokio::try_join!(second, third).unwrap();
        } else {
            for outcome in [second.await, third.await, pop.await.map(drop)] {
                assert_matches!(outcome, Err(Error::OutcomeUnknown(_)));
            }
        }
        accept_push(&mut new, 4);
        fourth.await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn requests_beyond_the_limit_wait_in_order_and_delay_no_consumer() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let push = |number| start(queues.push("q", number, patient_push()));
    let pushes = Vec::from_iter((0..3 * REQUESTS_MAX).map(push));
    let (mut session, _) = fake.accept();
    let sent = Vec::from_iter((0..REQUESTS_MAX).map(|payload| expect_push(&mut session, payload)));

    let handler = |_: QueueMessage| future::ready(Ok::<_, HandlerError>(()));
    let consumers = (start(queues.pop("a", long_poll())), start(queues.work("b", handler, 1)));
    for queue in ["queue=a", "queue=b"] {
        let request = session.expect("request");
        assert!(request["name"].as_str().unwrap().contains(queue), "{request}");
    }
    drop(consumers);
    drop(start(queues.push("q", "dropped", patient_push())));
    let error = queues.push("q", "late", hasty_push()).await.unwrap_err();
    assert_eq!(error, Error::Unavailable("not sent, because 128 requests are in progress".into()));

    // The slots that these free must not go to later pushes.
    sent.iter().for_each(|request| reject(&mut session, request, 429, "overloaded"));
    (0..3 * REQUESTS_MAX).for_each(|payload| accept_push(&mut session, payload));
    try_join_all(pushes).await.unwrap();
}

/// Behaves as release 0.8.0, which closes a session at its first `request` frame.
fn act_as_old_broker(fake: &FakeBroker) {
    let (mut session, connect) = fake.accept_socket();
    session.send(json!({"op": "result", "id": connect["id"], "status": 200,
        "maxMessageBytes": MAX_MESSAGE_BYTES}));
    session.receive();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn broker_without_requests_is_skipped_or_needs_an_upgrade() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let push = start(queues.push("q", 1, patient_push()));
    act_as_old_broker(&fake);
    let error = push.await.unwrap_err();
    assert_eq!(error.code(), "unsupported_version", "{error}");
    assert!(error.to_string().contains("upgrade the broker"), "{error}");

    let ([old, upgraded], queues) = two_brokers();
    let push = start(queues.push("q", 1, patient_push()));
    act_as_old_broker(&old);
    let (mut session, _) = upgraded.accept();
    accept_push(&mut session, 1);
    push.await.unwrap();
}

#[tokio::test]
async fn renewals_between_pushes_lose_and_reorder_none() {
    let broker = shared(BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET));
    let token = |subject: &str| bearer("read-write", subject).replace("Bearer ", "");
    let options = Options { token: Some(token("first")), ..Options::default() };
    let client = Client::new(&[broker.url()], options).unwrap();
    let (queues, name) = (client.ephemeral(), unique("renewed"));
    let mut pushes = Vec::new();
    for number in 0..500 {
        pushes.push(start(queues.push(&name, number, patient_push())));
        if number % 50 == 49 {
            pushes.remove(0).await.unwrap();
            client.set_token(&token(&number.to_string())).unwrap();
        }
    }
    try_join_all(pushes).await.unwrap();
    let all = PopOptions { batch: 1000, timeout: DEADLINE, ..PopOptions::default() };
    assert_eq!(payloads(&queues.pop(&name, all).await.unwrap()), numbers(0..500));
}
