//! Tokens that are limited to certain queues, and their subjects.

use super::*;
use crate::support::token::{SECRET, bearer, bearer_with};
use crate::support::{eventually, unique};

fn with_authentication() -> BrokerBuilder {
    BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET)
}

fn token(action: &str, names: &[&str]) -> String {
    let role = if action == "produce" { "write-only" } else { "read-write" };
    let claims = json!({"role": role, "queen_scope": {"ephemeral": {action: names}}});
    bearer_with(claims).replace("Bearer ", "")
}

fn connect_with(language: Language, broker: &Broker, token: &str) -> Driver {
    Driver::new(language, json!({"urls": [broker.url()], "token": token}))
}

#[track_caller]
fn wait_for_reports(client: &mut Driver, text: &str) {
    eventually_within(DEADLINE, "the denial is reported", || {
        events(client, "queen_scope").iter().any(|event| event.contains(text))
    });
}

#[test]
#[ignore = "needs python, node"]
fn caller_needs_only_produce_and_worker_only_consume() {
    let broker = shared(with_authentication());
    each_language(|language| {
        let [service, broadcast, topic] = ["service", "broadcast", "topic"].map(unique);
        let names = [service.as_str(), &broadcast, &topic];
        let mut caller = connect_with(language, &broker, &token("produce", &names));
        let mut worker = connect_with(language, &broker, &token("consume", &names));
        worker.run("serve", &service, 1);
        worker.run("serveBroadcast", &broadcast, 1);
        worker.run("subscribe", &topic, ());
        assert_eq!(caller.run("request", &service, 1), 1);
        assert_eq!(caller.run("requestMany", &broadcast, 2)["replies"], json!([2]));
        caller.run("publish", &topic, 3);
        assert_eq!(worker.run("next", &topic, ()), 3);
        assert_eq!(worker.run("members", &topic, ()).as_array().unwrap().len(), 1);

        for op in ["request", "publish"] {
            assert_eq!(caller.call(command(op, "other", 1)), "scope_denied", "{op}");
        }
        assert_eq!(caller.run("requestMany", "other", 1)["error"], "scope_denied");
        for op in ["serve", "serveBroadcast", "subscribe", "members", "watch"] {
            assert_eq!(worker.call(command(op, "other", 1)), "scope_denied", "{op}");
        }
    });
}

#[test]
#[ignore = "needs python, node"]
fn messages_and_members_carry_the_verified_subject() {
    let broker = shared(with_authentication());
    each_language(|language| {
        let topic = unique("topic");
        let [mut ada, mut bob] = ["ada", "bób"].map(|subject| {
            connect_with(language, &broker, &bearer("admin", subject).replace("Bearer ", ""))
        });
        bob.run("watch", &topic, ());
        assert_eq!(bob.run("nextEvent", "", ()), json!(["list", []]));
        ada.run("subscribeWithSubject", &topic, ());
        assert_eq!(bob.run("nextEvent", "", ())[1]["subject"], "ada");
        assert_eq!(bob.run("members", &topic, ())[0]["subject"], "ada");

        bob.run("publish", &topic, 1);
        assert_eq!(ada.run("nextWithSubject", &topic, ()), json!({"payload": 1, "subject": "bób"}));
        connect_with(language, &broker, &token("produce", &[&topic])).run("publish", &topic, 2);
        assert_eq!(ada.run("nextWithSubject", &topic, ()), json!({"payload": 2, "subject": null}));
    });
}

#[test]
#[ignore = "needs python, node"]
fn service_reports_a_narrower_token_and_resumes_with_a_wider_one() {
    // With io_uring, sockets can briefly outlive a killed process.
    let broker = with_authentication().set("QUEEN_IO", "epoll").start();
    let mut workers = LANGUAGES.map(|language| {
        let name = format!("{language:?}");
        let mut worker = connect_with(language, &broker, &token("consume", &[&name]));
        worker.run("serve", &name, 1);
        worker.run("token", "", token("consume", &["other"]));
        wait_for_reports(&mut worker, &name);
        let reports = events(&mut worker, "queen_scope").len();
        (worker, name, reports)
    });
    broker.kill();
    let restarted = broker.restart();
    let mut caller = connect_with(Language::Rust, &restarted, &token("produce", &["*"]));
    for (worker, name, reports) in &mut workers {
        eventually("the next session is denied", || events(worker, "queen_scope").len() > *reports);
        worker.run("token", "", token("consume", &["*"]));
        assert_eq!(caller.call(command("request", name, 1).wait_for_responder()), 1);
    }
}

#[test]
#[ignore = "needs python, node"]
fn token_without_a_tenant_claim_connects_and_is_renewed_without_a_proxy() {
    let builder = with_authentication().set("QUEEN_TENANCY_HEADER", "on");
    let broker = builder.set("JWT_TRUST_TENANT_HEADER", "on").start();
    each_language(|language| {
        let tenant = "00000000-0000-0000-0000-00000000000a";
        let topic = unique("topic");
        let [ada, bob] = ["ada", "bob"].map(|sub| bearer("read-write", sub).replace("Bearer ", ""));
        let options = json!({"urls": [broker.url()], "token": ada, "tenant": tenant});
        let mut client = Driver::new(language, options);
        client.run("subscribeWithSubject", &topic, ());
        client.run("token", "", bob);
        eventually("the session has the new token", || {
            client.run("publish", &topic, 1);
            client.run("nextWithSubject", &topic, ())["subject"] == "bob"
        });
        assert_eq!(client.run("members", &topic, ())[0]["subject"], "ada", "it has reconnected");
    });
}

#[test]
#[ignore = "needs python, node"]
fn broker_reports_a_tenant_that_is_not_a_uuid() {
    let broker = BrokerBuilder::any().set("QUEEN_TENANCY_HEADER", "on").start();
    each_language(|language| {
        for tenant in ["acme", "租户"] {
            let options = json!({"urls": [broker.url()], "tenant": tenant});
            let outcome = Driver::new(language, options).call(command("publish", "topic", 1));
            assert_eq!(outcome, "ephemeral_bad_request");
        }
    });
}
