//! The workers of the Rust library for ephemeral queues.

use std::assert_matches;
use std::future;
use std::sync::Mutex;
use std::time::Duration;

use queen_rpc::{
    EphemeralQueues, Error, HandlerError, PushOptions, QueueMessage, Service, WorkOptions,
};
use serde_json::value::RawValue;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use super::fake_broker::FakeBroker;
use super::rust_queues::{one_message, queues_at, respond, start};
use super::*;
use crate::support::eventually;
use crate::support::queue::numbers;

/// A running handler, which returns the result that the test sends.
struct Job {
    message: QueueMessage<u64>,
    result: oneshot::Sender<Result<(), String>>,
}

impl Job {
    fn complete(self) -> u64 {
        self.result.send(Ok(())).unwrap();
        self.message.payload
    }
}

struct Jobs(mpsc::UnboundedReceiver<Job>);

impl Jobs {
    async fn start(
        queues: &EphemeralQueues,
        queue: &Queue,
        options: impl Into<WorkOptions>,
    ) -> (Service, Jobs) {
        let (sender, jobs) = mpsc::unbounded_channel();
        let handler = move |message| {
            let (result, handled) = oneshot::channel();
            let _ = sender.send(Job { message, result });
            async { handled.await.unwrap_or(Ok(())) }
        };
        (queues.work(&queue.name, handler, options).await.unwrap(), Jobs(jobs))
    }

    async fn next(&mut self) -> Job {
        timeout(DEADLINE, self.0.recv()).await.expect("a job starts").unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn worker_leases_only_the_messages_that_it_can_start() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("slots"));
    queue.push(&numbers(0..6));
    let options = WorkOptions { group: Some("g".to_owned()), ..WorkOptions::from(3) };
    let (worker, mut jobs) = Jobs::start(&queues, &queue, options).await;
    let running = [jobs.next().await, jobs.next().await, jobs.next().await];
    let [first, rest @ ..] = running;
    assert_eq!(first.complete(), 0);
    let fourth = jobs.next().await;
    let left = queue.pop("group=g&batch=10");
    assert_eq!(crate::support::queue::payloads(&left), [4, 5]);

    assert_eq!((rest.map(Job::complete), fourth.complete()), ([1, 2], 3));
    worker.close().await;
    queue.ack(Some("g"), &left);
    assert_eq!(queue.held().0, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn failed_jobs_run_again_up_to_the_retry_limit() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("retry"));
    queue.configure(json!({"retryLimit": 2}));
    queue.push(&[json!("fail"), json!("panic"), json!("late panic"), json!("hang"), json!("ok")]);
    queue.push(&[json!(["no string"])]);
    let attempts = Arc::new(Mutex::new(Vec::new()));
    let seen = Arc::clone(&attempts);
    let handler = move |job: QueueMessage<String>| {
        seen.lock().unwrap().push(format!("{} {}", job.payload, job.attempts));
        async move {
            if job.payload == "late panic" {
                tokio::task::yield_now().await;
            }
            match (&*job.payload, job.attempts) {
                ("fail", 1) => Err("out of stock"),
                ("panic" | "late panic", 1) => panic!("a test of a panic"),
                ("hang", 1) => future::pending().await,
                _ => Ok(()),
            }
        }
    };
    let options = WorkOptions { timeout: Some(Duration::from_millis(50)), ..WorkOptions::from(8) };
    let worker = queues.work(&queue.name, handler, options).await.unwrap();
    eventually("the jobs have ended", || attempts.lock().unwrap().len() == 9);
    eventually("the invalid job is dropped", || queue.drops("retry") == 1);
    worker.close().await;
    let mut attempts = attempts.lock().unwrap().clone();
    attempts.sort();
    let expected = "fail 1,fail 2,hang 1,hang 2,late panic 1,late panic 2,ok 1,panic 1,panic 2";
    assert_eq!(attempts.join(","), expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn close_finishes_the_running_jobs_and_takes_no_other() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("close"));
    queue.push(&numbers(0..1));
    let (worker, mut jobs) = Jobs::start(&queues, &queue, 2).await;
    let running = jobs.next().await;
    eventually("the worker waits for a second job", || queue.waiting() == 1);
    let closing = tokio::spawn(worker.close());
    eventually("the pop is cancelled", || queue.waiting() == 0);
    queue.push(&numbers(1..2));
    assert!(!closing.is_finished());
    running.complete();
    closing.await.unwrap();
    let left = queue.pop_one("batch=10");
    assert_eq!((&left.payload, left.attempts), (&json!(1), 1));
    assert_eq!(queue.held().0, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn close_cancels_the_jobs_at_its_limit_and_returns_their_messages() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("limit"));
    queue.configure(json!({"leaseSeconds": 3600}));
    queue.push(&numbers(0..1));
    let (worker, mut jobs) = Jobs::start(&queues, &queue, 1).await;
    let mut running = jobs.next().await;
    worker.close_within(Duration::from_millis(1)).await;
    timeout(DEADLINE, running.result.closed()).await.expect("the handler is dropped");
    assert_eq!(queue.pop_one("wait=true").id, running.message.id);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn handler_can_close_its_own_worker() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("own"));
    let slot = Arc::new(Mutex::new(None::<Service>));
    let taken = Arc::clone(&slot);
    let handler = move |_: QueueMessage| {
        let worker = taken.lock().unwrap().take();
        async {
            worker.expect("one job").close().await;
            Ok::<_, HandlerError>(())
        }
    };
    let worker = queues.work(&queue.name, handler, 1).await.unwrap();
    *slot.lock().unwrap() = Some(worker);
    queue.push(&numbers(0..2));
    eventually("the first job is acked", || queue.held().0 == 1);
    assert_eq!(queue.pop_payloads("batch=10"), [1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn worker_repeats_its_ack_and_its_pop_after_a_lost_session() {
    let fake = FakeBroker::start();
    let queues = queues_at(&fake.url);
    let handler = |_: QueueMessage| future::ready(Ok::<_, HandlerError>(()));
    let starting = start(queues.work("q", handler, 1));
    let (mut session, _) = fake.accept();
    let first_pop = session.expect("request");
    respond(&mut session, &first_pop, 200, one_message(1));
    let _worker = starting.await.unwrap();
    let [ack, pop] = [(); 2].map(|()| session.expect("request"));
    assert_eq!(ack["payload"], json!({"queue": "q", "acks": [{"id": "e:1"}]}));
    assert!(pop["name"].as_str().unwrap().contains("pop?batch=1&"), "{pop}");

    drop(session);
    let (mut session, _) = fake.accept();
    let bodies = [(); 2].map(|()| session.expect("request")["payload"].clone());
    assert!(bodies.contains(&ack["payload"]) && bodies.contains(&Value::Null), "{bodies:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn job_that_outlasts_its_lease_does_not_start_again_on_its_worker() {
    let broker = broker();
    let (queues, queue) = (queues_at(&broker.url()), broker.queue("lease"));
    queue.configure(json!({"leaseSeconds": 1, "retryLimit": 1000}));
    queue.push(&numbers(0..1));
    let (_worker, mut jobs) = Jobs::start(&queues, &queue, 2).await;
    let slow = jobs.next().await;
    // An ack that names the second delivery finds its lease only once that has begun.
    let second_delivery = json!({"queue": queue.name,
        "acks": [{"id": slow.message.id, "attempts": 2, "status": "retry"}]});
    eventually("the message is delivered again", || {
        let results = queue.post("/api/v1/ephemeral/ack", &second_delivery).json();
        results["results"][0]["outcome"] == "redelivered"
    });
    queue.push(&numbers(1..2));
    assert_eq!([jobs.next().await.complete(), slow.complete()], [1, 0]);
}

#[tokio::test]
async fn work_fails_for_an_invalid_name_or_concurrency() {
    let broker = broker();
    let queues = queues_at(&broker.url());
    let handler = |_: QueueMessage| future::ready(Ok::<_, HandlerError>(()));
    let error = queues.work(&"x".repeat(600), handler, 1).await.err();
    assert_matches!(error, Some(Error::Rejected { status: 400, .. }));
    assert_matches!(queues.work("q", handler, 0).await.err(), Some(Error::Invalid(_)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn payload_that_cannot_be_decoded_fails_only_its_own_job() {
    #[derive(serde::Deserialize)]
    #[serde(from = "f64")]
    struct Positive;
    impl From<f64> for Positive {
        fn from(number: f64) -> Positive {
            assert!(number > 0.0, "a test of a panic");
            Positive
        }
    }

    let broker = broker();
    let queues = queues_at(&broker.url());
    // The first panics, and the second would be rounded.
    for invalid in ["-1", "123456789012345678901234567891"] {
        let queue = broker.queue("decode");
        queue.configure(json!({"retryLimit": 1}));
        let payloads = ["1", invalid, "2"].map(|json| RawValue::from_string(json.into()).unwrap());
        queues.push_many(&queue.name, payloads, PushOptions::default()).await.unwrap();
        let handler = |_: QueueMessage<Positive>| future::ready(Ok::<_, HandlerError>(()));
        let _worker = queues.work(&queue.name, handler, 3).await.unwrap();
        eventually("the jobs have ended", || queue.held().0 == 0);
        assert_eq!(queue.drops("retry"), 1, "{invalid}");
    }
}
