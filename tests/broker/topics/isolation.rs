//! Subscribers that are slow, silent or numerous do not affect other clients.

use std::time::Duration;

use serde_json::json;

use super::scenarios::publish;
use crate::support::poll::sleep;
use crate::support::session::calls::Frame;
use crate::support::session::topics::{Event, subscribe_frame};
use crate::support::{Broker, BrokerBuilder, Session, Setup, eventually};

const MIB: u64 = 1 << 20;

fn assert_others_are_served(broker: &Broker) {
    let mut session = broker.session();
    session.serve("service", json!({}));
    let ids = session.call_all([1, 2].map(|number| Frame::call("service", number)));
    assert_eq!([session.echo().json(), session.echo().json()], [1, 2]);
    assert_eq!([session.reply(ids[0]), session.reply(ids[1])], [1, 2]);
    let subscriber = session.subscribe("other", json!({"credit": 1}));
    session.publish("other", 1);
    assert_eq!(session.next_event(subscriber), Event::Message(json!(1)));
    broker.queue("pushed").push(&[json!("x".repeat(MIB as usize))]);
}

/// Publishes twice as much as the broker's limit to 20 topics.
fn overfill(broker: &Broker, mut keep_alive: impl FnMut()) {
    let mut publisher = broker.session();
    let text = json!("x".repeat(2_000)).to_string();
    for _ in 0..20 {
        let frames = (0..400).map(|number| Frame::publish_text(&topic(number % 20), &*text));
        let ids = publisher.call_all(frames);
        publisher.expect_published(ids);
        keep_alive();
    }
    assert_others_are_served(broker);
}

fn topic(number: usize) -> String {
    format!("topic.{number}")
}

fn small_broker() -> BrokerBuilder {
    BrokerBuilder::new(Setup::with_shards(2))
        .set("QUEEN_EPHEMERAL_MAX_BYTES", 8 * MIB)
        .set("QUEEN_MESSAGING_MAX_BYTES", 8 * MIB)
}

#[test]
fn session_that_never_reads_gets_gaps_and_fails_nobody() {
    let broker = small_broker().start();
    let mut stalled = broker.session();
    let mut subscribe = |number| stalled.subscribe(&topic(number), json!({"credit": 1_000}));
    let members = Vec::from_iter((0..20).map(&mut subscribe));
    overfill(&broker, || stalled.send_pong());
    members.into_iter().for_each(|member| stalled.expect_gap(member));
}

#[test]
fn subscriptions_are_refused_before_anything_else() {
    const TENANT: &str = "00000000-0000-0000-0000-00000000000a";
    for tenancy in ["off", "on"] {
        let broker = small_broker().set("QUEEN_TENANCY_HEADER", tenancy).start();
        let client = || broker.plain_client().with_header("x-queen-tenant", TENANT);
        let mut greedy = Session::connect(client(), json!({}));
        let mut results = (0..).map(|number| greedy.execute(subscribe_frame(&topic(number))));
        let refusal = results.find(|result| result["status"] != 200).unwrap();
        assert!(refusal["error"].as_str().unwrap().contains("subscriptions"), "{refusal}");

        let (mut session, mut client) = (Session::connect(client(), json!({})), client());
        for number in 0..20 {
            let queue = format!("new{number}");
            let push = json!({"queue": queue, "messages": [{"payload": number}]});
            client.post("/api/v1/ephemeral/push", &push).expect(201);
            let popped = client.get(&format!("/api/v1/ephemeral/pop?queue={queue}&group=g"));
            assert_eq!(popped.expect(200)["messages"][0]["payload"], number);
            session.serve(&queue, json!({}));
            session.publish(&topic(number), 1);
        }
    }
}

#[test]
#[ignore = "slow"]
fn topic_with_one_subscriber_is_small() {
    const TOPICS: usize = 30_000;
    let broker = BrokerBuilder::new(Setup::with_shards(1)).start();
    let mut sessions = [(); 3].map(|()| broker.session());
    let before = broker.resident_bytes();
    for batch in 0..TOPICS / 500 {
        let frames = (0..500).map(|number| subscribe_frame(&topic(500 * batch + number)));
        sessions[batch % 3].add_members(frames.collect());
    }
    // The allocator takes a moment to return the memory of tables that have grown.
    eventually("a topic takes at most 2,900 bytes", || {
        sessions.iter_mut().for_each(Session::send_pong);
        broker.resident_bytes().saturating_sub(before) / TOPICS as u64 <= 2_900
    });
    eprintln!("{} bytes per topic", broker.resident_bytes().saturating_sub(before) / TOPICS as u64);
}

#[test]
fn large_messages_of_one_tenant_evict_nothing_of_another() {
    let broker = small_broker().set("QUEEN_SHARDS", 1).set("QUEEN_TENANCY_HEADER", "on").start();
    let [(mut greedy, _), (mut other, subscriber)] = ['a', 'b'].map(|tenant| {
        let tenant = format!("00000000-0000-0000-0000-00000000000{tenant}");
        let mut session = Session::connect(broker.plain_client(), json!({"tenant": tenant}));
        let subscriber = session.subscribe("q", json!({}));
        (session, subscriber)
    });
    other.publish("q", 1);
    // Each is larger than the budget of all logs.
    let large = Frame::publish_text("q", vec![b'1'; 3 * MIB as usize]);
    let ids = greedy.call_all(vec![large; 2]);
    greedy.expect_published(ids);
    other.add_credit(subscriber, 1);
    assert_eq!(other.next_event(subscriber), Event::Message(json!(1)));
}

#[test]
fn burst_is_not_copied_for_subscribers_that_do_not_read() {
    let broker = BrokerBuilder::new(Setup::with_shards(1)).start();
    let mut stalled = broker.session();
    let members = stalled.subscribe_many("q", 1_000_000, 4_096);
    let before = broker.peak_resident_bytes();
    publish(&broker.queue_named("q"), &[1; 10_000]);
    assert_others_are_served(&broker);
    let used_bytes = broker.sample(r#"queen_buffer_bytes{budget="responses"}"#) as u64;
    assert!(used_bytes < MIB, "{used_bytes}");
    let growth = broker.peak_resident_bytes() - before;
    assert!(growth < 64 * MIB, "{growth}");
    // The subscribers of a session take turns too.
    let frames = (0..5_000).map(|_| stalled.try_take_data(|_| true).unwrap());
    assert!(frames.filter(|frame| frame.member == members[0]).count() < 2_000);
}

#[test]
fn topic_has_more_subscribers_than_a_queue_has_groups() {
    let broker = BrokerBuilder::new(Setup::with_shards(2)).start();
    let mut sessions = [(); 2].map(|()| broker.session());
    let members = sessions.each_mut().map(|session| session.subscribe_many("q", 1, 2_500));
    sessions[0].publish("q", 1);
    for (session, members) in sessions.iter_mut().zip(members) {
        assert!(members.into_iter().all(|member| session.payloads(member, 1) == [1]));
    }
}

#[test]
fn subscribers_without_credit_cause_no_work() {
    const COUNT: usize = 2_000;
    let broker = BrokerBuilder::new(Setup::with_shards(2)).start();
    let queue = broker.queue_named("q");
    queue.configure(json!({"maxLength": 1}));
    let mut sessions = [(); 2].map(|()| broker.session());
    let members = sessions.each_mut().map(|session| session.subscribe_many("q", 0, COUNT / 2));
    (1..3).for_each(|number| publish(&queue, &[number]));
    for (session, members) in sessions.iter_mut().zip(members) {
        members.into_iter().for_each(|member| session.expect_gap(member));
    }
    let total = |family: &str| -> f64 {
        (0..2).map(|core| broker.sample(&format!(r#"{family}{{core="{core}"}}"#))).sum()
    };
    let work = || total("queen_core_iterations_total") + total("queen_core_hops_total");
    let before = work();
    (0..5).for_each(|number| publish(&queue, &[number]));
    sleep(Duration::from_millis(1_200));
    assert!(work() - before < COUNT as f64 / 4.0, "{}", work() - before);
    // Not even a further gap.
    sessions.iter_mut().for_each(Session::assert_idle);
}
