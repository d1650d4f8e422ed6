//! Rejections, malformed messages, credentials and broker failures.

use super::*;
use crate::support::broker::free_port;
use crate::support::queue::name_with_owners;
use crate::support::tls::Certificate;
use crate::support::token::{SECRET, bearer};
use crate::support::{Cluster, eventually};

#[test]
#[ignore = "needs python, node"]
fn request_without_a_responder_fails_unless_it_waits() {
    each_client(json!({}), |client, queue| {
        let waiting = client.start(request(queue, 1));
        assert_eq!(client.call(command("request", &queue.name, 2)), "no_responders");
        client.run("serve", &queue.name, 1);
        assert_eq!(client.wait(waiting), 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn service_waits_for_its_broker_and_reports_the_connection_state() {
    let port = free_port();
    let mut clients = LANGUAGES.map(|language| {
        let options = json!({"urls": [format!("http://127.0.0.1:{port}")]});
        let (mut client, queue) = (Driver::new(language, options), format!("{language:?}"));
        let serving = client.start(command("serve", &queue, 1));
        eventually("the failure is logged", || !events(&mut client, "log: ").is_empty());
        assert!(!client.has_finished(serving), "{language:?}");
        (client, queue, serving)
    });
    let broker = BrokerBuilder::any().set("QUEEN_IO", "epoll").start_on(port).ok().unwrap();
    for (client, queue, serving) in &mut clients {
        client.outcome(*serving).unwrap();
        assert_eq!(client.run("request", queue, 1), 1);
    }
    broker.kill();
    for (client, ..) in &mut clients {
        eventually("the loss is reported", || {
            events(client, "").contains(&"disconnected".to_owned())
        });
    }
    let restarted = broker.restart();
    for (client, queue, _) in &mut clients {
        assert_eq!(client.call(request(&restarted.queue_named(queue), 2)), 2);
        let mut changes = events(client, "connected");
        changes.retain(|event| !event.starts_with("log: "));
        assert_eq!(changes, ["connected", "disconnected", "connected"], "{queue}");
    }
}

#[test]
#[ignore = "needs python, node"]
fn rejection_affects_only_its_own_call() {
    each_client(json!({}), |client, queue| {
        queue.configure(json!({"maxLength": 2}));
        let tags = client.start_all((0..3).map(|number| request(queue, number)));
        assert_eq!(client.wait(tags[2]), "queue_full");
        client.run("serve", &queue.name, 4);
        assert_eq!([client.wait(tags[0]), client.wait(tags[1])], [0, 1]);

        let tags = client.start_all([command("request", "", 1), request(queue, 2)]);
        assert_eq!(client.wait(tags[0]), "ephemeral_bad_request");
        assert_eq!(client.wait(tags[1]), 2);
        assert_eq!(client.call(command("serve", "", 1)), "ephemeral_bad_request");
    });
}

#[test]
#[ignore = "needs python, node"]
fn killed_worker_fails_its_running_call_and_not_the_waiting_one() {
    let broker = broker();
    each_language(|language| {
        let queue = broker.queue("lost");
        let [mut caller, mut worker] = [(); 2].map(|()| connect(language, &broker));
        worker.run("serve", &queue.name, 1);
        let tags = caller.start_all([request(&queue, "hang"), request(&queue, 1)]);
        wait_for_events(&mut worker, "started", 1);
        drop(worker);
        assert_eq!(caller.wait(tags[0]), "worker_lost");
        caller.run("serve", &queue.name, 1);
        assert_eq!(caller.wait(tags[1]), 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn killed_broker_fails_sent_calls_without_resending_them() {
    each_language(|language| {
        // With io_uring, sockets can briefly outlive a killed process.
        let brokers = [(); 2].map(|()| BrokerBuilder::any().set("QUEEN_IO", "epoll").start());
        let urls = brokers.each_ref().map(Broker::url);
        let mut client = Driver::new(language, json!({"urls": urls}));
        let [first, second] = brokers.each_ref().map(|broker| broker.queue_named("jobs"));
        client.run("serve", "echo", 1);
        client.run("subscribe", "events", ());
        let tag = client.start(request(&first, "lost"));
        wait_for_backlog(&first, 1);
        brokers[0].kill();
        assert_eq!(client.wait(tag), "outcome_unknown");
        assert_eq!(client.call(command("request", "echo", 1).wait_for_responder()), 1);
        assert_eq!(client.call(command("next", "events", ())), "gap");
        client.run("publish", "events", 2);
        assert_eq!(client.run("next", "events", ()), 2);
        assert_eq!(second.waiting_calls(), Some(0));

        brokers[1].kill();
        eventually_within(DEADLINE, "calls are no longer sent", || {
            client.call(request(&first, "expired").timeout_ms(100)) == "unavailable"
        });
        let cancelled = client.start(request(&first, "cancelled"));
        let buffered = client.start(command("request", "echo", 3).wait_for_responder());
        client.run("cancel", "", cancelled);
        let restarted = brokers[0].restart();
        assert_eq!(client.wait(buffered), 3);
        assert_eq!(restarted.queue_named("jobs").waiting_calls(), Some(0));
    });
}

#[test]
#[ignore = "needs python, node"]
fn frozen_owner_delays_only_calls_to_its_own_queues() {
    let cluster = Cluster::start();
    let [first, second] = cluster.brokers;
    let mut clients = LANGUAGES.map(|language| {
        let mut client = connect(language, &first);
        let [local, remote] = [name_with_owners(1, 2, 2), name_with_owners(2, 1, 2)];
        client.run("serve", &local, 1);
        eventually("the owner responds", || client.call(command("publish", &remote, 0)).is_null());
        (client, local, remote)
    });
    second.while_stopped(|| {
        for (client, local, remote) in &mut clients {
            let tags =
                client.start_all([command("request", remote, 1), command("request", local, 2)]);
            assert_eq!(client.wait(tags[1]), 2);
            assert_eq!(client.run("request", local, 3), 3);
            assert!(!client.has_finished(tags[0]));
        }
    });
}

fn broker_with_authentication() -> Arc<Broker> {
    shared(BrokerBuilder::any().set("JWT_ENABLED", "true").set("JWT_SECRET", SECRET))
}

fn token(role: &str) -> String {
    bearer(role, "ada").replace("Bearer ", "")
}

#[test]
#[ignore = "needs python, node"]
fn token_is_renewed_without_ending_the_session() {
    let broker = broker_with_authentication();
    each_language(|language| {
        let options = json!({"urls": [broker.url()], "token": token("write-only")});
        let (mut client, queue) = (Driver::new(language, options), broker.queue("echo"));
        // Only the session that has sent this request can receive its reply.
        let tag = client.start(request(&queue, 1));
        assert_eq!(client.call(command("serve", &queue.name, 1)), "forbidden");
        client.run("token", "", token("read-write"));
        client.run("serve", &queue.name, 1);
        assert_eq!(client.wait(tag), 1);
    });
}

#[test]
#[ignore = "needs python, node"]
fn token_is_sent_and_can_be_replaced() {
    let broker = broker_with_authentication();
    each_language(|language| {
        let options = json!({"urls": [broker.url()], "token": token("guest")});
        let (mut client, queue) = (Driver::new(language, options), broker.queue("echo"));
        assert_eq!(client.call(request(&queue, 1)), "forbidden");
        client.run("token", "", "invalid");
        assert_eq!(client.call(command("serve", "echo", 1)), "unauthorized");
        client.run("token", "", token("read-write"));
        client.run("serve", &queue.name, 1);
        assert_eq!(client.call(request(&queue, 2)), 2);
    });
}

#[test]
#[ignore = "needs python, node"]
fn handler_sees_the_verified_subject_of_its_caller() {
    let broker = broker_with_authentication();
    let client_of = |language, subject| {
        let token = bearer("read-write", subject).replace("Bearer ", "");
        Driver::new(language, json!({"urls": [broker.url()], "token": token}))
    };
    each_language(|language| {
        let (mut worker, queue) = (client_of(language, "worker"), broker.queue("echo"));
        worker.run("serve", &queue.name, 1);
        assert_eq!(client_of(Language::Rust, "zoë").run("request", &queue.name, "subject"), "zoë");
        assert_eq!(worker.run("request", &queue.name, "subject"), "worker");
    });
    each_client(json!({}), |client, queue| {
        client.run("serve", &queue.name, 1);
        assert_eq!(client.run("request", &queue.name, "subject"), Value::Null);
    });
}

#[test]
#[ignore = "needs python, node"]
fn tls_requires_a_trusted_certificate() {
    let (trusted, unrelated) = (Certificate::new(), Certificate::new());
    let broker = BrokerBuilder::any().with_tls(&trusted).start();
    let url = format!("https://{}", broker.address());
    each_language(|language| {
        let [mut client, mut distrustful] = [&trusted, &unrelated].map(|certificate| {
            let ca = std::fs::read_to_string(&certificate.files.chain).unwrap();
            Driver::new(language, json!({"urls": [url], "ca": ca}))
        });
        assert_eq!(distrustful.call(command("request", "q", 1).timeout_ms(1000)), "unavailable");
        let queue = broker.queue("echo");
        client.run("serve", &queue.name, 1);
        for data in [1, 300_000, 1].map(|length| "x".repeat(length)) {
            assert!(client.run("request", &queue.name, &data) == data);
        }
    });
}
