//! The client commands of the `queen` binary.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::ops::ControlFlow;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::startup::embedded::with_fsync_cluster;
use crate::support::data_dir::{DataDir, signal};
use crate::support::queue::numbers;
use crate::support::session::calls::ERROR;
use crate::support::session::calls::Frame;
use crate::support::token::{SECRET, bearer};
use crate::support::{Broker, BrokerBuilder, Database, eventually};

/// The environment of a command.
pub(super) struct Shell(pub Vec<(&'static str, String)>);

impl Shell {
    pub(super) fn at(broker: &Broker) -> Shell {
        eventually("the broker is healthy", || {
            broker.plain_client().get("/health").json()["status"] == "healthy"
        });
        Shell(vec![("QUEEN_URL", broker.url())])
    }

    /// Arguments are separated by spaces, and followed by `<` and the input if there is any.
    pub(super) fn spawn(&self, line: &str) -> Child {
        let (arguments, input) = line.split_once(" < ").unwrap_or((line, ""));
        let mut child = Command::new(env!("CARGO_BIN_EXE_queen"))
            .args(arguments.split(' '))
            .envs(self.0.clone())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        child
    }

    /// Checks the exit code and part of the output of each command. Returns the last output.
    #[track_caller]
    pub(super) fn run(&self, steps: &[(&str, i32, &str)]) -> String {
        let mut text = String::new();
        for &(line, code, expected) in steps {
            let output = self.spawn(line).wait_with_output().unwrap();
            text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            assert!(
                output.status.code() == Some(code) && text.contains(expected),
                "{line:.80}: {}\n{text:.2000}",
                output.status
            );
        }
        text
    }
}

pub(super) fn on_database(database: &Database) -> BrokerBuilder {
    BrokerBuilder::any().set("QUEEN_DURABLE", "on").set("DATABASE_URL", database.url())
}

fn dead_letter(broker: &Broker, queue: &str, payload: &str) {
    let mut client = broker.plain_client();
    let push = format!(r#"{{"items":[{{"queue":"{queue}","payload":{payload}}}]}}"#);
    client.post_raw("/api/v1/push", push.as_bytes()).expect(201);
    // The payload may be one that `Value` rejects.
    #[derive(serde::Deserialize, serde::Serialize)]
    #[serde(rename_all = "camelCase")]
    struct Address {
        transaction_id: String,
        partition_id: String,
    }
    #[derive(serde::Deserialize)]
    struct Popped {
        messages: [Address; 1],
    }
    let response = client.get(&format!("/api/v1/pop/queue/{queue}"));
    let Popped { messages: [address] } = serde_json::from_str(&response.text()).unwrap();
    let mut ack = json!(address);
    (ack["status"], ack["error"]) = (json!("dlq"), json!("bad\u{1b}input"));
    client.post("/api/v1/ack", &ack).expect(200);
}

#[test]
fn replay_into_a_full_queue_says_what_is_left() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    (0..3).for_each(|_| dead_letter(&broker, "q", "1"));
    shell.run(&[
        ("queue configure q maxSize=2", 0, ""),
        ("dlq replay q", 5, r#"Replayed 2 dead letters of q, with 1 left: queue "q" is full"#),
        ("pop q -n 2", 0, "1\n1\n"),
        ("dlq replay q", 0, "Replayed 1 dead letter of q."),
    ]);
}

#[test]
fn replay_reports_the_dead_letters_of_deleted_groups() {
    let database = Database::create();
    let broker = on_database(&database).start();
    (0..2).for_each(|_| dead_letter(&broker, "q", "1"));
    broker.plain_client().delete("/api/v1/consumer-groups/__QUEUE_MODE__").expect(200);
    Shell::at(&broker).run(&[
        ("dlq replay q", 0, "Replayed 0 dead letters of q. Left 2 dead letters of deleted groups"),
        ("dlq replay q --json", 0, r#""orphaned":2"#),
        ("dlq purge q -y", 0, "Deleted 2 dead letters"),
    ]);
}

#[test]
fn messages_round_trip_in_both_classes() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let exact = r#"{"b":12345678901234567890123,"a":1.0}"#;
    let lines = String::from_iter((0..2_500).map(|number| format!("{number}\n")));
    for (queue, tail_code, tail_output) in
        [("a/b", 0, r#""payload":0"#), ("a/b -e", 2, "needs a durable queue")]
    {
        Shell::at(&broker).run(&[
            (&format!("queue configure {queue} retryLimit=77"), 0, "77"),
            (&format!("push {queue} {exact}"), 0, "Pushed 1 message to a/b."),
            (&format!("push {queue} --json < {lines}"), 0, r#"{"pushed":2500}"#),
            (&format!("push {queue} < \noops"), 2, "line 2 is not JSON"),
            (&format!("queue list {queue}"), 0, "2501"),
            (&format!("queue show {queue}"), 0, "2501"),
            (&format!("queue show {queue} --json"), 0, r#""retryLimit":77"#),
            (&format!("pop {queue} -g workers"), 0, exact),
            (&format!("tail {queue} --from-start -n 2 --json"), tail_code, tail_output),
            (&format!("pop {queue} -g workers -n 9999"), 0, &lines),
            (&format!("pop {queue} -g workers"), 3, "no messages"),
            (&format!("group list {queue}"), 0, "workers"),
            (&format!("group delete {queue} workers -y"), 0, "Deleted the group workers from a/b."),
            (&format!("group delete {queue} workers -y"), 3, "no such group"),
            (&format!("queue delete {queue}"), 2, "--yes"),
            (&format!("queue delete {queue} -y"), 0, "Deleted the queue a/b."),
            (&format!("queue delete {queue} -y"), 3, "no such queue"),
        ]);
    }
}

#[test]
fn ephemeral_pop_neither_blocks_a_declared_queue_nor_repeats_messages() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", 1).start();
    let shell = Shell::at(&broker);
    let pop = || shell.run(&[("pop q -e -n 1", 0, "")]);
    let queue = broker.queue_named("q");
    queue.configure(json!({"maxLength": 4}));
    queue.push(&numbers(0..4));
    assert_eq!([pop(), pop()], ["0\n", "1\n"]);

    queue.ack(Some("workers"), &queue.pop("group=workers&batch=4"));
    eventually("the command's group skips", || queue.try_push(None, &numbers(4..8)).status == 201);
    assert_eq!(pop(), "4\n");
    assert_eq!(queue.pop_payloads("group=workers&batch=8"), numbers(4..8));
}

/// A running `subscribe` or `tail` of the topic `q`. It never ends by itself, so dropping it kills it.
pub(super) struct Tail(pub Child);

impl Tail {
    pub(super) fn start(broker: &Broker) -> Tail {
        Tail::run(broker, "subscribe q")
    }

    pub(super) fn run(broker: &Broker, command: &str) -> Tail {
        let tail = Tail(Shell::at(broker).spawn(command));
        let members =
            || broker.plain_client().get("/api/v1/ephemeral/queues/q/members").expect(200);
        eventually("tail has subscribed", || members()["members"] != json!([]));
        tail
    }
}

impl Drop for Tail {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn count_groups(broker: &Broker) -> Value {
    broker.queue_named("q").row().unwrap()["groups"].take()
}

/// Reads a line, and nothing beyond it.
pub(super) fn read_line(pipe: &mut Option<impl Read>) -> String {
    BufReader::with_capacity(1, pipe.as_mut().unwrap()).lines().next().unwrap().unwrap()
}

#[test]
fn subscribe_leaves_the_backlog_and_no_group() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    shell.run(&[("publish q 0", 0, "Published 1 message to q."), ("push q -e < 1\n2", 0, "")]);
    let mut tail = Tail::start(&broker);
    shell.run(&[("publish q --json < 5\n3", 0, r#"{"published":2}"#)]);
    assert_eq!(read_line(&mut tail.0.stdout), "5");
    assert_eq!(read_line(&mut tail.0.stdout), "3");
    shell.run(&[("push q -e 4", 0, "")]);
    assert_eq!(read_line(&mut tail.0.stdout), "4");
    assert_eq!(count_groups(&broker), 0);
    drop(tail);
    assert_eq!(broker.queue_named("q").held().0, 2);
    assert_eq!(shell.run(&[("pop q -e -n 2", 0, "")]), "1\n2\n");
}

#[test]
fn printed_messages_have_no_characters_that_affect_the_layout() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    let raw = json!("\u{9b}\u{9d}\u{7f}\u{85}\u{2028}\u{202e}é");
    let escaped = r#""\u009b\u009d\u007f\u0085\u2028\u202eé""#;
    let mut tails = ["subscribe q", "tail -e q --json"].map(|it| Tail::run(&broker, it));
    eventually("both have subscribed", || {
        let page = broker.plain_client().get("/api/v1/ephemeral/queues/q/members").json();
        page["members"][1].is_object()
    });
    shell.run(&[
        (&format!("push q {raw}"), 0, ""),
        ("tail q --from-start -n 1", 0, escaped),
        ("pop q --json", 0, escaped),
        (&format!("push -e other {raw}"), 0, ""),
        ("pop -e other", 0, escaped),
        (&format!("publish q {raw}"), 0, ""),
    ]);
    for tail in &mut tails {
        assert!(read_line(&mut tail.0.stdout).contains(escaped));
    }
}

#[test]
fn stopping_broker_without_peers_says_what_it_waits_for() {
    let database = Database::create();
    for (builder, members) in [(BrokerBuilder::any(), 0), (on_database(&database), 1)] {
        let broker = builder.set("QUEEN_DRAIN_TIMEOUT_MS", "1h").start();
        let shell = Shell::at(&broker);
        broker.wait_for_brokers(members);
        let [mut caller, mut worker] = [(); 2].map(|()| broker.session());
        worker.serve("q", json!({}));
        caller.call(Frame::call("q", 0).with_timeout_ms(600_000));
        worker.next_call();
        let _sessions = [caller, worker].map(|session| session.kept_open());
        broker.send_sigterm();
        let get = |path| broker.plain_client().get(path).expect(200);
        let names_the_call = |text: &Value| text.to_string().contains("for 1 call in progress");
        eventually("health names the call", || names_the_call(&get("/health")["reason"]));
        get("/readyz");
        let cluster = get("/api/v1/cluster");
        assert!(names_the_call(&cluster["stopReason"]), "{cluster}");
        assert!(broker.cluster_brokers().iter().all(|member| member["stopping"] == true));
        let item = &get("/api/v1/activity/attention")["items"][0];
        assert!(item["kind"] == "stopping" && names_the_call(&item["cause"]), "{item}");
        shell.run(&[("status", 1, "the broker is stopping, and waits up to")]);
    }
}

#[test]
fn tail_neither_creates_nor_consumes_an_ephemeral_queue() {
    let broker = BrokerBuilder::any().start();
    let queue = broker.queue_named("q");
    let mut tail = Tail::run(&broker, "tail -e q");
    assert_eq!((queue.row(), queue.try_depth("").status), (None, 404));
    assert_eq!(queue.delete(), (false, false));
    queue.push(&numbers(0..2));
    assert_eq!([(); 2].map(|()| read_line(&mut tail.0.stdout)), ["0", "1"]);
    assert_eq!(queue.held().0, 2);
}

#[test]
fn subscribe_reports_gaps_and_outlasts_a_restart() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let mut tail = Tail::start(&broker);
    // The broker lists a subscriber before that has the result. Until then, a restart is no gap.
    shell.run(&[("publish q 0", 0, "")]);
    assert_eq!(read_line(&mut tail.0.stdout), "0");
    broker.kill();
    let _restarted = broker.restart();
    assert_eq!(read_line(&mut tail.0.stderr), "queen: gap: messages may be missing here");
    shell.run(&[("publish q 1", 0, "")]);
    assert_eq!(read_line(&mut tail.0.stdout), "1");
}

#[test]
fn subscribe_and_ephemeral_tail_end_after_a_count() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    for command in ["subscribe q -n 1", "tail q -e -n 1"] {
        let mut subscriber = Tail(shell.spawn(command));
        eventually(command, || {
            shell.run(&[("publish q 7", 0, "")]);
            subscriber.0.try_wait().unwrap().is_some_and(|status| status.success())
        });
        assert_eq!(read_line(&mut subscriber.0.stdout), "7");
    }
}

#[test]
fn request_sends_and_prints_headers() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let mut worker = broker.session();
    worker.serve("s", json!({}));
    let request = shell.spawn("request s 1 -i --timeout 60s -H a:\t1 -H b:http://x --header a:2");
    let call = worker.next_call();
    worker.send_data([Frame { headers: call.headers.clone(), ..call.echo() }]);
    let reply: Value = serde_json::from_slice(&request.wait_with_output().unwrap().stdout).unwrap();
    assert_eq!(reply, json!({"payload": 1, "headers": {"a": "1, 2", "b": "http://x"}}));
    shell.run(&[
        ("request s 1 -H a", 2, "'name: value'"),
        ("request s 1 -H :a", 2, "'name: value'"),
    ]);
}

#[test]
fn members_lists_every_page() {
    let broker = BrokerBuilder::any().start();
    let mut session = broker.session();
    session.subscribe("a/b", json!({"label": {"name": "Ada"}}));
    for _ in 0..1_000 {
        session.subscribe("a/b", json!({}));
    }
    let shell = Shell::at(&broker);
    let table = shell.run(&[("members a/b", 0, r#"{"name":"Ada"}"#)]);
    assert_eq!(table.lines().count(), 1 + 1_001);
    assert_eq!(shell.run(&[("members nobody --json", 0, "")]), "");
}

#[test]
fn members_shows_the_subject() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET).start();
    let token = bearer("admin", "ada").replace("Bearer ", "");
    let options = queen_rpc::Options { token: Some(token.clone()), ..Default::default() };
    let client = queen_rpc::Client::new(&[broker.url()], options).unwrap();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _subscription = runtime.block_on(client.subscribe("room")).unwrap();
    Shell::at(&broker).run(&[(&format!("members room --token {token}"), 0, " ada ")]);
}

#[test]
fn admin_commands() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    for queue in ["q", "r"] {
        dead_letter(&broker, queue, "41");
    }
    let tenant = "6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e90";
    shell.run(&[
        ("status", 0, "healthy"),
        ("status --url http://127.0.0.1:1", 5, "QUEEN_URL"),
        ("dlq list q", 0, "bad input"),
        ("dlq purge q -e -y", 2, "--ephemeral"),
        ("--json queue lst", 2, "unrecognized subcommand"),
        ("dlq replay q --json", 0, r#""replayed":1"#),
        ("dlq purge r -y --json", 0, r#"{"deleted":1}"#),
        ("dlq purge r -y --json", 0, r#"{"deleted":0}"#),
        ("pop q", 0, "41"),
        ("pop q -g g -n 5", 0, "41"),
        ("group seek q g start -y", 0, "Moved the group g of q to start."),
        ("pop q -g g", 0, "41"),
        ("kv put n a/b [1] --ttl 1h", 0, "Stored the key a/b in n as version"),
        ("kv get n a/b", 0, "[1]"),
        ("kv list --json", 0, r#""rows":1"#),
        ("kv list n", 0, "a/b"),
        ("kv delete n a/b", 0, "Deleted the key a/b from n."),
        ("kv get n a/b", 3, "no such key"),
        ("timer schedule t soon 10ms 42", 0, "Scheduled the timer soon of t for 2"),
        ("timer schedule t later 7d 43 --json", 0, r#""status":"scheduled""#),
        ("pop t --wait 60s", 0, "42"),
        ("timer list t", 0, "later"),
        ("timer cancel t later", 0, "Cancelled the timer later of t."),
        ("bench push-pop -d 1ms -c 2 --queues 1", 0, "P99"),
        ("bench push-pop -d 1ms -c 2 --queues 1 -e --json", 0, "messagesPerSecond"),
        ("completions bash", 0, "dlq"),
        ("cpus --shards 1", 0, "load_threads="),
        ("cpus --all --shards 1", 0, "shard_count=1"),
        ("policy set inboxes ^_inbox --class ephemeral --expires 1m", 0, ""),
        ("policy list", 0, "60000"),
        ("policy delete inboxes", 0, "Deleted the policy inboxes."),
        ("policy set jobs ^jobs --class durable leaseTime=2m retentionSeconds=1d", 0, ""),
        ("policy list", 0, "86400"),
        ("policy delete jobs", 0, "Deleted the policy jobs."),
        (&format!("grant set {tenant} maxQueues=123"), 0, ""),
        (&format!("grant set {tenant} maxQueues=-1"), 2, "maxQueues"),
        ("grant list", 0, "123"),
        (&format!("grant delete {tenant}"), 0, "Deleted the grant"),
    ]);
    assert!(!shell.run(&[("queue list", 0, "QUEUE")]).contains("bench"));
    assert!(!broker.metrics().contains("resources/overview"));
}

#[test]
#[ignore = "slow"]
fn listings_are_complete_and_keep_payloads_exact() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    for payload in [r#""\ud83d""#, r#"{"\ud83d":1}"#, "1e999", "12345678901234567890123"] {
        dead_letter(&broker, "odd", payload);
        let start = &payload[..5];
        shell.run(&[
            ("dlq list odd", 0, start),
            ("dlq list odd --json", 0, payload),
            (&format!("kv put n k {payload}"), 0, "version"),
            ("kv list n", 0, start),
            ("kv list n --json", 0, payload),
            ("kv delete n k", 0, "Deleted"),
        ]);
    }
    shell.run(&[("dlq replay odd --json", 0, r#""replayed":4"#)]);

    let large = json!("x".repeat(4 << 20)).to_string();
    for _ in 0..3 {
        dead_letter(&broker, "large", &large);
    }
    let table = shell.run(&[("dlq list large", 0, "PAYLOAD")]);
    assert_eq!(table.lines().count(), 1 + 3);

    // The first partitions exhaust the byte limit of a fetch.
    let items =
        (0..300).map(|n| json!({"queue": "large", "partition": format!("p{n}"), "payload": n}));
    let push = json!({"items": Value::from_iter(items)});
    broker.plain_client().post("/api/v1/push", &push).expect(201);
    shell.run(&[(&format!("push large -p a < {large}\n{large}"), 0, "")]);
    let tail = shell.run(&[("tail large --from-start -n 305", 0, "")]);
    assert_eq!(BTreeSet::from_iter(tail.lines()).len(), 301);
}

#[test]
fn failed_output_and_oversized_input() {
    let database = Database::create();
    let broker = on_database(&database).set("QUEEN_MAX_BODY_BYTES", 1 << 20).start();
    let shell = Shell::at(&broker);
    // The line is within the limit, but its request is not.
    let oversized = json!("x".repeat((1 << 20) - 10));
    shell.run(&[(&format!("push q < {oversized}"), 2, "413")]);
    for queue in ["q", "q -e"] {
        let mut closed = shell.spawn(&format!("pop {queue} --wait 60s"));
        drop(closed.stdout.take());
        shell.run(&[(&format!("push {queue} 7"), 0, "")]);
        closed.wait().unwrap();
        shell.run(&[(&format!("pop {queue}"), 0, "7")]);
    }
}

#[test]
fn request_and_reply_with_a_signed_token() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    let mut shell = Shell::at(&broker);
    shell.run(&[("request echo 1", 4, "401"), ("token admin", 2, "JWT_SECRET")]);
    shell.0.push(("JWT_SECRET", SECRET.to_owned()));
    let token = shell.run(&[("token read-write", 0, ".")]);
    shell.0.push(("QUEEN_TOKEN", token.trim().to_owned()));
    let responder = shell.spawn("reply echo -n 1");
    shell.run(&[
        ("push echo -e 0", 0, ""),
        ("request echo [7] --wait --timeout 60s", 0, "[7]"),
        ("request nobody 1 --wait --timeout 50ms", 5, "no reply"),
    ]);
    assert_eq!(responder.wait_with_output().unwrap().stdout, b"[7]\n");
}

#[test]
fn reply_takes_no_more_calls_than_its_count() {
    let broker = BrokerBuilder::any().start();
    let (shell, queue) = (Shell::at(&broker), broker.queue_named("q"));
    let callers = [1, 2, 3].map(|number| {
        let caller = shell.spawn(&format!("request q {number} --wait --timeout 60s"));
        eventually("the call waits", || queue.waiting_calls() == Some(number));
        caller
    });
    assert_eq!(shell.run(&[("reply q -n 2", 0, "")]), "1\n2\n");
    assert_eq!(shell.run(&[("reply q 7 -n 1", 0, "")]), "3\n");
    let replies = callers.map(|caller| caller.wait_with_output().unwrap().stdout);
    assert_eq!(replies, [b"1\n", b"2\n", b"7\n"]);
    broker.kill();
    shell.run(&[("reply q", 5, "check QUEEN_URL")]);
}

#[test]
fn token_can_be_limited_to_queues() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    let issuer = Shell(vec![("JWT_SECRET", SECRET.to_owned())]);
    issuer.run(&[
        ("token admin --produce echo", 2, "ephemeral:NAME"),
        ("token admin --manage kv:a*b", 2, "only at its end"),
        ("token admin --consume durable:{sub}", 2, "--subject"),
        ("token end-user --subject ada", 2, "--produce or --consume"),
        ("token end-user --subject a.b --consume ephemeral:user.{sub}.*", 2, "separator"),
        ("token end-user --subject a.b --consume ephemeral:user:{sub}:*", 0, "."),
    ]);
    let [caller, worker] = [
        "token write-only --produce ephemeral:other --produce ephemeral:echo:*",
        "token read-write --subject ada --consume ephemeral:echo:{sub}",
    ]
    .map(|line| {
        let token = issuer.run(&[(line, 0, ".")]);
        Shell(vec![("QUEEN_URL", broker.url()), ("QUEEN_TOKEN", token.trim().to_owned())])
    });
    let responder = worker.spawn("reply echo:ada -n 1");
    caller.run(&[
        ("request echo:ada [7] --wait --timeout 60s", 0, "[7]"),
        ("push other -e 1", 0, "Pushed"),
        ("push echo -e 1", 4, "queen_scope"),
    ]);
    assert_eq!(responder.wait_with_output().unwrap().stdout, b"[7]\n");
    worker.run(&[("reply echo:bob", 4, "queen_scope"), ("tail other -e", 4, "queen_scope")]);
}

#[test]
fn request_reports_a_failed_handler() {
    let broker = BrokerBuilder::any().start();
    let caller = Shell::at(&broker).spawn("request q 1 --wait --timeout 60s");
    let mut worker = broker.queue_named("q").worker(1);
    let error = worker.next_call().answer(ERROR).with_json(json!({"error": "out of stock"}));
    worker.send_data([error]);
    let output = caller.wait_with_output().unwrap();
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8(output.stderr).unwrap().contains("out of stock"));
}

/// From a running embedded database to a stopped one, and from there to an external one.
#[test]
fn backup_round_trip() {
    let source = with_fsync_cluster(DataDir::in_memory("data"));
    let (copy, external) = (DataDir::in_memory("data"), Database::create());
    let embedded =
        |dir: &DataDir| Shell(vec![("QUEEN_DATA_DIR", dir.data().display().to_string())]);
    let [first, second] =
        ["first", "second"].map(|name| source.root().join(name).display().to_string());
    let runtime_dir = DataDir::empty();
    let sockets = || fs::read_dir(runtime_dir.root()).unwrap().count();
    let broker = BrokerBuilder::any()
        .set("QUEEN_DURABLE", "on")
        .set("QUEEN_DATA_DIR", source.data().display())
        .set("RUNTIME_DIRECTORY", runtime_dir.root().display())
        .start();
    assert_eq!(sockets(), 1);
    Shell::at(&broker).run(&[
        ("push q < 1\n2", 0, ""),
        ("pop q", 0, "1"),
        ("kv put n k 3", 0, ""),
        ("timer schedule q later 1h 4", 0, ""),
    ]);
    let name = format!("the embedded database in {}", source.data().display());
    embedded(&source).run(&[
        (&format!("backup {first}"), 0, &format!(" to {first} from {name}.")),
        (&format!("backup {first}"), 1, "exists"),
        (&format!("restore {first}"), 1, &format!("nothing was restored to {name}:")),
    ]);
    let write = |broker: &Broker| {
        let body = br#"{"value":1,"forever":true}"#;
        let response = broker.plain_client().request("PUT", "/api/v1/kv/n/fence", Some(body));
        response.expect(200)["version"].as_u64().unwrap()
    };
    let lost_version = write(&broker);
    fs::create_dir(copy.data()).unwrap();
    embedded(&copy).run(&[(&format!("backup {second}"), 1, "no database")]);
    embedded(&copy)
        .run(&[(&format!("restore {first}"), 0, ""), (&format!("backup {second}"), 0, "")]);
    Shell(vec![("DATABASE_URL", external.url())]).run(&[(
        &format!("restore {second}"),
        0,
        "Restored ",
    )]);
    for broker in [broker, on_database(&external).start()] {
        let shell = Shell::at(&broker);
        assert!(write(&broker) > lost_version);
        shell.run(&[
            ("pop q", 0, "2"),
            ("kv get n k", 0, "3"),
            ("timer list q", 0, "later"),
            ("push new 5", 0, ""),
        ]);
        broker.terminate();
    }
    assert_eq!(sockets(), 0);
}

#[test]
fn backup_uses_the_tools_of_the_cluster_version() {
    let data_dir = DataDir::with_cluster();
    // `pg_config` prefers an installation of another version, which has no `pg_dump`.
    let other = data_dir.root().display().to_string();
    let version = "postgres (PostgreSQL) 99.1";
    for (program, output) in [("pg_config", &*other), ("initdb", ""), ("postgres", version)] {
        let path = data_dir.root().join(program);
        fs::write(&path, format!("#!/bin/sh\necho '{output}'\n")).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
    }
    let shell = Shell(vec![
        ("QUEEN_DATA_DIR", data_dir.data().display().to_string()),
        ("PATH", format!("{other}:/usr/bin:/bin")),
    ]);
    // The real `pg_dump` runs, and finds that the new cluster is empty.
    shell.run(&[(&format!("backup {other}/dump"), 1, "no matching schemas")]);
}

#[test]
fn interrupted_backup_leaves_no_file_and_no_server() {
    let data_dir = DataDir::with_cluster();
    let mut server = data_dir.open();
    server.start(&mut |_| ControlFlow::Continue(())).unwrap();
    let address = server.address().unwrap();
    let mut session = postgres::Config::new()
        .host_path(address.socket_dir)
        .user(address.user)
        .dbname(address.database)
        .connect(postgres::NoTls)
        .unwrap();
    // The backup adopts the server, and then waits for the lock.
    drop(server);
    session
        .batch_execute("CREATE SCHEMA queen; CREATE TABLE queen.t (); COMMIT; BEGIN; LOCK queen.t")
        .unwrap();
    let file = data_dir.root().join("dump").display().to_string();
    let shell = Shell(vec![("QUEEN_DATA_DIR", data_dir.data().display().to_string())]);
    let mut backup = shell.spawn(&format!("backup {file}"));
    eventually("pg_dump waits", || {
        let waiting = session.query("SELECT FROM pg_locks WHERE NOT granted", &[]);
        !waiting.unwrap().is_empty()
    });
    assert!(!Path::new(&file).exists());
    signal(backup.id(), Signal::TERM);
    assert_eq!(backup.wait().unwrap().code(), Some(1));
    assert_eq!(fs::read_dir(data_dir.root()).unwrap().count(), 1);
    assert_eq!(data_dir.postmaster(), None);
}
