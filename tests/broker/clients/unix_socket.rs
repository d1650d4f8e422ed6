//! The Rust library, the command line and the bridge on the Unix socket of a broker.

use std::fs::{self, Permissions};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};
use std::{assert_matches, future, thread};

use queen_rpc::{
    Client, Error, Event, HandlerError, Options, PopOptions, PushOptions, RequestOptions,
};

use super::cli::{Shell, Tail, read_line};
use super::connections::proxy;
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, SocketPath, eventually};

const TIMEOUT: Duration = Duration::from_secs(60);
const RIGHT_FORM: &str = "such as unix:///run/queen/queen.sock";
const INVALID_URLS: [&str; 8] = [
    "unix://relative/x",
    "unix:x",
    "/run/queen/queen.sock",
    "unix:/x",
    "unix://",
    "unix:///x?a=b",
    "unix:///x#a",
    "unix:///x%00y",
];

/// Returns a broker and the URL of its socket, whose name needs escapes and looks like credentials.
fn start(builder: BrokerBuilder, socket: &SocketPath) -> (Broker, String) {
    let broker = builder.set("QUEEN_SOCKET", socket.dir().join("a b,é@c.sock").display()).start();
    (broker, format!("unix://{}/a%20b%2C%C3%A9@c.sock", socket.dir().display()))
}

fn url_of(path: &Path) -> String {
    format!("unix://{}", path.display())
}

/// Returns the URLs of sockets that cannot be used, each with the text of its error.
fn unusable_sockets(socket: &SocketPath) -> [(String, String); 3] {
    drop(UnixListener::bind(socket.dir().join("stale@1.sock")).unwrap());
    [
        ("missing.sock".to_owned(), "no such file"),
        ("stale@1.sock".to_owned(), "nobody is listening"),
        ("x".repeat(108), "the path is too long"),
    ]
    .map(|(name, cause)| (url_of(&socket.dir().join(name)), cause.to_owned()))
}

fn assert_names(error: &str, url: &str, cause: &str) {
    let path = url.strip_prefix("unix://").unwrap();
    assert!(error.contains(&format!(" {path}: ")) && error.contains(cause), "{error}");
}

fn shell_at(url: &str) -> Shell {
    Shell(vec![("QUEEN_URL", url.to_owned())])
}

fn wait_for_member(broker: &Broker, name: &str) {
    eventually("the member has registered", || {
        let path = format!("/api/v1/ephemeral/queues/{name}/members");
        !broker.plain_client().get(&path).json()["members"][0].is_null()
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn library_skips_a_dead_socket_and_outlasts_a_restart() {
    let socket = SocketPath::default();
    let (mut broker, url) = start(BrokerBuilder::any(), &socket);
    let [(missing, _), (stale, _), _] = unusable_sockets(&socket);
    let options = Options { shuffle_urls: false, publish_timeout: TIMEOUT, ..Options::default() };
    let client = Client::new(&[missing, stale, url], options).unwrap();
    let echo = |text: String| future::ready(Ok::<_, HandlerError>(text));
    let _service = client.serve("echo", echo, 1).await.unwrap();
    let mut subscription = client.subscribe("news").await.unwrap();
    // This exceeds the buffers of a socket.
    let text = "x".repeat(1 << 20);
    for is_restarted in [false, true] {
        if is_restarted {
            broker.kill();
            broker = broker.restart();
            assert_matches!(subscription.next::<u32>().await, Some(Ok(Event::Gap)));
        }
        let options = RequestOptions { wait_for_responder: true, ..TIMEOUT.into() };
        assert!(client.request::<String>("echo", &text, options).await.unwrap() == text);
        client.publish("news", 7, TIMEOUT).await.unwrap();
        assert_matches!(subscription.next().await, Some(Ok(Event::Message(7))));
        let queues = client.ephemeral();
        let options = PushOptions { timeout: TIMEOUT, ..PushOptions::default() };
        queues.push("jobs", 8, options).await.unwrap();
        let options = PopOptions { timeout: TIMEOUT, ..PopOptions::default() };
        assert_eq!(queues.pop("jobs", options).await.unwrap()[0].decode(), Ok(8));
    }
}

#[tokio::test]
async fn library_names_the_path_and_the_cause() {
    let socket = SocketPath::default();
    for (url, cause) in unusable_sockets(&socket) {
        let client = Client::new(&[&url], Options::default()).unwrap();
        let deadline = Instant::now() + TIMEOUT;
        // On a slow machine, a call can time out before the first attempt to connect.
        let error = loop {
            let call = client.request::<()>("q", (), Duration::from_millis(50));
            let Err(Error::Unavailable(error)) = call.await else { panic!("{url}") };
            if error != "cannot connect in time" || Instant::now() > deadline {
                break error;
            }
        };
        assert_names(&error, &url, &cause);
    }
    for url in INVALID_URLS {
        let error = Client::new(&[url], Options::default()).err();
        assert_matches!(error, Some(Error::Invalid(text)) if text.contains(RIGHT_FORM), "{url}");
    }
}

#[test]
fn commands_use_the_socket_and_no_proxy() {
    let socket = SocketPath::default();
    let (broker, url) = start(BrokerBuilder::any(), &socket);
    let (proxy, targets) = proxy(None);
    let mut shell = shell_at(&url);
    // An unsupported proxy is an error for any other URL.
    shell.0.extend([("http_proxy", proxy.clone()), ("https_proxy", format!("socks5://{proxy}"))]);
    shell.0.extend([("all_proxy", proxy), ("no_proxy", "other".to_owned())]);
    let mut subscriber = Tail(shell.spawn("subscribe news"));
    let _worker = Tail(shell.spawn("reply echo"));
    ["news", "echo"].iter().for_each(|name| wait_for_member(&broker, name));
    let large = format!("\"{}\"", "x".repeat(2 << 20));
    shell.run(&[
        ("status", 0, "healthy"),
        ("publish news 7", 0, "Published 1 message"),
        ("request echo 8", 0, "8"),
        (&format!("push jobs -e < {large}"), 0, ""),
        ("queue list -e", 0, "jobs"),
        ("top", 0, "CONSUMERS"),
        ("pop jobs -e", 0, &large),
        ("connections", 0, "queen-cli"),
    ]);
    assert_eq!(read_line(&mut subscriber.0.stdout), "7");
    for workload in ["request", "fan-out", "push", "work", "push-pop -e"] {
        shell.run(&[(&format!("bench {workload} -d 50ms -c 1 --json"), 0, r#""errors":0"#)]);
    }
    assert_eq!(targets.try_iter().count(), 0);
}

#[test]
fn command_uses_the_first_url_that_responds() {
    let socket = SocketPath::default();
    let (broker, url) = start(BrokerBuilder::any(), &socket);
    let [(missing, _), (stale, _), _] = unusable_sockets(&socket);
    shell_at(&format!("{missing}, {stale}, {url}")).run(&[("push q -e 1", 0, "")]);
    shell_at(&format!("{stale},{}", broker.url())).run(&[("pop q -e", 0, "1")]);
}

#[test]
fn command_sends_its_token_and_reports_an_early_rejection() {
    let socket = SocketPath::default();
    let builder = BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET);
    let (_broker, url) = start(builder, &socket);
    let mut shell = shell_at(&url);
    // This is sent without `Expect`, and exceeds the buffer of a socket.
    let push = format!("push q -e < \"{}\"", "x".repeat(900_000));
    shell.run(&[(&push, 4, "401")]);
    shell.0.push(("QUEEN_TOKEN", bearer("admin", "ada").replace("Bearer ", "")));
    shell.run(&[(&push, 0, "")]);
}

#[test]
fn command_names_the_path_and_the_cause() {
    let socket = SocketPath::default();
    for (url, cause) in unusable_sockets(&socket) {
        for command in ["status", "subscribe q", "bench"] {
            assert_names(&shell_at(&url).run(&[(command, 5, "")]), &url, &cause);
        }
    }
    for url in INVALID_URLS {
        shell_at(&format!("{},{url}", socket.url())).run(&[("status", 2, RIGHT_FORM)]);
    }
}

#[test]
fn command_reports_a_socket_that_it_may_not_use() {
    let socket = SocketPath::default();
    let _listener = UnixListener::bind(socket.path()).unwrap();
    fs::set_permissions(socket.path(), Permissions::from_mode(0o000)).unwrap();
    // Root ignores the mode unless it drops its capabilities.
    let is_root = rustix::process::geteuid().is_root();
    let wrapper: &[&str] = if is_root { &["setpriv", "--bounding-set=-all"] } else { &[] };
    let command = [env!("CARGO_BIN_EXE_queen"), "status", "--url", &socket.url()];
    let output = Command::new("env").args(wrapper).args(command).output().unwrap();
    assert_names(&String::from_utf8_lossy(&output.stderr), &socket.url(), "permission denied");
}

#[test]
fn requests_and_handshakes_name_localhost() {
    let socket = SocketPath::default();
    let listener = UnixListener::bind(socket.path()).unwrap();
    let url = socket.url();
    let expect_localhost = || {
        let lines = BufReader::new(listener.accept().unwrap().0).lines().map(Result::unwrap);
        let head = Vec::from_iter(lines.take_while(|line| !line.is_empty()));
        assert!(head.iter().any(|line| line.eq_ignore_ascii_case("host: localhost")), "{head:?}");
    };
    let command = Tail(shell_at(&url).spawn("status"));
    expect_localhost();
    drop(command);
    let client = Client::new(&[url], Options::default()).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.spawn(async move { client.subscribe("q").await.map(drop) });
    expect_localhost();
}

/// Returns the URL of a server that responds to each call, whose payload must be `0`, with `7`.
fn start_target() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut request = Vec::new();
            while (&stream).take(1).read_to_end(&mut request).is_ok_and(|bytes| bytes > 0) {
                if request.ends_with(b"\r\n\r\n0") {
                    let head = "Connection: close\r\nContent-Type: application/json";
                    let _ =
                        write!(stream, "HTTP/1.1 200 OK\r\n{head}\r\nContent-Length: 1\r\n\r\n7");
                }
            }
        }
    });
    url
}

#[test]
fn bridge_outlasts_a_restart_of_its_broker() {
    let socket = SocketPath::default();
    let (broker, url) = start(BrokerBuilder::any(), &socket);
    let shell = shell_at(&format!("{},{url}", socket.url()));
    let _bridge = Tail(shell.spawn(&format!("reply q --http {} --slots 1", start_target())));
    wait_for_member(&broker, "q");
    shell.run(&[("request q 0 --timeout 1m", 0, "7")]);
    broker.terminate();
    let broker = broker.restart();
    wait_for_member(&broker, "q");
    shell.run(&[("request q 0 --timeout 1m", 0, "7")]);
}
