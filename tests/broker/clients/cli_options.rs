//! An argument of a client command either takes effect, or is reported.

use serde_json::{Value, json};

use super::cli::{Shell, on_database};
use crate::support::{BrokerBuilder, Database};

const TENANT: &str = "6f0c1c1e-8d2b-4a57-9c3e-2f4b7a1d5e90";

#[test]
fn help_lists_commands_and_applicable_options() {
    let shell = Shell(Vec::new());
    let overview = shell.run(&[("--help", 0, "Calls:\n  request ")]);
    for command in ["-h", "help", "--port 1 --help", "--json --help"] {
        assert_eq!(shell.run(&[(command, 0, "")]), overview, "{command}");
    }
    assert!(!shell.run(&[("backup -h", 0, "The file to create")]).contains("--url"));
    assert!(!shell.run(&[("publish -h", 0, "--url")]).contains("--ephemeral"));
    shell.run(&[
        ("pop -h", 0, "--url"),
        ("help request", 0, "--header"),
        ("help settings -h", 0, "--max-body-bytes"),
        ("help settings", 0, "--max-body-bytes"),
        ("--prot 1", 78, "`queen help settings`"),
    ]);
}

#[test]
fn options_without_effect_are_reported() {
    let shell = Shell(vec![("QUEEN_DURABLE", "off".to_owned())]);
    shell.run(&[
        ("backup file --url http://other", 2, "--url has no effect on `queen backup`"),
        ("--token t restore file", 2, "--token has no effect"),
        (&format!("grant list --tenant {TENANT}"), 2, "--tenant has no effect"),
        ("bench --batch 10", 2, "only to `queen bench push-pop`"),
        ("status -e", 2, "--ephemeral has no effect"),
        ("completions bash --json", 0, "--json has no effect"),
        ("completions bash -y", 0, "--yes has no effect"),
    ]);
    let remote = Shell([shell.0, vec![("QUEEN_URL", "http://other".to_owned())]].concat());
    remote.run(&[("backup file", 1, "QUEEN_URL has no effect")]);
    assert!(!remote.run(&[("completions bash", 0, "")]).contains("has no effect"));
}

#[test]
fn tenant_is_rejected_by_a_broker_without_tenancy() {
    let push = format!("push q -e 1 --tenant {TENANT}");
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    shell.run(&[(&push, 2, "QUEEN_TENANCY_HEADER"), ("pop q -e", 3, "no messages")]);
    let pause = serde_json::json!({"enabled": false});
    broker.plain_client().post("/api/v1/system/ephemeral", &pause).expect(200);
    shell.run(&[(&push, 2, "or a proxy replaces")]);
    let broker = BrokerBuilder::any().set("QUEEN_TENANCY_HEADER", "on").start();
    Shell::at(&broker).run(&[(&push, 0, "")]);
}

#[test]
fn names_are_checked_and_units_are_converted() {
    let database = Database::create();
    let broker = on_database(&database).start();
    let shell = Shell::at(&broker);
    shell.run(&[
        ("queue configure orders leaseTime=2m --json", 0, r#""leaseTime":120"#),
        ("queue configure orders leaseTime=10ms", 2, "whole number of seconds"),
        ("queue configure prices -e maxBytes=1MiB --json", 0, r#""maxBytes":1048576"#),
        ("queue show prices", 3, "add -e"),
        ("queue show orders -e", 3, "remove -e"),
        ("dlq list prices", 0, "prices is an ephemeral queue"),
        ("push orders 1", 0, ""),
        ("pop orders -g billing", 0, "1"),
        ("group seek orders biling start -y", 3, "did you mean billing?"),
        ("group seek ordrs billing start -y --create", 3, "no durable queue ordrs"),
    ]);
    assert_eq!(shell.run(&[("group list --json", 0, "billing")]).lines().count(), 1);
    shell.run(&[("group seek orders audit end -y --create", 0, ""), ("group list", 0, "audit")]);
}

#[test]
fn configure_changes_only_the_named_options_of_an_ephemeral_queue() {
    let broker = BrokerBuilder::any().start();
    let shell = Shell::at(&broker);
    let configure = |changes: &str| {
        shell.run(&[(format!("queue configure q -e {changes}").trim_end(), 0, "Configured")]);
        let listing = broker.plain_client().get("/api/v1/ephemeral/queues").expect(200);
        listing["queues"][0]["declaredOptions"].clone()
    };
    // Neither the options of a longer name, nor those of a policy, become the queue's own.
    shell.run(&[
        ("queue configure q2 -e retryLimit=7", 0, ""),
        ("policy set p q --class ephemeral --expires 1h", 0, ""),
    ]);
    let mut expected =
        configure(r#"ttlMs=1m policy=dropOldest leaseSeconds=9 windowBuffer={"ms":5}"#);
    assert_eq!([&expected["retryLimit"], &expected["queueExpiresMs"]], [&Value::Null; 2]);
    for (changes, option, value) in [
        ("maxLength=500", "maxLength", json!(500)),
        ("", "ttlMs", json!(60_000)),
        ("ttlSeconds=2m", "ttlMs", json!(120_000)),
        (r#"windowBuffer={"count":3}"#, "windowBuffer", json!({"ms": 5, "count": 3})),
        ("windowBuffer=null", "windowBuffer", json!({"ms": 0, "count": 0})),
        ("ttlSeconds=null", "ttlMs", Value::Null),
        ("maxLength=null", "maxLength", Value::Null),
        ("policy=null", "policy", json!("reject")),
    ] {
        expected[option] = value;
        assert_eq!(configure(changes), expected, "{changes}");
    }
    shell.run(&[("queue configure q -e maxLenght=null", 2, "is not an option")]);
}
