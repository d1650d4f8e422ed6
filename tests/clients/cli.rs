//! The client commands of the `queen` binary.

use std::io::Write;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};

use crate::support::data_dir::DataDir;
use crate::support::token::SECRET;
use crate::support::{Broker, BrokerBuilder, Database, Server, eventually};

/// The environment of a command.
struct Shell(Vec<(&'static str, String)>);

impl Shell {
    fn at(broker: &Broker) -> Shell {
        eventually("the broker is healthy", || {
            broker.plain_client().get("/health").json()["status"] == "healthy"
        });
        Shell(vec![("QUEEN_URL", broker.url())])
    }

    /// Arguments are separated by spaces, and followed by `<` and the input if there is any.
    fn spawn(&self, line: &str) -> Child {
        let (arguments, input) = line.split_once(" < ").unwrap_or((line, ""));
        let mut child = Command::new(env!("CARGO_BIN_EXE_queen"))
            .args(arguments.split(' '))
            .envs(self.0.clone())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        child
            .stdin
            .take()
            .unwrap()
            .write_all(input.as_bytes())
            .unwrap();
        child
    }

    /// Checks the exit code and part of the output of each command. Returns the last output.
    #[track_caller]
    fn run(&self, steps: &[(&str, i32, &str)]) -> String {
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

fn on_database(database: &Database) -> BrokerBuilder {
    BrokerBuilder::any()
        .set("QUEEN_DURABLE", "on")
        .set("DATABASE_URL", database.url())
}

#[test]
fn messages_round_trip_in_both_classes() {
    let database = Server::start().database();
    let broker = on_database(&database).start();
    let exact = r#"{"b":12345678901234567890123,"a":1.0}"#;
    let lines = String::from_iter((0..2_500).map(|number| format!("{number}\n")));
    for queue in ["a/b", "a/b -e"] {
        Shell::at(&broker).run(&[
            (&format!("queue configure {queue} retryLimit=77"), 0, "77"),
            (&format!("push {queue} {exact}"), 0, "pushed"),
            (
                &format!("push {queue} --json < {lines}"),
                0,
                r#"{"pushed":2500}"#,
            ),
            (&format!("push {queue} < \noops"), 2, "line 2 is not JSON"),
            (&format!("queue list {queue}"), 0, "2501"),
            (&format!("queue show {queue}"), 0, "2501"),
            (&format!("pop {queue} -g workers"), 0, exact),
            (
                &format!("tail {queue} --from-start -n 2 --json"),
                0,
                r#""payload":0"#,
            ),
            (&format!("pop {queue} -g workers -n 9999"), 0, &lines),
            (&format!("pop {queue} -g workers"), 3, "no messages"),
            (&format!("group list {queue}"), 0, "workers"),
            (&format!("group delete {queue} workers -y"), 0, "true"),
            (&format!("queue delete {queue}"), 2, "--yes"),
            (&format!("queue delete {queue} -y"), 0, "true"),
            (&format!("queue delete {queue} -y"), 3, "no such queue"),
        ]);
    }
}

#[test]
fn admin_commands() {
    let database = Server::start().database();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    for queue in ["q", "r"] {
        shell.run(&[(&format!("push {queue} 41"), 0, "")]);
        let message: Value = broker
            .plain_client()
            .get(&format!("/api/v1/pop/queue/{queue}"))
            .expect(200)["messages"][0]
            .take();
        let ack = json!({"transactionId": message["transactionId"], "partitionId": message["partitionId"], "status": "dlq", "error": "bad\u{1b}input"});
        broker.plain_client().post("/api/v1/ack", &ack).expect(200);
    }
    let tenant = "6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e90";
    shell.run(&[
        ("status", 0, "healthy"),
        ("status --url http://127.0.0.1:1", 5, "QUEEN_URL"),
        ("dlq list q", 0, "bad input"),
        ("dlq replay q --json", 0, r#"{"replayed":1}"#),
        ("dlq purge r -y --json", 0, r#"{"deleted":1}"#),
        ("pop q -g g -n 5", 0, "41\n41\n"),
        ("group seek q g start -y", 0, "true"),
        ("pop q -g g", 0, "41"),
        ("kv put n a/b [1] --ttl 1h", 0, "version"),
        ("kv get n a/b", 0, "[1]"),
        ("kv list --json", 0, r#""rows":1"#),
        ("kv list n", 0, "a/b"),
        ("kv delete n a/b", 0, "true"),
        ("kv get n a/b", 3, "no such key"),
        ("timer schedule t soon 10ms 42", 0, "scheduled"),
        ("timer schedule t later 1h 43", 0, "scheduled"),
        ("pop t --wait 60s", 0, "42"),
        ("timer list t", 0, "later"),
        ("timer cancel t later", 0, "cancelled"),
        ("bench -n 200", 0, "P99"),
        ("bench -n 200 -e --json", 0, "messagesPerSecond"),
        ("completions bash", 0, "dlq"),
        (
            "policy set inboxes ^_inbox --class ephemeral --expires 1m",
            0,
            "",
        ),
        ("policy list", 0, "60000"),
        ("policy delete inboxes", 0, "true"),
        (&format!("grant set {tenant} maxQueues=123"), 0, ""),
        (&format!("grant set {tenant} maxQueues=-1"), 2, "maxQueues"),
        ("grant list", 0, "123"),
        (&format!("grant delete {tenant}"), 0, "true"),
    ]);
    assert!(!shell.run(&[("queue list", 0, "QUEUE")]).contains("bench"));
}

#[test]
fn request_and_reply_with_a_signed_token() {
    let broker = BrokerBuilder::any()
        .set("JWT_ENABLED", "on")
        .set("JWT_SECRET", SECRET)
        .start();
    let mut shell = Shell::at(&broker);
    shell.run(&[
        ("request echo 1", 4, "401"),
        ("token admin", 2, "JWT_SECRET"),
    ]);
    shell.0.push(("JWT_SECRET", SECRET.to_owned()));
    let token = shell.run(&[("token read-write", 0, ".")]);
    shell.0.push(("QUEEN_TOKEN", token.trim().to_owned()));
    let responder = shell.spawn("reply echo -n 1");
    shell.run(&[
        ("request echo [7] --timeout 60s", 0, "[7]"),
        ("request nobody 1 --timeout 50ms", 5, "no reply"),
    ]);
    assert_eq!(responder.wait_with_output().unwrap().stdout, b"[7]\n");
}

/// From a running embedded database to a stopped one, and from there to an external one.
#[test]
fn backup_round_trip() {
    let (source, copy, external) = (
        DataDir::empty(),
        DataDir::empty(),
        Server::start().database(),
    );
    let embedded =
        |dir: &DataDir| Shell(vec![("QUEEN_DATA_DIR", dir.data().display().to_string())]);
    let [first, second] =
        ["first", "second"].map(|name| source.root().join(name).display().to_string());
    let broker = BrokerBuilder::any()
        .set("QUEEN_DURABLE", "on")
        .set("QUEEN_DATA_DIR", source.data().display())
        .start();
    Shell::at(&broker).run(&[
        ("push q < 1\n2", 0, ""),
        ("pop q", 0, "1"),
        ("kv put n k 3", 0, ""),
        ("timer schedule q later 1h 4", 0, ""),
    ]);
    embedded(&source).run(&[
        (&format!("backup {first}"), 0, ""),
        (&format!("backup {first}"), 1, "exists"),
        (&format!("restore {first}"), 1, "nothing was restored"),
    ]);
    let write = |broker: &Broker| {
        let body = br#"{"value":1,"forever":true}"#;
        let response = broker
            .plain_client()
            .request("PUT", "/api/v1/kv/n/fence", Some(body));
        response.expect(200)["version"].as_u64().unwrap()
    };
    let lost_version = write(&broker);
    embedded(&copy).run(&[
        (&format!("restore {first}"), 0, ""),
        (&format!("backup {second}"), 0, ""),
    ]);
    Shell(vec![("DATABASE_URL", external.url())]).run(&[(&format!("restore {second}"), 0, "")]);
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
}
