//! The defaults of the Rust library. The scripts in `tests/clients/rpc` test those of the others.

use std::assert_matches;
use std::pin::pin;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use std::{env, fs, future};

use futures_util::FutureExt;
use queen_auth::{Algorithm, sign_token};
use queen_rpc::{
    Client, Error, HandlerError, Headers, Options, Request, RequestOptions, TokenSource,
};
use rustix::process::Signal;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::*;
use crate::support::data_dir::{DataDir, signal, signal_and_settle};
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
    assert_matches!(error, Error::Rejected { status: 401, .. }, "{error}");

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
async fn run_drains_at_the_first_signal_and_exits_only_at_a_second_interrupt() {
    if let Ok(queue) = env::var("QUEEN_TEST_WORKER_OF") {
        return run_worker(&queue).await;
    }
    let broker = with_authentication();
    let token = bearer("admin", "ada").replace("Bearer ", "");
    let directory = DataDir::empty();
    let token_file = directory.root().join("token");
    fs::write(&token_file, &token).unwrap();
    let options = Options { token: Some(token.clone()), ..Options::default() };
    let client = Client::new(&[broker.url()], options).unwrap();
    let mut cases = vec![(Signal::INT, true), (Signal::INT, false), (Signal::TERM, false)];
    let deadline = Instant::now() + DEADLINE;
    while let Some((first, is_impatient)) = cases.pop() {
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
        if is_impatient {
            worker.env("QUEEN_TOKEN", "ignored").env("QUEEN_TOKEN_FILE", &token_file);
        }
        let mut worker = Tail(worker.env("QUEEN_TEST_WORKER_OF", &outer).spawn().unwrap());
        let options = RequestOptions { wait_for_responder: true, ..DEADLINE.into() };
        let mut is_late = false;
        let stop = async {
            let caller = calls.recv().await.unwrap();
            let signalled_at = Instant::now();
            signal(worker.0.id(), first);
            // As a launcher does. Signals that are pending together would arrive as one.
            sleep(Duration::from_millis(10)).await;
            signal_and_settle(worker.0.id(), first);
            is_late = signalled_at.elapsed() >= Duration::from_millis(500);
            while !client.members(&outer).await.unwrap().is_empty() {}
            sleep(Duration::from_millis(600)).await;
            signal_and_settle(worker.0.id(), Signal::TERM);
            if is_impatient {
                signal(worker.0.id(), Signal::INT);
            } else {
                let _ = caller.send(7);
            }
            worker.0.wait().unwrap().success()
        };
        let outcome = tokio::join!(client.request::<u32>(&outer, &inner, options), stop);
        // On a busy machine, the repeated signal can be late enough to count as a second interrupt.
        if is_late && !is_impatient && !outcome.1 && Instant::now() < deadline {
            cases.push((first, is_impatient));
            continue;
        }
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
async fn call_with_its_own_timeout_outlasts_a_cancelled_blocking_handler() {
    let broker = broker();
    let client = client_of(&broker);
    let [outer, inner] = ["outer", "inner"].map(unique);
    let (sender, mut calls) = mpsc::unbounded_channel();
    let hold = move |()| {
        let (caller, reply) = tokio::sync::oneshot::channel::<u32>();
        sender.send(caller).unwrap();
        reply
    };
    let _inner = client.serve(&inner, hold, 1).await.unwrap();
    let (request_sender, mut requests) = mpsc::unbounded_channel();
    let (sender, mut outcomes) = mpsc::unbounded_channel();
    let (caller, runtime) = (client.clone(), tokio::runtime::Handle::current());
    let handler = move |request: Request<()>| {
        request_sender.send(request).unwrap();
        let outcome = runtime.block_on(caller.request::<u32>(&inner, (), DEADLINE));
        sender.send(outcome).or(Err("the test has ended"))
    };
    let _outer = client.serve_blocking(&outer, handler, 1).await.unwrap();
    let held = tokio::select! {
        outcome = client.request::<()>(&outer, (), DEADLINE) => panic!("{outcome:?}"),
        held = calls.recv() => held.unwrap(),
    };
    let request = requests.recv().await.unwrap();
    while !request.is_cancelled() {
        sleep(Duration::from_millis(5)).await;
    }
    let _ = held.send(7);
    assert_eq!(outcomes.recv().await, Some(Ok(7)));
}

#[tokio::test]
async fn nested_calls_carry_the_trace_context() {
    let broker = broker();
    let client = client_of(&broker);
    let [plain, blocking, inner] = ["plain", "blocking", "inner"].map(unique);
    let headers_of = |request: Request<()>| future::ready(Ok::<_, Error>(request.headers));
    let _inner = client.serve(&inner, headers_of, 1).await.unwrap();
    let (caller, runtime) = (client.clone(), tokio::runtime::Handle::current());
    let forward = move |headers: Headers| {
        let (caller, inner) = (caller.clone(), inner.clone());
        async move {
            tokio::task::yield_now().await;
            caller
                .request::<Headers>(&inner, (), RequestOptions { headers, ..DEADLINE.into() })
                .await
        }
    };
    let _plain = client.serve(&plain, forward.clone(), 1).await.unwrap();
    let forward = move |headers: Headers| runtime.block_on(forward(headers));
    let _blocking = client.serve_blocking(&blocking, forward, 1).await.unwrap();
    let cases = include_str!("../../../clients/rpc/trace_rules.json");
    for [parent, own, expected] in serde_json::from_str::<Vec<[Headers; 3]>>(cases).unwrap() {
        for service in [&plain, &blocking] {
            let options = RequestOptions { headers: parent.clone(), ..DEADLINE.into() };
            assert_eq!(client.request::<Headers>(service, &own, options).await.unwrap(), expected);
        }
    }
}

#[tokio::test]
async fn run_fails_only_if_a_rejected_token_cannot_be_renewed() {
    let (broker, directory) = (with_authentication(), DataDir::empty());
    let path = directory.root().join("token");
    assert!(TokenSource::from_file(&path).is_err());
    fs::write(&path, "invalid").unwrap();
    let token_source = Some(TokenSource::from_file(&path).unwrap());
    let client =
        Client::new(&[broker.url()], Options { token_source, ..Options::default() }).unwrap();
    let renew = async {
        assert_eq!(client.members("q").await.unwrap_err().code(), "unauthorized");
        fs::write(&path, bearer("admin", "ada").replace("Bearer ", "") + "\n").unwrap();
        while client.members("q").await.is_err() {}
    };
    tokio::select! {
        biased;
        result = client.run() => panic!("{result:?}"),
        renewed = timeout(DEADLINE, renew) => renewed.unwrap(),
    }

    let options = Options { token: Some("invalid".to_owned()), ..Options::default() };
    let client = Client::new(&[broker.url()], options).unwrap();
    let (result, _) = tokio::join!(timeout(DEADLINE, client.run()), client.members("q"));
    let error = result.unwrap().unwrap_err();
    assert!(error.to_string().contains("QUEEN_TOKEN_FILE"), "{error}");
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
        sleep(Duration::from_millis(100)).await;
    }
}
