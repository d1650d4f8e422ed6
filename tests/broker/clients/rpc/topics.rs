//! Publishers, subscribers, gaps and members.

use std::ops::Range;

use super::*;

/// Publishes in small bursts. The tests share a broker, and while one of its shards is not scheduled,
/// larger bursts would together fill the channel to it.
fn publish(client: &mut Driver, queue: &Queue, numbers: Range<u64>) {
    for burst in Vec::from_iter(numbers).chunks(50) {
        run_all(client, burst.iter().map(|&number| command("publish", &queue.name, number)));
    }
}

#[track_caller]
fn expect_numbers(client: &mut Driver, queue: &Queue, numbers: Range<u64>) {
    let items = read(client, &queue.name, numbers.clone().count());
    assert_eq!(items, Value::from_iter(numbers));
}

fn groups(queue: &Queue) -> Vec<Value> {
    queue.depth()["groups"].as_array().unwrap().clone()
}

/// Returns the sorted kinds and labels of the members.
fn members(client: &mut Driver, queue: &str) -> Value {
    let members = client.run("members", queue, ());
    let mut members = Vec::from_iter(members.as_array().unwrap().iter().map(|member| {
        assert!(member["id"].is_string(), "{member}");
        json!([member["kind"], member["label"]])
    }));
    members.sort_by_key(Value::to_string);
    members.into()
}

#[test]
fn subscribers_receive_in_order_and_their_groups_end_with_them() {
    each_client(json!({}), |client, queue| {
        let mut other = connect(Language::Rust, &broker());
        other.run("subscribe", &queue.name, ());
        client.run("subscribe", &queue.name, ());
        publish(client, queue, 0..600);
        // The messages that a subscriber cannot buffer stay on the broker.
        assert!(groups(queue).iter().all(|group| group["pending"] != 0));
        for (subscriber, remaining) in [(client, 1), (&mut other, 0)] {
            expect_numbers(subscriber, queue, 0..600);
            subscriber.run("close", &queue.name, ());
            eventually_within(DEADLINE, "the group is removed", || {
                groups(queue).len() == remaining
            });
        }
    });
}

#[test]
fn absent_and_killed_subscribers_do_not_fill_a_topic() {
    each_client(json!({}), |client, queue| {
        queue.configure(json!({"maxLength": 100}));
        publish(client, queue, 0..150);

        let mut killed = connect(Language::Node, &broker());
        killed.run("subscribe", &queue.name, ());
        client.run("subscribe", &queue.name, ());
        drop(killed);
        for start in [200, 250, 300] {
            publish(client, queue, start..start + 50);
            expect_numbers(client, queue, start..start + 50);
        }
        eventually_within(DEADLINE, "the group is removed", || groups(queue).len() == 1);
    });
}

#[test]
fn subscriber_that_falls_behind_gets_a_gap_wherever_messages_are_missing() {
    each_client(json!({}), |client, queue| {
        queue.configure(json!({"maxLength": 10}));
        client.run("subscribe", &queue.name, ());
        // More than the library and the queue can hold together.
        publish(client, queue, 0..600);
        let mut expected = Some(0);
        let mut gaps = 0;
        while expected != Some(600) {
            let item = client.call(command("next", &queue.name, ()));
            match item.as_u64() {
                Some(number) => assert_eq!(number, expected.unwrap_or(number)),
                None => assert_eq!(item, "gap"),
            }
            expected = item.as_u64().map(|number| number + 1);
            gaps += usize::from(expected.is_none());
        }
        assert!(gaps > 0);
    });
}

#[test]
fn new_subscriber_receives_only_later_messages() {
    each_client(json!({}), |client, queue| {
        let mut first = connect(Language::Rust, &broker());
        first.run("subscribe", &queue.name, ());
        publish(client, queue, 0..300);
        expect_numbers(&mut first, queue, 0..300);
        client.run("subscribe", &queue.name, ());
        publish(&mut first, queue, 300..303);
        expect_numbers(client, queue, 300..303);
    });
}

#[test]
fn closed_subscription_can_be_drained() {
    each_client(json!({}), |client, queue| {
        client.run("subscribe", &queue.name, ());
        publish(client, queue, 0..10);
        expect_numbers(client, queue, 0..1);
        eventually_within(DEADLINE, "all are delivered", || groups(queue)[0]["pending"] == 0);
        client.run("close", &queue.name, ());
        publish(client, queue, 10..11);
        expect_numbers(client, queue, 1..10);
        assert_eq!(read(client, &queue.name, 2), json!(["$end", "$end"]));
    });
}

#[test]
fn members_are_listed_with_their_labels_until_they_close() {
    each_client(json!({}), |client, queue| {
        assert_eq!(members(client, &broker().queue("absent").name), json!([]));
        let name = &queue.name;
        let mut killed = connect(Language::Node, &broker());
        killed.run("subscribe", name, ());
        run_all(client, [command("serve", name, 1).label(7)]);
        run_all(client, [command("serveBroadcast", name, 1).label("é")]);
        run_all(client, [command("subscribe", name, ()).label(json!({"name": "ada"}))]);
        let workers = [json!(["broadcastWorker", "é"]), json!(["worker", 7])];
        assert_eq!(
            members(client, name),
            json!([workers[0], ["subscriber", null], ["subscriber", {"name": "ada"}], workers[1]])
        );

        client.run("close", name, ());
        drop(killed);
        eventually_within(DEADLINE, "two have left", || members(client, name) == json!(workers));
        let oversized = command("subscribe", name, ()).label("x".repeat(1024));
        assert_eq!(client.call(oversized), "ephemeral_bad_request");
    });
}

#[test]
fn members_include_every_page() {
    let broker = broker();
    let queue = broker.queue("crowd");
    let mut workers = connect(Language::Rust, &broker);
    run_all(&mut workers, (1000..2100).map(|label| command("serve", &queue.name, 1).label(label)));
    let expected = Value::from_iter((1000..2100).map(|label| json!(["worker", label])));
    each_language(|language| {
        assert!(members(&mut connect(language, &broker), &queue.name) == expected);
    });
}

#[test]
fn ten_thousand_subscriptions_resume_with_a_gap_after_a_reconnect() {
    let names = Vec::from_iter((0..10_000).map(|number| format!("topic.{number}")));
    let for_all = |op| names.iter().map(move |name| command(op, name, name));
    each_language(|language| {
        // With io_uring, sockets can briefly outlive a killed process.
        let broker = BrokerBuilder::any().set("QUEEN_IO", "epoll").start();
        let mut client = connect(language, &broker);
        run_all(&mut client, for_all("subscribe"));
        broker.kill();
        let _restarted = broker.restart();
        for tag in client.start_all(for_all("next")) {
            assert_eq!(client.wait(tag), "gap", "{language:?}");
        }
        run_all(&mut client, for_all("publish"));
        for (tag, name) in client.start_all(for_all("next")).into_iter().zip(&names) {
            assert_eq!(client.wait(tag), *name, "{language:?}");
        }
    });
}
