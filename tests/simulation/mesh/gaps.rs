//! Pops with `gaps=true`: each cause of a gap, and the absence of gaps without a cause.

use queen_ephemeral::types::{Command, Pop, Popped, Push, Reply};
use queen_types::{PartitionName, Placement, RequestId};

use super::broker::{Broker, IDLE_MS, brokers, delete_group, name, pop, small};
use super::cores::MeshConfig;
use super::hops::config;

const ONE_MESSAGE: &str = r#"{"maxLength":1,"policy":"dropOldest"}"#;

/// The group `cache` of queue `q`, which has had its first gap.
struct Cache {
    broker: Broker,
    room: &'static str,
    pop: Pop<'static>,
}

/// Caches with named and wildcard pops, whose rooms are on the home shard and on others.
fn caches(options: &str) -> Vec<Cache> {
    let mut caches = Vec::new();
    for room in ["Default", "a", "b"] {
        for partition in [Some(room), None] {
            for mut broker in brokers() {
                broker.configure("q", options);
                let pop = Pop { gaps: true, ..pop("q", partition, "cache") };
                let mut cache = Cache { broker, room, pop };
                cache.assert_one_gap();
                caches.push(cache);
            }
        }
    }
    caches
}

impl Cache {
    fn push(&mut self, ttl_ms: Option<u64>) {
        let partition = PartitionName::new(self.room).unwrap();
        let push =
            Push { queue: name("q"), partition, payloads: small(1).into(), ttls_ms: vec![ttl_ms] };
        self.broker.call(Command::Push(push)).unwrap();
    }

    fn poll(&mut self) -> Popped {
        self.broker.popped(self.pop.clone())
    }

    fn park(&mut self) -> RequestId {
        let id =
            self.broker.submit(Command::Pop(Pop { wait_ms: Some(60_000), ..self.pop.clone() }));
        self.broker.sleep(1);
        id
    }

    /// The gap of a parked pop, or `None` if it is still waiting.
    fn gap_of(&mut self, id: RequestId) -> Option<bool> {
        self.broker.sleep(1);
        self.broker.reply(id).map(|reply| match reply {
            Reply::Popped(popped) => popped.gap,
            other => panic!("{other:?}"),
        })
    }

    #[track_caller]
    fn assert_one_gap(&mut self) {
        let id = self.park();
        assert_eq!(self.gap_of(id), Some(true), "{:?}", self.pop);
        assert!(!self.poll().gap, "{:?}", self.pop);
        self.broker.check();
    }

    fn requeue(&mut self, popped: Popped) {
        self.broker.mesh.cores[0].requeue(self.broker.mesh.now, popped);
        self.broker.sleep(1);
    }
}

#[test]
fn eviction_is_reported_only_to_a_pop_that_asks() {
    for mut cache in caches(ONE_MESSAGE) {
        cache.push(None);
        cache.push(None);
        assert!(!cache.broker.popped(Pop { gaps: false, ..cache.pop.clone() }).gap);
        cache.assert_one_gap();
    }
}

#[test]
fn expiry_is_reported_also_after_a_long_pause() {
    for (options, ttl_ms) in [(r#"{"ttlMs":500}"#, None), ("{}", Some(500)), ("{}", Some(0))] {
        for mut cache in caches(options) {
            for away_ms in [500, 100_000, 3 * IDLE_MS] {
                cache.push(ttl_ms);
                cache.broker.sleep(away_ms);
                cache.assert_one_gap();
            }
        }
    }
}

#[test]
fn expiry_is_reported_from_a_shard_that_the_first_pop_did_not_reach() {
    for mut broker in brokers() {
        broker.configure("q", r#"{"ttlMs":1000}"#);
        // The new group takes the place of this one.
        broker.take(pop("q", None, "deleted"));
        broker.call(delete_group("deleted")).unwrap();
        for room in ["a", "b", "c", "d"] {
            broker.push("q", room, small(1)).unwrap();
        }
        for _ in 0..2 {
            assert!(broker.popped(Pop { batch: 1, gaps: true, ..pop("q", None, "cache") }).gap);
            broker.sleep(2_000);
        }
        assert_eq!(broker.backlog("cache"), Some((0, 3)));
    }
}

#[test]
fn expiry_that_a_pop_finds_is_reported_by_that_pop() {
    let mut broker = Broker::with_config(MeshConfig { ttl_tick_ms: 60_000, ..config() }, false);
    broker.configure("q", r#"{"ttlMs":1000}"#);
    let poll = Pop { gaps: true, ..pop("q", None, "cache") };
    broker.take(poll.clone());
    for room in ["Default", "a", "b", "c"] {
        broker.push("q", room, small(1)).unwrap();
        broker.sleep(1_000);
        assert!(broker.popped(poll.clone()).gap, "{room}");
    }
}

#[test]
fn gap_survives_the_hibernation_of_a_drained_partition() {
    for mut cache in caches(ONE_MESSAGE) {
        cache.push(None);
        cache.push(None);
        cache.broker.take(Pop { gaps: false, ..cache.pop.clone() });
        cache.broker.sleep(100_000);
        cache.assert_one_gap();
    }
}

#[test]
fn loss_of_an_abandoned_cursor_is_reported_at_its_return() {
    for options in [r#"{"maxLength":3,"ttlMs":300000}"#, r#"{"maxLength":3,"policy":"dropOldest"}"#]
    {
        for mut cache in caches(options) {
            for away_ms in [IDLE_MS / 2, IDLE_MS / 2, 0, 0] {
                cache.broker.sleep(away_ms);
                cache.push(None);
                cache.broker.take(pop("q", Some(cache.room), "live"));
            }
            assert!(cache.broker.popped(Pop { batch: 0, ..cache.pop.clone() }).gap);
            cache.poll();
            assert!(!cache.poll().gap);
        }
    }
}

#[test]
fn loss_of_a_leased_message_is_reported() {
    for options in [ONE_MESSAGE, r#"{"retryLimit":1}"#, r#"{"ttlMs":1000}"#] {
        for mut cache in caches(options) {
            cache.push(None);
            cache.broker.take(Pop { auto_ack: false, ..cache.pop.clone() });
            cache.push(None);
            cache.broker.take(Pop { gaps: false, ..cache.pop.clone() });
            let parked = [cache.park(), cache.park()];
            cache.broker.sleep(30_000);
            assert_eq!(parked.map(|id| cache.gap_of(id)), [Some(true), None], "{options}");
        }
    }
}

#[test]
fn reset_and_deletions_are_reported_whether_or_not_a_pop_waits() {
    for command in [Command::Reset(name("q")), Command::Delete(name("q")), delete_group("cache")] {
        for mut cache in caches("{}") {
            cache.push(None);
            cache.broker.call(command.clone()).unwrap();
            cache.assert_one_gap();
            let id = cache.park();
            cache.broker.call(command.clone()).unwrap();
            assert_eq!(cache.gap_of(id), Some(true), "{command:?}");
        }
    }
}

#[test]
fn move_is_reported() {
    let move_to = |broker: &mut Broker, owner| {
        let (owners, local) = (vec![owner], Some(1));
        broker.mesh.registry.set_placement(Placement { owners, local, ..Placement::default() });
        for core in &mut broker.mesh.cores {
            while core.process_moves(broker.mesh.now) {}
        }
    };
    for mut cache in caches("{}") {
        let id = cache.park();
        move_to(&mut cache.broker, 2);
        assert_eq!(cache.gap_of(id), Some(true));
        move_to(&mut cache.broker, 1);
        // The end of the census gives a further gap to a cache that has already returned.
        cache.broker.sleep(1);
        cache.assert_one_gap();
    }
}

/// Adds a member that owns no queue and never takes part in the census, and waits for the gap that
/// is due without it.
fn change_membership(broker: &mut Broker) {
    let (owners, local, incarnations) = (vec![1], Some(1), vec![(1, 1), (2, 2)]);
    broker.mesh.registry.set_placement(Placement { owners, local, incarnations, last_joined: 2 });
    for core in &mut broker.mesh.cores {
        while core.process_moves(broker.mesh.now) {}
    }
    broker.sleep(5_001);
}

#[test]
fn later_gap_of_a_move_is_reported_without_skipping_a_message() {
    for is_waiting in [false, true] {
        for mut cache in caches("{}") {
            let id = is_waiting.then(|| cache.park());
            change_membership(&mut cache.broker);
            match id {
                Some(id) => assert_eq!(cache.gap_of(id), Some(true), "{:?}", cache.pop),
                None => cache.assert_one_gap(),
            }
            cache.broker.sleep(60_000);
            assert!(!cache.poll().gap, "{:?}", cache.pop);
            cache.push(None);
            assert_eq!(cache.broker.backlog("cache"), Some((1, 0)));
        }
    }
}

#[test]
fn later_gap_of_a_move_is_reported_in_each_named_partition() {
    let rooms = Vec::from_iter((0..2_000).map(|number| number.to_string()));
    for mut broker in brokers() {
        let poll = |broker: &mut Broker, room: &str| {
            broker.popped(Pop { gaps: true, ..pop("q", Some(room), "cache") })
        };
        for room in &rooms {
            poll(&mut broker, room);
            broker.push("q", room, small(1)).unwrap();
        }
        change_membership(&mut broker);
        for room in &rooms {
            let popped = poll(&mut broker, room);
            assert!(popped.gap && popped.messages.len() == 1 && !poll(&mut broker, room).gap);
        }
        broker.check();
    }
}

#[test]
fn expiry_of_one_cursor_is_reported_only_in_its_partition() {
    for mut cache in caches(r#"{"groupExpiresMs":10000}"#) {
        cache.push(None);
        for round in 0..4 {
            let elsewhere = Pop { gaps: true, ..pop("q", Some("elsewhere"), "cache") };
            assert!(!cache.broker.popped(elsewhere).gap || round == 0);
            cache.broker.sleep(4_000);
        }
        cache.assert_one_gap();
    }
}

#[test]
fn gap_closes_a_window() {
    for mut cache in caches(r#"{"windowBuffer":{"ms":30000,"count":5}}"#) {
        let id = cache.park();
        cache.push(Some(1_000));
        assert_eq!(cache.gap_of(id), None);
        cache.broker.sleep(1_100);
        assert_eq!(cache.gap_of(id), Some(true), "{} {:?}", cache.room, cache.pop);
    }
}

#[test]
fn gap_of_an_undelivered_response_goes_to_the_next_pop() {
    for mut cache in caches("{}") {
        cache.push(Some(0));
        let popped = cache.poll();
        cache.requeue(popped);
        cache.assert_one_gap();
    }
}

#[test]
fn gap_of_an_undelivered_response_goes_to_a_waiting_pop() {
    for mut cache in caches("{}") {
        cache.push(Some(0));
        let popped = cache.poll();
        let id = cache.park();
        cache.requeue(popped);
        assert_eq!(cache.gap_of(id), Some(true), "{:?}", cache.pop);
    }
}

#[test]
fn gap_of_an_undelivered_response_stays_with_its_partition() {
    for mut cache in caches("{}").into_iter().filter(|it| it.pop.partition.is_some()) {
        cache.push(Some(0));
        let popped = cache.poll();
        cache.requeue(popped);
        cache.broker.take(Pop { gaps: true, ..pop("q", Some("elsewhere"), "cache") });
        cache.assert_one_gap();
    }
}

#[test]
fn undelivered_message_causes_a_gap_only_if_it_no_longer_fits() {
    for mut cache in caches(r#"{"maxLength":1}"#) {
        cache.push(None);
        let popped = cache.poll();
        cache.requeue(popped);
        let popped = cache.poll();
        assert_eq!((popped.messages.len(), popped.gap), (1, false));
        cache.push(None);
        cache.requeue(popped);
        cache.assert_one_gap();
    }
}

#[test]
fn undelivered_message_of_a_collected_partition_causes_a_gap() {
    for is_recreated in [false, true] {
        for mut broker in brokers() {
            broker.configure("q", "{}");
            let pop = Pop { gaps: true, ..pop("q", None, queen_types::QUEUE_MODE_GROUP) };
            let mut cache = Cache { broker, room: "a", pop };
            cache.assert_one_gap();
            cache.push(None);
            let popped = cache.poll();
            cache.broker.run_short_of_overhead();
            if is_recreated {
                cache.push(None);
                assert!(!cache.poll().gap);
            }
            cache.requeue(popped);
            cache.assert_one_gap();
        }
    }
}

#[test]
fn subscriber_that_keeps_up_gets_no_gap() {
    for options in [ONE_MESSAGE, r#"{"ttlMs":1000}"#, r#"{"ttlMs":0}"#] {
        for mut cache in caches(options) {
            cache.broker.take(pop("q", None, "dead"));
            // Partitions appear, hibernate and are collected.
            for round in 0..30 {
                let id = cache.park();
                if round % 10 < 3 {
                    cache.push(None);
                } else if round % 10 == 3 {
                    cache.broker.push("q", &round.to_string(), small(1)).unwrap();
                }
                cache.broker.sleep(130_000);
                assert_eq!(cache.gap_of(id), Some(false), "{options} {round} {:?}", cache.pop);
            }
        }
    }
}

#[test]
fn gap_goes_to_the_next_parked_pop_if_the_first_is_cancelled() {
    for mut cache in caches("{}").into_iter().filter(|cache| cache.broker.mesh.len() == 1) {
        let [first, second] = [cache.park(), cache.park()];
        cache.broker.submit(Command::Reset(name("q")));
        cache.broker.mesh.cores[0].cancel(cache.broker.mesh.now, first);
        assert_eq!(cache.gap_of(second), Some(true));
    }
}
