//! Routing keys, wait limits and the wildcard warning of the Rust library.

use std::assert_matches;
use std::fs::{self, File};
use std::time::Duration;

use queen_rpc::{Client, Error, Options, Request, RequestOptions, ServeOptions, Service};
use tokio::runtime::Runtime;
use tokio::time::timeout;
use tungstenite::Message;

use super::deploys::start_cluster;
use super::fake_broker::{FakeBroker, FakeSession, TEMPORARY_ERRORS};
use super::*;
use crate::support::data_dir::DataDir;
use crate::support::poll::sleep;
use crate::support::queue::name_with_owners;
use crate::support::{eventually, unique, wait_until_formed};

const WORKERS: usize = 8;
const KEYS: usize = 1000;

fn client_of(url: String) -> Client {
    Client::new(&[url], Options::default()).unwrap()
}

fn with_key(key: impl ToString) -> RequestOptions {
    RequestOptions::from(DEADLINE).routing_key(key.to_string())
}

/// Starts a worker that replies with its `index`.
async fn serve(client: &Client, service: &str, index: usize, options: ServeOptions) -> Service {
    client.serve(service, move |()| async move { Ok::<_, Error>(index) }, options).await.unwrap()
}

/// Makes one call at a time, so that the workers are idle.
async fn worker_of_each_key(client: &Client, service: &str, keys: usize) -> Vec<usize> {
    let mut workers = Vec::new();
    for key in 0..keys {
        workers.push(client.request(service, (), with_key(key)).await.unwrap());
    }
    workers
}

#[tokio::test]
async fn each_key_keeps_one_worker_for_calls_and_streams() {
    let (broker, service) = (broker(), unique("keys"));
    let client = client_of(broker.url());
    let mut services = Vec::new();
    for index in 0..WORKERS {
        // Random instances would miss the shares by chance.
        let options = ServeOptions { instance: Some(format!("worker-{index}")), ..4.into() };
        services.push(serve(&client, &service, index, options).await);
    }
    let workers = worker_of_each_key(&client, &service, KEYS).await;
    for index in 0..WORKERS {
        let keys = workers.iter().filter(|&&worker| worker == index).count();
        assert!((80..=180).contains(&keys), "worker {index} has {keys} keys");
    }
    for (key, &worker) in workers.iter().enumerate().rev() {
        let options = with_key(key).max_wait(DEADLINE);
        let reply = client.request(&service, (), options.clone()).await;
        let mut parts = client.request_stream(&service, (), options).await.unwrap();
        assert_eq!([Some(reply), parts.next().await], [Some(Ok(worker)), Some(Ok(worker))]);
    }
}

#[test]
fn rolling_restart_moves_no_key() {
    let mut cluster = start_cluster();
    let runtime = Runtime::new().unwrap();
    // The restarted brokers are members 4 to 6, so the service moves.
    let service = name_with_owners(1, 5, 6);
    let urls = cluster.brokers.each_ref().map(Broker::url);
    let new_client = || Client::new(&urls, Options::default()).unwrap();
    let start = |index| runtime.block_on(serve(&new_client(), &service, index, 4.into()));
    let _services = Vec::from_iter((0..WORKERS).map(start));
    let caller = new_client();
    let expected = runtime.block_on(worker_of_each_key(&caller, &service, KEYS));
    for index in 0..cluster.brokers.len() {
        cluster.brokers[index].terminate();
        cluster.brokers[index] = cluster.brokers[index].restart();
        wait_until_formed(&cluster.brokers.each_ref());
        eventually("each worker is registered once", || {
            runtime.block_on(caller.members(&service)).is_ok_and(|all| all.len() == WORKERS)
        });
        assert_eq!(runtime.block_on(worker_of_each_key(&caller, &service, KEYS)), expected);
    }
}

#[tokio::test]
async fn handlers_neither_see_nor_pass_on_the_key() {
    let broker = broker();
    let client = client_of(broker.url());
    let [outer, inner] = ["outer", "inner"].map(unique);
    let _first = serve(&client, &inner, 0, 4.into()).await;
    let _second = serve(&client, &inner, 1, 4.into()).await;
    let caller = client.clone();
    let handler = move |request: Request<String>| {
        let caller = caller.clone();
        async move {
            assert!(request.headers.is_empty());
            caller.request::<usize>(&request.payload, (), RequestOptions::default()).await
        }
    };
    let _outer = client.serve(&outer, handler, 1).await.unwrap();
    let call = || client.request::<usize>(&outer, &inner, with_key("a"));
    let first = call().await.unwrap();
    let other_worker = async { while call().await.unwrap() == first {} };
    timeout(DEADLINE, other_worker).await.expect("nested calls reach both workers");
}

/// Reads the next call, whose name need not be UTF-8. Returns its id, its wait limit and the rest of
/// its name.
fn read_call(session: &mut FakeSession) -> (Value, u32, Vec<u8>) {
    loop {
        let Message::Binary(frame) = session.socket.read().unwrap() else { continue };
        assert_eq!((frame[0], frame[1] & 64), (1, 64), "a call with options");
        let word = |offset: usize| u32::from_le_bytes(*frame[offset..].first_chunk().unwrap());
        let name_end = 24 + (word(0) >> 16) as usize;
        return (json!({"id": word(4)}), word(24), frame[28..name_end].to_vec());
    }
}

#[test]
fn retries_keep_the_key_and_do_not_extend_the_wait_limit() {
    let runtime = Runtime::new().unwrap();
    for is_stream in [false, true] {
        let fake = FakeBroker::start();
        let client = client_of(fake.url.clone());
        let options = with_key("é").max_wait(DEADLINE);
        let outcome = runtime.spawn(async move {
            if is_stream {
                return client.request_stream::<()>("q", (), options).await.map(drop);
            }
            client.request("q", (), options).await
        });
        let (mut session, _) = fake.accept();
        let mut previous_ms = u32::MAX;
        for (status, code) in TEMPORARY_ERRORS.into_iter().chain([(429, "service_overloaded")]) {
            let (call, max_wait_ms, name) = read_call(&mut session);
            assert_eq!(name, "\u{2}éq".as_bytes());
            assert!((1..previous_ms).contains(&max_wait_ms), "{max_wait_ms} after {previous_ms}");
            previous_ms = max_wait_ms;
            sleep(Duration::from_millis(2));
            session.fail(&call, status, code);
        }
        assert_eq!(runtime.block_on(outcome).unwrap(), Err(Error::ServiceOverloaded));
    }
}

#[test]
fn retries_end_at_the_wait_limit() {
    let (runtime, fake) = (Runtime::new().unwrap(), FakeBroker::start());
    let options = Options { publish_timeout: DEADLINE, ..Options::default() };
    let client = Client::new(&[&fake.url], options).unwrap();
    let outcome = runtime.spawn(async move {
        client.publish("q", (), DEADLINE).await.unwrap();
        let options = RequestOptions::from(10 * DEADLINE).max_wait(Duration::from_millis(50));
        client.request::<()>("q", (), options).await
    });
    let (mut session, _) = fake.accept();
    session.accept("publish");
    // The client disconnects when the call has ended.
    while let Some(call) = session.receive() {
        session.fail(&call, 503, "owner_moved");
    }
    assert_eq!(runtime.block_on(outcome).unwrap(), Err(Error::ServiceOverloaded));
}

#[tokio::test]
async fn wait_limit_ends_only_a_call_that_has_not_started() {
    let (broker, service) = (broker(), unique("busy"));
    let client = client_of(broker.url());
    let limit = Duration::from_millis(50);
    let options = || RequestOptions::from(10 * DEADLINE).max_wait(limit);
    let mut worker = broker.session();
    worker.serve(&service, json!({}));
    let (caller, name) = (client.clone(), service.clone());
    let long = RequestOptions::from(DEADLINE).max_wait(Duration::MAX);
    let running = tokio::spawn(async move { caller.request::<u32>(&name, 1, long).await });
    let started = tokio::task::spawn_blocking(move || (worker.next_call(), worker));
    let (call, mut worker) = started.await.unwrap();

    let outcome = timeout(DEADLINE, client.request::<u32>(&service, 2, options())).await;
    assert_eq!(outcome, Ok(Err(Error::ServiceOverloaded)));
    worker.send_data([call.echo()]);
    assert_eq!(running.await.unwrap(), Ok(1));
    assert_eq!(worker.received_calls(), []);

    let silent = FakeBroker::start();
    let client = client_of(silent.url.clone());
    let outcome = timeout(DEADLINE, client.request::<u32>("q", 3, options())).await;
    assert_matches!(outcome, Ok(Err(Error::Unavailable(_))));
}

#[tokio::test]
async fn invalid_options_are_rejected() {
    let (broker, service) = (broker(), unique("keys"));
    let client = client_of(broker.url());
    let _service = serve(&client, &service, 0, 1.into()).await;
    let longest = "é".repeat(127) + "a";
    assert_eq!(client.request(&service, (), with_key(&longest)).await, Ok(0));
    let with_limit = |limit| RequestOptions::default().max_wait(limit);
    for options in [with_key(""), with_key(longest + "a"), with_limit(Duration::ZERO)] {
        let error = client.request::<usize>(&service, (), options).await.unwrap_err();
        assert_eq!(error.code(), "invalid");
    }
    for options in [with_key("a"), with_limit(DEADLINE)] {
        let error = client.request_many(&service, (), options).await.err().unwrap();
        assert_eq!(error.code(), "invalid");
    }
}

#[tokio::test]
async fn each_client_warns_once_about_wildcards() {
    let (broker, directory) = (broker(), DataDir::empty());
    let path = directory.root().join("log");
    let log = tracing_subscriber::fmt().with_writer(Arc::new(File::create(&path).unwrap()));
    let _default = tracing::subscriber::set_default(log.finish());
    let warnings = || fs::read_to_string(&path).unwrap().matches("no wildcards").count();
    let prefix = unique("orders");
    for (rest, count) in [("*", 0), (".a>b", 0), (".*", 1), (".>", 2), (":*:a", 3), ("/*", 4)] {
        let (client, topic) = (client_of(broker.url()), format!("{prefix}{rest}"));
        client.subscribe(&topic).await.unwrap();
        assert_eq!(warnings(), count, "{topic}");
        client.subscribe(&topic).await.unwrap();
        client.publish(&topic, 1, DEADLINE).await.unwrap();
        assert_eq!(warnings(), count, "{topic}");
    }
    client_of(broker.url()).publish(&format!("*.{prefix}"), 1, DEADLINE).await.unwrap();
    assert_eq!(warnings(), 5);
}
