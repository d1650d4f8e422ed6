//! The defaults of the Rust library. The scripts in `tests/clients/rpc` test those of the others.

use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use std::{env, future};

use futures_util::FutureExt;
use queen_auth::{Algorithm, sign_token};
use queen_rpc::{Client, Error, HandlerError, Options, Request, RequestOptions, TokenSource};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::*;
use crate::support::data_dir::signal;
use crate::support::token::{SECRET, bearer};
use crate::support::unique;

fn client_of(broker: &Broker) -> Client {
    Client::new(&[broker.url()], Options::default()).unwrap()
}

fn with_authentication() -> Arc<Broker> {
    shared(BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET))
}

/// The worker process of the next test. Its handler forwards each call to the test.
async fn run_worker(queue: &str) {
    let url = env::var("QUEEN_URL").unwrap();
    let explicit = Client::new(&[url], Options::default()).unwrap();
    let error = explicit.request::<()>(queue, (), DEADLINE).await.unwrap_err();
    assert!(matches!(error, Error::Rejected { status: 401, .. }), "{error}");

    let client = Client::from_env(Options::default()).unwrap();
    let caller = client.clone();
    let handler = move |queue: String| {
        let caller = caller.clone();
        async move { caller.request::<Value>(&queue, (), RequestOptions::default()).await }
    };
    // The signal handlers must be in place before the first call.
    let mut run = pin!(client.run());
    assert!(run.as_mut().now_or_never().is_none());
    let _service = client.serve(queue, handler, 1).await.unwrap();
    run.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn run_drains_at_the_first_signal_and_exits_at_the_second() {
    if let Ok(queue) = env::var("QUEEN_TEST_WORKER_OF") {
        return run_worker(&queue).await;
    }
    let broker = with_authentication();
    let token = bearer("admin", "ada").replace("Bearer ", "");
    let options = Options { token: Some(token.clone()), ..Options::default() };
    let client = Client::new(&[broker.url()], options).unwrap();
    for is_impatient in [false, true] {
        let [outer, inner] = ["outer", "inner"].map(unique);
        let (sender, mut calls) = mpsc::unbounded_channel();
        let handler = move |()| {
            let (caller, reply) = tokio::sync::oneshot::channel::<u32>();
            sender.send(caller).unwrap();
            reply
        };
        let _service = client.serve(&inner, handler, 1).await.unwrap();
        let mut worker = Command::new(env::current_exe().unwrap());
        worker.arg("run_drains_at_the_first_signal").stdout(Stdio::null());
        worker.env("QUEEN_URL", broker.url()).env("QUEEN_TOKEN", &token);
        let mut worker = Tail(worker.env("QUEEN_TEST_WORKER_OF", &outer).spawn().unwrap());
        let options = RequestOptions { wait_for_responder: true, ..DEADLINE.into() };
        let stop = async {
            let caller = calls.recv().await.unwrap();
            signal(worker.0.id(), Signal::TERM);
            while !client.members(&outer).await.unwrap().is_empty() {}
            if is_impatient {
                signal(worker.0.id(), Signal::INT);
            } else {
                caller.send(7).unwrap();
            }
            worker.0.wait().unwrap().success()
        };
        let outcome = tokio::join!(client.request::<u32>(&outer, &inner, options), stop);
        assert_eq!(
            outcome,
            if is_impatient { (Err(Error::WorkerLost), false) } else { (Ok(7), true) }
        );
    }
}

#[tokio::test]
async fn calls_inherit_the_deadline_unless_they_outlive_the_handler() {
    let broker = broker();
    let client = client_of(&broker);
    let [outer, inner] = ["outer", "inner"].map(unique);
    let seconds_left = |request: Request<()>| {
        future::ready(Ok::<_, HandlerError>((request.deadline - Instant::now()).as_secs()))
    };
    let _inner = client.serve(&inner, seconds_left, 1).await.unwrap();
    let caller = client.clone();
    let handler = move |()| {
        let (caller, inner) = (caller.clone(), inner.clone());
        async move {
            let inherited: u64 = caller.request(&inner, (), RequestOptions::default()).await?;
            let own: u64 = caller.request(&inner, (), Duration::from_secs(200)).await?;
            let task = async move { caller.request(&inner, (), RequestOptions::default()).await };
            Ok::<[u64; 3], HandlerError>([inherited, own, tokio::spawn(task).await??])
        }
    };
    let _outer = client.serve(&outer, handler, 1).await.unwrap();
    let [inherited, own, spawned]: [u64; 3] =
        client.request(&outer, (), Duration::from_secs(100)).await.unwrap();
    assert!((50..=100).contains(&inherited) && own > 100 && spawned <= 5);
}

#[tokio::test]
async fn cancelling_a_blocking_handler_cancels_its_calls_but_allows_cleanup() {
    let broker = broker();
    let client = client_of(&broker);
    let [outer, inner] = ["outer", "inner"].map(unique);
    let (sender, mut started) = mpsc::unbounded_channel();
    let hang_if = move |hangs: bool| {
        sender.send(()).unwrap();
        async move { if hangs { future::pending().await } else { Ok::<(), HandlerError>(()) } }
    };
    let _inner = client.serve(&inner, hang_if, 1).await.unwrap();
    let (sender, mut outcomes) = mpsc::unbounded_channel();
    let (caller, runtime) = (client.clone(), tokio::runtime::Handle::current());
    let handler = move |()| {
        let call = |hangs, options| runtime.block_on(caller.request::<()>(&inner, hangs, options));
        let default = RequestOptions::default;
        let outcomes =
            [call(true, default()), call(false, default()), call(false, DEADLINE.into())];
        sender.send(outcomes).or(Err("the test has ended"))
    };
    let _outer = client.serve_blocking(&outer, handler, 1).await.unwrap();
    tokio::select! {
        outcome = client.request::<()>(&outer, (), DEADLINE) => panic!("{outcome:?}"),
        _ = started.recv() => {}
    }
    assert_eq!(outcomes.recv().await, Some([Err(Error::Cancelled), Err(Error::Cancelled), Ok(())]));
}

#[tokio::test]
async fn undecodable_payload_is_an_error_of_the_caller() {
    let (broker, queue) = (broker(), unique("square"));
    let client = client_of(&broker);
    let square = |n: u32| future::ready(Ok::<_, HandlerError>(n * n));
    let _service = client.serve(&queue, square, 1).await.unwrap();
    let outcome = client.request::<u32>(&queue, "two", DEADLINE).await;
    let Err(Error::Handler(error)) = outcome else { panic!("{outcome:?}") };
    assert_eq!(error.code.as_deref(), Some("invalid_payload"));
}

#[tokio::test]
async fn token_source_is_retried_and_renews_the_session() {
    let (broker, queue) = (with_authentication(), unique("subject"));
    let count = AtomicUsize::new(0);
    let token_source = TokenSource::new(move || {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
        let number = count.fetch_add(1, Relaxed);
        // The lifetime appears to be 2 s, but no token expires on a slow machine.
        let claims =
            json!({"role": "admin", "sub": number.to_string(), "iat": now + 598, "exp": now + 600});
        let token = sign_token(Algorithm::HS256, SECRET.as_bytes(), &claims).unwrap();
        future::ready(if number == 0 { Err("the issuer is down") } else { Ok(token) })
    });
    let options = Options { token_source: Some(token_source), ..Options::default() };
    let client = Client::new(&[broker.url()], options).unwrap();
    let subject = |request: Request<()>| future::ready(request.subject.ok_or("no subject"));
    let _service = client.serve(&queue, subject, 1).await.unwrap();
    let subject = async || client.request::<String>(&queue, (), DEADLINE).await.unwrap();
    let (first, deadline) = (subject().await, Instant::now() + DEADLINE);
    while subject().await == first {
        assert!(Instant::now() < deadline, "the token is not renewed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
