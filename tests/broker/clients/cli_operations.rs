//! The commands with which an operator finds and remedies problems.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};

use serde_json::{Value, json};

use super::cli::{Shell, on_database};
use crate::durable::fixture::{WAIT_TIMEOUT, wait_until_connected};
use crate::support::session::calls::{ERROR, Frame};
use crate::support::token::SECRET;
use crate::support::{Broker, BrokerBuilder, Database, Session, eventually, eventually_within};

/// Repeats a command until its output contains `expected`, and returns that output.
fn wait_for(shell: &Shell, line: &str, expected: &str) -> String {
    let mut text = String::new();
    eventually(&format!("`{line}` prints {expected}"), || {
        text = shell.run(&[(line, 0, "")]);
        text.contains(expected)
    });
    text
}

/// The first column of a table, without its heading.
fn names(table: &str) -> Vec<&str> {
    let rows = table.lines().skip_while(|line| !line.starts_with(" QUEUE")).skip(1);
    rows.filter_map(|row| row.strip_prefix(' ')?.split(' ').next()).collect()
}

#[test]
fn connection_is_listed_and_closed() {
    let broker = BrokerBuilder::any().start();
    let mut session = Session::connect(broker.plain_client(), json!({"name": "billing-3"}));
    session.serve("quotes", json!({"slots": 1}));
    let shell = Shell::at(&broker);
    let row = shell.run(&[("connections list --search quot --json", 0, "billing-3")]);
    let row: Value = serde_json::from_str(&row).unwrap();
    let close = format!("connections close {}", row["id"].as_str().unwrap());
    assert!(!shell.run(&[("connections list --search other", 0, "")]).contains("billing-3"));
    shell.run(&[("connections", 0, "quotes"), (&close, 0, "Closed"), (&close, 3, "no such")]);
}

#[test]
fn blocking_message_is_retried_and_skipped() {
    let database = Database::create();
    let broker = on_database(&database).set("QUEEN_STALL_MS", 1_000).start();
    let shell = Shell::at(&broker);
    let post = |path: &str, body: Value| broker.plain_client().post(path, &body);
    let settle = |partition: &str, status: &str| {
        let pop = format!("/api/v1/pop/queue/q/partition/{partition}?batch=2");
        let message = broker.plain_client().get(&pop).expect(200)["messages"][0].take();
        let ack = json!({
            "transactionId": message["transactionId"], "partitionId": message["partitionId"],
            "status": status, "error": "boom",
        });
        post("/api/v1/ack", ack).expect(200);
    };
    shell.run(&[("queue configure q retryDelay=3600000", 0, "")]);
    let items = ["a", "a", "b", "c"].map(|it| json!({"queue": "q", "partition": it, "payload": 1}));
    post("/api/v1/push", json!({"items": items})).expect(201);
    settle("c", "completed");
    settle("a", "failed");
    settle("b", "failed");
    eventually("both partitions are stuck", || {
        let path = "/api/v1/consumer-groups/__QUEUE_MODE__/queues/q/blockers";
        broker.plain_client().get(path).json()["blockers"][1]["state"] == "Stuck"
    });
    assert!(wait_for(&shell, "status", "$ queen group skip q").contains("$ queen group retry q"));
    shell.run(&[
        ("group seek q (default) start", 2, "repeat 1 message and skip 0 messages"),
        ("group seek q (default) end", 2, "repeat 0 messages and skip 3 messages"),
        ("group skip q -y", 2, r#"("a", "b"); choose one with --partition"#),
        ("group skip q other -y", 3, "no consumer group"),
        ("group skip q --partition a --offset 1 -y", 3, "nothing was changed"),
        ("group retry q --partition b", 0, "message 0 of partition b"),
    ]);
    settle("b", "completed");
    shell.run(&[
        ("group skip q", 2, "--yes"),
        ("group skip q -y", 0, "Moved message 0 of partition a to the dead letters."),
    ]);
    // The next message was in the failed batch, but the stall time does not make it a bad one.
    crate::support::poll::sleep(std::time::Duration::from_millis(1_100));
    shell.run(&[
        ("group skip q -y", 3, "name any other with --partition and --offset"),
        ("group show q", 0, "Idle"),
        ("dlq list q", 0, "skipped by an operator: boom"),
    ]);
    settle("a", "completed");
    shell.run(&[("pop q", 3, "no messages")]);
}

#[test]
fn hanging_and_damaged_messages_are_skipped() {
    let database = Database::create();
    let builder = on_database(&database);
    let broker = builder.clone().start();
    Shell::at(&broker).run(&[("push q 0", 0, ""), ("push q 1", 0, ""), ("push q 2", 0, "")]);
    broker.plain_client().get("/api/v1/pop/queue/q?batch=3&leaseSeconds=3600").expect(200);
    Shell::at(&broker).run(&[
        ("group skip q --partition Default --offset 0", 2, "end its worker's lease"),
        ("group skip q --partition Default --offset 0 -y", 0, "to the dead letters"),
        ("pop q", 0, "1"),
        ("pop q", 0, "2"),
        ("push q 3", 0, ""),
        ("push q 4 --partition damaged", 0, ""),
        ("push q 5 --partition damaged", 0, ""),
    ]);
    // An older message of another partition must not hide the damaged one.
    broker
        .plain_client()
        .get("/api/v1/pop/queue/q/partition/Default?leaseSeconds=3600")
        .expect(200);
    drop(broker);
    database.execute("UPDATE queen.durable_segment SET payload = '' WHERE base_offset = 0");
    let broker = builder.start();
    wait_until_connected(&broker);
    Shell::at(&broker).run(&[
        ("group skip q --partition damaged --offset 0 -y", 1, "--discard-damaged"),
        ("group skip q --partition damaged --offset 0 -y --discard-damaged", 0, "Discarded"),
        ("pop q", 0, "5"),
    ]);
}

#[test]
fn stuck_group_is_found_and_purged() {
    let database = Database::create();
    let broker = on_database(&database).set("QUEEN_STALL_MS", 1_000).start();
    let shell = Shell::at(&broker);
    shell.run(&[
        ("queue configure it's leaseTime=1", 0, "Configured the durable queue it's."),
        ("push it's < 1e999\n2", 0, "Pushed 2 messages"),
        ("timer schedule reminders later 1h 1", 0, ""),
        ("timer list", 0, "reminders"),
        (&format!("push -e -- -odd < {}", "1\n".repeat(10)), 0, ""),
    ]);
    let pop = "/api/v1/pop/queue/it%27s?consumerGroup=billing&subscriptionMode=all";
    assert!(broker.plain_client().get(pop).text().contains("1e999"));
    wait_for(&shell, "status", r"$ queen group show 'it'\''s' billing");
    shell.run(&[
        ("status --json", 0, r#""kind":"stuck_group""#),
        ("status", 0, "warning   it's (durable)"),
        ("top", 0, "it's (durable): Group billing"),
        ("group list", 0, "Stuck"),
        ("group show it's billing", 0, "1e999"),
        ("group show it's billing --json", 0, r#""attempts":1"#),
        ("group show it's biling", 3, ""),
    ]);
    let expect_stored = |stored: &str, purged: &str| {
        eventually(&format!("{purged} of {stored} stored messages are purged"), || {
            let shown = shell.run(&[("queue show it's", 0, "")]);
            let field = |label| {
                shown.lines().find_map(|line| Some(line.trim().strip_prefix(label)?.trim()))
            };
            [field("Stored messages"), field("Purged but stored")] == [Some(stored), Some(purged)]
        });
    };
    expect_stored("2", "0");
    shell.run(&[
        ("queue purge it's", 2, "--yes"),
        ("queue purge it's -y", 0, "Discarded 2 messages from it's."),
        ("queue purge missing -y", 3, ""),
        ("pop it's -g other", 3, "no messages"),
    ]);
    expect_stored("2", "2");
    shell.run(&[("push it's 3", 0, "")]);
    expect_stored("3", "2");
    let shown = shell.run(&[("queue show it's", 0, "600")]);
    assert!(!shown.contains("retentionSinkHold"), "{shown}");
    wait_for(&shell, "status", "$ queen queue show -e -- -odd");
}

#[test]
fn failing_default_group_is_shown_with_its_error() {
    let database = Database::create();
    let broker = on_database(&database).start();
    wait_until_connected(&broker);
    let (shell, mut client) = (Shell::at(&broker), broker.plain_client());
    shell.run(&[("queue configure q retryLimit=0", 0, ""), ("push q < 1\n2\n3\n4\n5", 0, "")]);
    for _ in 0..5 {
        let message = &client.get("/api/v1/pop/queue/q?batch=1").expect(200)["messages"][0];
        let ack = json!({
            "transactionId": message["transactionId"], "partitionId": message["partitionId"],
            "status": "failed", "error": "card\u{1b}declined",
        });
        client.post("/api/v1/ack", &ack).expect(200);
    }
    wait_for(&shell, "status", "The default group has failed most of its recent jobs");
    shell.run(&[
        ("status", 0, "$ queen queue show q\n"),
        ("group list", 0, "(default)"),
        ("group show q", 0, "Failing"),
        ("queue show q", 0, "card declined"),
        ("queue show q", 0, "Failed per second"),
        ("group delete q (default) -y", 0, "Deleted the group (default)"),
    ]);
}

#[test]
fn partitions_beyond_the_first_page_are_counted() {
    let database = Database::create();
    let broker = on_database(&database).start();
    wait_until_connected(&broker);
    let items = (0..1_001).map(|index| json!({"queue": "q", "partition": index.to_string()}));
    let body = json!({"items": Vec::from_iter(items)});
    broker.plain_client().post("/api/v1/push", &body).expect(201);
    let shell = Shell::at(&broker);
    eventually("all partitions are counted", || {
        let text = shell.run(&[("queue show q", 0, "")]);
        text.lines().any(|line| line.split_whitespace().eq(["Partitions", "1001"]))
    });
}

#[test]
fn unset_retry_options_are_shown_as_such() {
    let database = Database::create();
    let broker = on_database(&database).start();
    wait_until_connected(&broker);
    let shell = Shell::at(&broker);
    shell.run(&[
        ("queue configure q leaseTime=9", 0, "unset: grows with each retry"),
        ("queue show q", 0, "unset: 20 with `work`, otherwise 3"),
        ("queue show q --json", 0, r#""retryLimit":3"#),
        ("queue configure q retryLimit=3 retryDelay=1000", 0, ""),
    ]);
    assert!(!shell.run(&[("queue show q", 0, "retryLimit")]).contains("unset"));
}

/// Lets a listing count a tenth of what the broker asks for. At full size, the listing of groups
/// takes seconds of CPU time, and can reach the statement timeout on a busy machine.
const REDUCE_LISTING_LIMIT: &str = "
    ALTER FUNCTION queen.sampled_queues RENAME TO original_sampled_queues;
    CREATE FUNCTION queen.sampled_queues(queue_ids bigint[], total_cost_max bigint) RETURNS SETOF bigint
    LANGUAGE sql STABLE AS 'SELECT queen.original_sampled_queues(queue_ids, total_cost_max / 10)'";

/// Gives each queue 190 partitions with a copy of its message, and 50 groups. Five such queues fit
/// into the reduced limit.
const ENLARGE_QUEUES: &str = "
    WITH copies AS (
      SELECT part.id % 1000 * 1000000 + n AS new_id, n, part.queue_id, segment.*
      FROM queen.durable_segment AS segment, queen.durable_partition AS part, generate_series(2, 190) AS n
      WHERE part.id = segment.partition_id
    ), partitions AS (
      INSERT INTO queen.durable_partition (id, queue_id, name, created_us)
      SELECT new_id, queue_id, 'p' || n, created_us FROM copies
    )
    INSERT INTO queen.durable_segment SELECT new_id, 0, created_us, count, hashes, payload FROM copies;
    INSERT INTO queen.durable_group (id, tenant, queue, name, mode, created_us)
    SELECT id % 1000 * 1000000 + n, tenant, name, 'g' || n, 'all', created_us
    FROM queen.durable_queue, generate_series(1, 50) AS n";

#[test]
#[ignore = "slow"]
fn listings_sample_the_queues_that_they_have_no_time_to_count() {
    let database = Database::create();
    let broker = on_database(&database).set("QUEEN_STALL_MS", 3_600_000).start();
    wait_until_connected(&broker);
    let (shell, mut client) = (Shell::at(&broker), broker.plain_client());
    client.set_read_timeout(WAIT_TIMEOUT);
    for number in 1..=6 {
        shell.run(&[(&format!("push q{number} 1"), 0, "")]);
    }
    database.execute(REDUCE_LISTING_LIMIT);
    database.execute(ENLARGE_QUEUES);
    shell.run(&[("push small 1", 0, "")]);
    // No sample can be taken, because the statement that lists a queue's partitions now fails.
    let rename = "ALTER TABLE queen.durable_partition RENAME";
    database.execute(&format!("{rename} name TO hidden"));

    let row = |table: &str, start: &str| {
        let rows = table.lines().map(|row| Vec::from_iter(row.split_whitespace()).join(" "));
        rows.into_iter().find(|row| row.starts_with(start)).expect(start)
    };
    let queues = shell.run(&[("queue list", 0, "")]);
    for start in ["q1 190 190 0", "q5 190 190 0", "q6 - not counted yet -", "small 1 1 0"] {
        row(&queues, start);
    }
    let groups = shell.run(&[("group list", 0, "")]);
    row(&groups, "q5 g1 Stable 190");
    row(&groups, "q6 g1 not counted yet not counted yet - - -");
    assert_eq!(client.get("/api/v1/resources/overview").expect(200)["partial"], true);
    shell.run(&[("group list q6", 0, "190"), ("queue list q6", 0, "190")]);
    eventually_within(WAIT_TIMEOUT * 5, "monitoring counts the queue itself", || {
        broker.metrics().contains(r#"queen_queue_lag{class="durable",queue="q6"} 190"#)
    });

    database.execute(&format!("{rename} hidden TO name"));
    let depth = client.get("/api/v1/resources/queues/q6/depth?limit=1").expect(200);
    assert_eq!((&depth["pending"], depth.get("statsAge")), (&json!(190), None));
    eventually_within(WAIT_TIMEOUT, "the queue is sampled", || {
        client.post("/api/v1/stats/refresh", &json!({})).expect(200);
        row(&shell.run(&[("queue list", 0, "")]), "q6").starts_with("q6 190 190")
    });
}

#[test]
fn queues_are_ranked_searched_and_purged() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    // U+009B starts an escape sequence, and is valid in a name.
    shell.run(&[
        ("push -e a-small 1", 0, ""),
        ("push -e b-large < 1\n2\n3", 0, ""),
        ("queue configure -e c-full\u{9b}2J maxLength=2", 0, ""),
        ("push -e c-full\u{9b}2J < 1\n2", 0, ""),
    ]);
    wait_for(&shell, "top", "c-full 2J (ephemeral)");
    for (line, expected) in [
        ("top --sort pending", "b-large c-full a-small"),
        ("top --sort fill -n 1", "c-full"),
        ("top --search LARG", "b-large"),
        ("top --class durable", ""),
        ("queue list -e --sort stored -n 2", "b-large c-full"),
        ("queue list -e --search mal", "a-small"),
        ("queue list -e", "a-small b-large c-full"),
    ] {
        assert_eq!(names(&shell.run(&[(line, 0, "CONSUMERS")])).join(" "), expected, "{line}");
    }
    for line in ["top", "top --json", "status", "status --json", "queue list -e --sort pending"] {
        let text = shell.run(&[(line, 0, "c-full")]);
        assert!(text.chars().all(|char| char == '\n' || !char.is_control()), "{text:?}");
    }
    let frame: Value =
        serde_json::from_str(&shell.run(&[("top --json -s stored", 0, "")])).unwrap();
    assert_eq!(frame["queues"][0]["depth"], 3);
    assert_eq!(frame["attention"][0]["queue"], "c-full\u{9b}2J");
    shell.run(&[
        ("queue purge -e b-large -y", 0, "Discarded 3 messages"),
        ("queue purge -e missing -y", 3, ""),
        ("pop -e b-large", 3, "no messages"),
    ]);
}

#[test]
fn empty_implicit_queues_are_counted_instead_of_listed() {
    let broker = BrokerBuilder::any().set("QUEEN_EPHEMERAL_IMPLICIT_IDLE_S", "3600").start();
    let shell = Shell::at(&broker);
    shell.run(&[("queue configure -e declared maxLength=5", 0, ""), ("push -e used 1", 0, "")]);
    // These fill more than one page of the listing.
    let inboxes = Vec::from_iter((0..1001).map(|index| format!("a-inbox-{index:04}")));
    let mut client = broker.plain_client();
    for inbox in &inboxes {
        let push = json!({"queue": inbox, "messages": [{"payload": 1}]});
        client.post_raw("/api/v1/ephemeral/push", push.to_string().as_bytes()).expect(201);
        client.get(&format!("/api/v1/ephemeral/pop?queue={inbox}&autoAck=true")).expect(200);
    }
    let table = wait_for(&shell, "queue list -e", "\n1001 empty implicit queues not shown");
    assert_eq!(names(&table), ["declared", "used"]);
    let table = shell.run(&[("queue list -e --all", 0, "")]);
    assert_eq!(names(&table)[..2], ["declared", "used"]);
    assert_eq!(names(&table)[2..], inboxes);
    assert!(!table.contains("not shown"));
    assert_eq!(shell.run(&[("queue list -e --json", 0, "")]).lines().count(), 1003);
    shell.run(&[("queue list -e a-inbox-1", 0, "1 empty implicit queue not shown")]);
    assert!(!shell.run(&[("queue list -e used", 0, "used")]).contains("not shown"));
}

#[test]
fn pending_includes_leased_messages_in_every_command() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    shell.run(&[("queue configure -e jobs leaseSeconds=600", 0, "")]);
    shell.run(&[("push -e jobs < 1\n2\n3", 0, "")]);
    broker.plain_client().get("/api/v1/ephemeral/pop?queue=jobs&group=g&batch=1").expect(200);
    for (line, expected) in [
        ("queue show -e jobs", "Pending messages 3 Ready messages 2"),
        ("queue list -e", "TIER PENDING"),
        ("queue list -e", "jobs declared 3"),
        ("group list -e jobs", "READY SKIPPED g 2"),
        ("top", "CLASS PENDING"),
        ("top", "jobs ephemeral 3"),
    ] {
        eventually(&format!("`{line}` shows {expected}"), || {
            let text = shell.run(&[(line, 0, "")]).replace(':', "");
            Vec::from_iter(text.split_whitespace()).join(" ").contains(expected)
        });
    }
}

#[test]
fn failing_service_and_lossy_topic_are_found() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    shell.run(&[("queue configure -e prices maxLength=1", 0, "")]);
    let mut session = broker.session();
    session.serve("quotes", json!({"slots": 4, "label": "host-a"}));
    session.serve("idle", json!({}));
    session.subscribe("prices", json!({}));
    let mut text = String::new();
    eventually("both problems are listed", || {
        let id = session.call(Frame::call("quotes", 1));
        let error = session.next_call().answer(ERROR).with_json(json!({"error": "a\x1b[2Jbug"}));
        session.send_data([error]);
        session.outcome(id);
        session.publish_all("prices", 0..10);
        text = shell.run(&[("status", 0, "")]);
        text.contains("$ queen services quotes") && text.contains("$ queen members prices")
    });
    assert!(text.contains("\n SERVICE") && text.contains("\n TOPIC"), "{text}");
    session.call(Frame::call("quotes", 1));
    session.next_call();

    let top = wait_for(&shell, "top", " 1/4 ");
    let rows = Vec::from_iter(top.lines().filter_map(|line| line.strip_prefix(' ')));
    let first_cells = Vec::from_iter(rows.iter().map(|row| row.split(' ').next().unwrap()));
    assert_eq!(first_cells, ["SERVICE", "quotes", "idle", "TOPIC", "prices", "QUEUE"]);
    assert_eq!(shell.run(&[("queue list -e", 0, "QUEUE")]).trim().lines().count(), 1);
    // A field that the broker does not send would be shown as a dash.
    assert!(rows[1].contains("handler_error") && !rows[1].contains(" -"), "{top}");
    assert!(!rows[4].contains(" -"), "{top}");
    assert!(!shell.run(&[("top --search pric", 0, "TOPIC")]).contains("SERVICE"));
    for line in ["top --json", "status --json"] {
        let object: Value = serde_json::from_str(&shell.run(&[(line, 0, "")])).unwrap();
        assert_eq!(object["services"][0]["service"], "quotes");
        assert_eq!(object["topics"][0]["subscribers"], 1);
    }
    shell.run(&[
        ("services", 0, "idle"),
        ("services quotes", 0, "handler_error ("),
        ("services quotes", 0, "Z: a [2Jbug"),
        ("services quotes", 0, "host-a"),
        ("services quotes --json", 0, "workerList"),
        ("services quots", 3, "no workers or recent calls"),
        ("queue configure -e jobs maxLength=5", 0, ""),
    ]);
    session.request(Frame::call("jobs", 1).with_timeout_ms(100));
    wait_for(&shell, "services", "jobs");
    shell.run(&[("queue list -e", 0, "jobs")]);
}

#[test]
fn status_fails_while_any_switch_is_paused() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    let paused = || broker.plain_client().get("/health").json()["paused"].take();
    for switch in ["pushes", "pops", "ephemeral", "kv", "timer-scheduling", "timer-firing"] {
        shell.run(&[(&format!("pause {switch} -y"), 0, "Paused"), ("status", 1, switch)]);
        assert_eq!(paused(), json!([switch]));
        shell.run(&[(&format!("resume {switch}"), 0, "Resumed")]);
    }
    shell.run(&[
        ("pause kv", 2, "--yes"),
        ("pause pushes pops kv -y", 0, ""),
        ("push orders 1", 0, "spooled 1 message"),
        ("resume", 0, "Resumed the key-value store"),
        ("resume", 0, "Nothing is paused."),
        ("status", 0, "healthy"),
    ]);
}

#[test]
fn status_needs_no_token() {
    let broker = BrokerBuilder::any().set("JWT_ENABLED", "on").set("JWT_SECRET", SECRET).start();
    Shell::at(&broker).run(&[("status", 0, "cannot read the attention list"), ("top", 4, "401")]);
}

#[test]
fn warnings_go_to_standard_error() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let child = Shell::at(&broker).spawn("queue configure q retentionSeconds=60");
    let output = child.wait_with_output().unwrap();
    let warnings = String::from_utf8(output.stderr).unwrap();
    assert!(warnings.starts_with("queen: warning: ") && warnings.contains("retentionEnabled"));
    assert!(output.status.success());
    assert!(!String::from_utf8(output.stdout).unwrap().contains("warning"));
}

/// `queen top` on a pseudo-terminal, which closes when this is dropped.
struct Terminal {
    script: Child,
    output: BufReader<ChildStdout>,
}

impl Terminal {
    const ROWS: usize = 12;
    const COLUMNS: usize = 60;

    fn start(broker: &Broker) -> Terminal {
        let size = format!("stty rows {} cols {}", Terminal::ROWS, Terminal::COLUMNS);
        let mut script = Command::new("script")
            .args(["-qc", &format!("{size}; exec \"$QUEEN\" top --interval 100ms"), "/dev/null"])
            .env("SHELL", "/bin/sh")
            .env("QUEEN", env!("CARGO_BIN_EXE_queen"))
            .env("QUEEN_URL", broker.url())
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("util-linux provides `script`");
        let output = BufReader::new(script.stdout.take().unwrap());
        Terminal { script, output }
    }

    /// Reads the next frame, and checks that it fits and sets no terminal mode.
    fn frame(&mut self) -> String {
        let mut bytes = Vec::new();
        while !bytes.ends_with(b"\x1b[J") {
            let count = self.output.read_until(b'J', &mut bytes).unwrap();
            assert!(count > 0, "top exited: {}", String::from_utf8_lossy(&bytes));
        }
        let text = String::from_utf8(bytes).unwrap();
        let text = text.replace("\x1b[K", "").replace("\x1b[J", "");
        let (before, frame) = text.split_once("\x1b[H").unwrap();
        assert!(before.trim().is_empty() && !frame.contains('\x1b'), "{text:?}");
        assert!(frame.lines().count() < Terminal::ROWS, "{frame}");
        // The test's only non-ASCII characters are two columns wide.
        let width = |line: &str| line.chars().map(|char| char.len_utf8().min(2)).sum::<usize>();
        assert!(frame.lines().all(|line| width(line) <= Terminal::COLUMNS), "{frame}");
        frame.to_owned()
    }

    fn wait_for(&mut self, expected: &str) {
        eventually(&format!("top shows {expected}"), || self.frame().contains(expected));
    }
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.script.kill();
        let _ = self.script.wait();
    }
}

#[test]
fn top_fits_the_terminal_and_outlasts_a_restart() {
    let broker = BrokerBuilder::any().start();
    let push = |broker: &Broker, queue: &str| {
        let body = json!({"queue": queue, "messages": [{"payload": 1}]});
        broker.plain_client().post("/api/v1/ephemeral/push", &body).expect(201);
    };
    for number in 0..20 {
        let queue = format!("{}-{number}", "注文".repeat(20));
        let body = json!({"queue": queue, "options": {"maxLength": 1}});
        broker.plain_client().post("/api/v1/ephemeral/configure", &body).expect(201);
        push(&broker, &queue);
    }
    let mut terminal = Terminal::start(&broker);
    terminal.wait_for("of 20 queues");
    terminal.wait_for("...注文注文-0 ");
    let mut worker = broker.session();
    for number in 0..20 {
        worker.serve(&format!("service-{number}"), json!({}));
    }
    terminal.wait_for("of 20 services");
    broker.kill();
    terminal.wait_for("Retrying");
    let restarted = broker.restart();
    push(&restarted, "after-restart");
    terminal.wait_for("after-restart");
}
