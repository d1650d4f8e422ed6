//! The calls that wait in a library after `overloaded`.

use std::ops::Range;
use std::time::Duration;

use queen_rpc::{Client, Error, Options, RequestOptions};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::fake_broker::{FakeSession, each_fake};
use super::*;

/// Half of it outlasts any test, so no call is sent merely because it is due.
const HOURS: Duration = Duration::from_secs(7200);
/// The smallest window of a waiting list.
const WINDOW_MIN: usize = 64;

fn start_calls(client: &mut Driver, service: &str, payloads: Range<u32>) -> Vec<u64> {
    let timeout_ms = HOURS.as_millis() as u64;
    client.start_all(payloads.map(|it| command("request", service, it).timeout_ms(timeout_ms)))
}

fn expect_calls(session: &mut FakeSession, count: usize) -> Vec<Value> {
    (0..count).map(|_| session.expect("call")).collect()
}

#[test]
fn rust_calls_and_streams_outlast_a_backlog_that_another_client_has_filled() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_QUEUE_MAX_LENGTH", 100).start();
    let (runtime, queue) = (Runtime::new().unwrap(), broker.queue("batch"));
    let _context = runtime.enter();
    let new_client = || Client::new(&[broker.url()], Options::default()).unwrap();
    let (other, caller) = (new_client(), new_client());
    let patient = || {
        let mut options = RequestOptions::from(HOURS);
        options.wait_for_responder = true;
        options
    };
    let start = |client: &Client, payloads: Range<u32>| -> JoinSet<()> {
        let calls = payloads.map(|payload| {
            let (client, service) = (client.clone(), queue.name.clone());
            let options = patient();
            async move {
                let reply: Result<u32, Error> = if payload.is_multiple_of(2) {
                    client.request(&service, payload, options).await
                } else {
                    let parts = client.request_stream(&service, payload, options).await;
                    parts.unwrap().next().await.unwrap()
                };
                assert_eq!(reply, Ok(payload));
            }
        });
        calls.collect()
    };
    let first = start(&other, 0..100);
    wait_for_backlog(&queue, 100);
    let (cancelled, batch) = (start(&caller, 0..500), start(&caller, 0..2000));
    let late = patient().max_wait(Duration::from_millis(50));
    runtime.block_on(async {
        caller.members(&queue.name).await.unwrap();
        let outcome = caller.request::<u32>(&queue.name, 0, late).await;
        assert_eq!(outcome, Err(Error::ServiceOverloaded));
        drop(cancelled);
        let echo = |payload: u32| async move { Ok::<_, Error>(payload) };
        let _service = other.serve(&queue.name, echo, 8).await.unwrap();
        for calls in [first, batch] {
            timeout(DEADLINE, calls.join_all()).await.unwrap();
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn rejected_batch_does_not_wait_for_calls_to_another_service() {
    each_fake(|fake, client| {
        start_calls(client, "slow", 0..200);
        let (mut session, _) = fake.accept();
        expect_calls(&mut session, 200);
        let tags = start_calls(client, "q", 0..1000);
        for call in expect_calls(&mut session, tags.len()) {
            session.fail(&call, 429, "overloaded");
        }
        // These are resent although no call has ended.
        for call in expect_calls(&mut session, WINDOW_MIN) {
            session.echo(&call);
        }
        for _ in WINDOW_MIN..tags.len() {
            let call = session.expect("call");
            session.echo(&call);
        }
        for (payload, tag) in tags.into_iter().enumerate() {
            assert_eq!(client.wait(tag), payload);
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn rejected_call_moves_to_the_next_session() {
    each_fake(|fake, client| {
        start_calls(client, "q", 0..200);
        let (mut session, _) = fake.accept();
        expect_calls(&mut session, 200);
        let tags = start_calls(client, "q", 200..201);
        let call = session.expect("call");
        session.fail(&call, 429, "overloaded");
        session.synchronize(client);
        drop(session);
        let (mut session, _) = fake.accept();
        let call = session.expect("call");
        session.echo(&call);
        assert_eq!(client.wait(tags[0]), 200);
    });
}
