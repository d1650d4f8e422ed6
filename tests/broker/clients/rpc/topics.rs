//! Publishers, subscribers and gaps.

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

fn count_members(client: &mut Driver, queue: &Queue) -> usize {
    client.run("members", &queue.name, ()).as_array().unwrap().len()
}

#[test]
#[ignore = "needs python, node"]
fn subscribers_receive_in_order_until_they_close() {
    each_client(json!({}), |client, queue| {
        let mut other = connect(Language::Rust, &broker());
        other.run("subscribe", &queue.name, ());
        client.run("subscribe", &queue.name, ());
        // More than a subscriber buffers.
        publish(client, queue, 0..600);
        for (subscriber, remaining) in [(client, 1), (&mut other, 0)] {
            expect_numbers(subscriber, queue, 0..600);
            subscriber.run("close", &queue.name, ());
            eventually_within(DEADLINE, "it has left", || {
                count_members(subscriber, queue) == remaining
            });
        }
    });
}

#[test]
#[ignore = "needs python, node"]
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
        eventually_within(DEADLINE, "it has left", || count_members(client, queue) == 1);
    });
}

#[test]
#[ignore = "needs python, node"]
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
#[ignore = "needs python, node"]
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
#[ignore = "needs python, node"]
fn closed_subscription_can_be_drained() {
    each_language(|language| {
        let broker = BrokerBuilder::any().start();
        let (client, queue) = (&mut connect(language, &broker), &broker.queue("topic"));
        client.run("subscribe", &queue.name, ());
        publish(client, queue, 0..10);
        expect_numbers(client, queue, 0..1);
        eventually_within(DEADLINE, "all are delivered", || {
            let topics = broker.plain_client().get("/api/v1/activity/topics").expect(200);
            topics["queues"][0]["delivered"] == 10
        });
        client.run("close", &queue.name, ());
        publish(client, queue, 10..11);
        expect_numbers(client, queue, 1..10);
        assert_eq!(read(client, &queue.name, 2), json!(["$end", "$end"]));
    });
}

#[test]
#[ignore = "slow; needs python, node"]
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
