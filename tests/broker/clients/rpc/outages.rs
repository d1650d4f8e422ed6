//! Calls and topics while one broker, or every broker, has no database.

use super::*;
use crate::support::link::Link;
use crate::support::queue::name_with_owners;
use crate::support::{Cluster, Database};

/// Returns two brokers, and the link of each to the database.
fn start() -> (Cluster<2>, [Arc<Link>; 2]) {
    let (database, links) = (Database::create(), [Link::start(), Link::start()]);
    let urls = links.each_ref().map(|link| {
        link.set_target(database.port());
        database.proxy_url(link.port)
    });
    let start = |index, builder: BrokerBuilder| builder.set("DATABASE_URL", &urls[index]).start();
    (Cluster::start_on(database, start), links)
}

fn connect_to(language: Language, brokers: &[&Broker]) -> Driver {
    Driver::new(language, json!({"urls": Vec::from_iter(brokers.iter().map(|it| it.url()))}))
}

fn readiness(broker: &Broker) -> (u16, Value) {
    let response = broker.plain_client().get("/readyz");
    (response.status, response.json()["status"].take())
}

#[test]
#[ignore = "needs python, node"]
fn clients_leave_an_evicted_broker_and_calls_through_it_succeed() {
    let (Cluster { brokers: [member, evicted], .. }, [_, link]) = &start();
    let queues = [(1, 2), (2, 1)].map(|(owner, next)| name_with_owners(owner, next, 2));
    let mut worker = connect(Language::Rust, member);
    queues.iter().for_each(|queue| _ = worker.run("serve", queue, 4));
    let mut moving = LANGUAGES.map(|language| connect_to(language, &[evicted, member]));
    let mut staying = LANGUAGES.map(|language| connect(language, evicted));
    for client in moving.iter_mut().chain(&mut staying) {
        client.run("serve", &name_with_owners(2, 1, 2), 1);
    }

    link.set_blocked(true);
    eventually_within(DEADLINE, "it knows of its eviction", || {
        evicted.cluster_brokers().len() == 1
    });
    for client in &mut staying {
        queues.iter().for_each(|queue| assert_eq!(client.run("request", queue, 1), 1));
    }
    for client in &mut moving {
        wait_for_events(client, "connected", 2);
        assert_eq!(client.run("request", &queues[0], 2), 2);
    }
    eventually_within(DEADLINE, "they have joined the worker on the member", || {
        member.sample("queen_sessions") as usize == 1 + moving.len()
    });
    assert_eq!(readiness(evicted), (503, "evicted".into()));
    for client in &mut staying {
        wait_for_events(client, "connected", 2);
        assert_eq!(client.run("request", &queues[1], 4), 4);
    }

    link.set_blocked(false);
    eventually_within(DEADLINE, "it has joined again", || readiness(evicted).0 == 200);
}

#[test]
#[ignore = "needs python, node"]
fn broker_that_restarts_during_an_outage_is_used_only_if_there_is_no_other() {
    let (Cluster { brokers: [member, stopped], .. }, [first_link, second_link]) = &start();
    let service = name_with_owners(1, 2, 2);
    let mut worker = connect(Language::Rust, member);
    worker.run("serve", &service, 4);
    let topic = name_with_owners(1, 2, 2);
    worker.run("subscribe", &topic, ());
    for link in [first_link, second_link] {
        link.set_blocked(true);
        link.cut();
    }
    stopped.terminate();
    let restarted = &stopped.restart();

    for (number, language) in LANGUAGES.into_iter().enumerate() {
        let mut client = connect_to(language, &[restarted, member]);
        assert_eq!(client.call(command("request", &service, 1)), 1, "{language:?}");
        client.run("publish", &topic, number);
        while worker.call(command("next", &topic, ())) != number {}
    }

    // The restarted broker becomes member 3. One of these topics stays on it, and the other moves.
    let topics = [(3, 1), (1, 3)].map(|(owner, next)| name_with_owners(owner, next, 3));
    let unreachable = format!("http://127.0.0.1:{}", Link::start().port);
    let mut clients = LANGUAGES.map(|language| {
        let mut client = Driver::new(language, json!({"urls": [restarted.url(), unreachable]}));
        let local = format!("{language:?}");
        client.run("serve", &local, 1);
        assert_eq!(client.run("request", &local, 2), 2);
        topics.iter().for_each(|topic| _ = client.run("subscribe", topic, ()));
        assert_eq!(count_events(&mut client, "connected"), 1, "{language:?}");
        client
    });
    [first_link, second_link].iter().for_each(|link| link.set_blocked(false));
    for client in &mut clients {
        topics.iter().for_each(|topic| assert_eq!(read(client, topic, 1), json!(["gap"])));
    }
}
