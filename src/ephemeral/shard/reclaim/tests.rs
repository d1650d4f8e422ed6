//! Tests of the early collection of queues and partitions, on two shards with the smallest limit on overhead.

use std::sync::Arc;

use bytes::Bytes;

use crate::api::read_declaration;
use crate::registry::{Pressure, QueueRegistry, RegistryConfig, Removal};
use crate::routing;
use crate::shard::store::Store;
use crate::shard::{Effect, Shard, ShardSettings};
use crate::types::{Command, Grant, Incarnation, Pop, Push, Reply};
use queen_types::{
    DEFAULT_PARTITION, GroupName, MonoTime, PartitionName, QUEUE_MODE_GROUP, QueueName,
    RequestError, RequestId, TenantId,
};

/// Several times as many inboxes as fit.
const REQUESTS: usize = 20_000;
const IDLE_MS: u64 = 300_000;

struct Test {
    shards: [Shard; 2],
    registry: Arc<QueueRegistry>,
    tenant: TenantId,
    now: MonoTime,
    inboxes: usize,
}

fn name(text: &str) -> QueueName<'_> {
    QueueName::new(text).unwrap()
}

fn messages(queue: &str, count: usize) -> Push<'_> {
    Push {
        queue: name(queue),
        partition: PartitionName::new(DEFAULT_PARTITION).unwrap(),
        payloads: vec![Bytes::from_static(b"1"); count].into(),
        ttls_ms: Vec::new(),
    }
}

fn pop<'a>(queue: &'a str, group: &'a str) -> Pop<'a> {
    Pop {
        queue: name(queue),
        partition: None,
        group: GroupName::new(group).unwrap(),
        batch: 1,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: true,
    }
}

impl Test {
    fn new(has_tenancy: bool) -> Test {
        let config = RegistryConfig {
            broker_bytes: 8 << 20,
            queue_bytes: 8 << 20,
            queue_length: 100_000,
            shards: 2,
            ..crate::registry::tests::config()
        };
        let registry = QueueRegistry::new(config).with_tenancy(has_tenancy);
        let registry = Arc::new(registry.with_abandoned_after(IDLE_MS));
        let shards = [0, 1].map(|shard| {
            let settings = ShardSettings {
                incarnation: Incarnation(1),
                shard,
                shards: 2,
                ttl_tick_ms: 100,
                linger_ms: 60_000,
                implicit_idle_ms: IDLE_MS,
            };
            Shard::new(settings, Arc::clone(&registry))
        });
        Test { shards, registry, tenant: TenantId::DEFAULT, now: MonoTime::ZERO, inboxes: 0 }
    }

    /// Runs a command, and then the work that is due on both shards. Each takes 50 µs.
    fn call(&mut self, queue: &str, mut command: Command<'_>) -> Result<(), RequestError> {
        self.now = MonoTime::from_us(self.now.as_us() + 50);
        let partition = match &command {
            Command::Push(Push { partition, .. })
            | Command::Pop(Pop { partition: Some(partition), .. }) => partition.as_str(),
            _ => DEFAULT_PARTITION,
        };
        let (now, owner) = (self.now, routing::owner(self.tenant, queue, partition, 2));
        let request_id = RequestId { request: now.as_us(), ..RequestId::part(0, 0) };
        let mut effects = Vec::new();
        self.shards[usize::from(owner)].apply(
            now,
            request_id,
            self.tenant,
            &mut command,
            &mut effects,
        );
        self.run(effects)
    }

    /// Applies the effects of a shard, and runs the work that is due.
    fn run(&mut self, mut effects: Vec<Effect>) -> Result<(), RequestError> {
        let now = self.now;
        let mut result = Ok(());
        loop {
            let is_due = |shard: &&mut Shard| shard.next_deadline().is_some_and(|at| at <= now);
            match effects.pop() {
                Some(Effect::Reply { reply: Reply::Rejected(err), .. }) => result = Err(err),
                Some(Effect::Send { shard: to, message }) => {
                    self.shards[usize::from(to)].on_message(now, 1 - to, message, &mut effects)
                }
                Some(_) => {}
                None => match self.shards.iter_mut().find(is_due) {
                    Some(shard) => shard.run_due(now, &mut effects),
                    None => return result,
                },
            }
        }
    }

    fn declare(&mut self, queue: &str) {
        self.call(queue, Command::Configure(Box::new(read_declaration(queue, "{}").unwrap())))
            .unwrap();
    }

    fn push(&mut self, queue: &str, count: usize) -> Result<(), RequestError> {
        self.call(queue, Command::Push(messages(queue, count)))
    }

    fn pop(&mut self, queue: &str, group: &str, wait_ms: Option<u64>, auto_ack: bool) {
        let pop = Pop { wait_ms, auto_ack, ..pop(queue, group) };
        self.call(queue, Command::Pop(pop)).unwrap();
    }

    /// Waits for a reply in each of `count` new inboxes, and receives it.
    fn request(&mut self, count: usize) {
        for _ in 0..count {
            let inbox = format!("inbox.{}", self.inboxes);
            self.pop(&inbox, QUEUE_MODE_GROUP, Some(1_000), true);
            self.push(&inbox, 1).unwrap_or_else(|err| panic!("{inbox}: {err}"));
            self.inboxes += 1;
        }
    }

    /// Pushes a reply to a partition of `replies`, and pops it.
    fn reply_in(&mut self, partition: &str, group: &str) -> Result<(), RequestError> {
        let partition = PartitionName::new(partition).unwrap();
        let push = Push { partition: partition.clone(), ..messages("replies", 1) };
        self.call("replies", Command::Push(push))?;
        let pop = Pop { partition: Some(partition), ..pop("replies", group) };
        self.call("replies", Command::Pop(pop))
    }

    fn has_partition(&self, partition: &str) -> bool {
        let mut rings = self.shards.iter().flat_map(|shard| shard.store.rings.iter());
        rings.any(|(_, ring)| *ring.partition == *partition)
    }

    fn advance(&mut self, ms: u64) {
        self.now = self.now.after_ms(ms);
        self.run(Vec::new()).unwrap();
    }

    /// Pushes as many payload bytes as the broker has.
    fn fill_memory(&mut self) {
        let push =
            Push { payloads: vec![vec![b'1'; 1 << 20].into(); 8].into(), ..messages("large", 0) };
        self.call("large", Command::Push(push)).unwrap();
        self.advance(100);
    }

    fn exists(&self, queue: &str) -> bool {
        self.registry.peek(self.tenant, queue).is_some()
    }
}

#[test]
fn oldest_inboxes_make_room_only_under_pressure() {
    for has_tenancy in [false, true] {
        let mut test = Test::new(has_tenancy);
        test.request(500);
        assert_eq!(test.registry.queue_count(), 500);
        test.request(REQUESTS);
        let kept = Vec::from_iter((0..test.inboxes).map(|it| test.exists(&format!("inbox.{it}"))));
        assert!(!kept[..REQUESTS / 2].contains(&true) && !kept[REQUESTS + 400..].contains(&false));
        test.shards.iter().for_each(Shard::check);
    }
}

#[test]
fn oldest_partitions_make_room_and_busy_ones_stay() {
    for has_tenancy in [false, true] {
        let mut test = Test::new(has_tenancy);
        for number in 0..REQUESTS {
            if number % 500 == 0 {
                assert_eq!(test.has_partition("busy"), number > 0);
                test.reply_in("busy", QUEUE_MODE_GROUP).unwrap();
            }
            test.reply_in(&number.to_string(), QUEUE_MODE_GROUP).unwrap();
        }
        let kept = [0, REQUESTS / 2, REQUESTS - 500].map(|it| test.has_partition(&it.to_string()));
        assert_eq!(kept, [false, false, true]);
        test.shards.iter().for_each(Shard::check);
    }
}

#[test]
fn partition_is_collected_although_its_queue_has_hibernated() {
    let mut test = Test::new(false);
    test.declare("replies");
    test.reply_in("old", QUEUE_MODE_GROUP).unwrap();
    // The reply stops lingering, and then the queue hibernates.
    (0..2).for_each(|_| test.advance(61_000));
    assert!(!test.has_partition("old"));
    for number in 0..REQUESTS {
        test.reply_in(&number.to_string(), QUEUE_MODE_GROUP).unwrap();
        assert!(number != 100 || test.has_partition("old"));
    }
    assert!(!test.has_partition("old"));
}

#[test]
fn partitions_of_an_implicit_queue_with_subscribers_are_kept() {
    let mut test = Test::new(false);
    test.reply_in("a", QUEUE_MODE_GROUP).unwrap();
    let tenant = test.registry.tenant(test.tenant).unwrap();
    let home =
        &mut test.shards[usize::from(routing::owner(test.tenant, "replies", DEFAULT_PARTITION, 2))];
    let subscriber = home.attach(test.now, &tenant, "replies", &mut Vec::new()).unwrap();
    subscriber.keep();
    for has_subscribers in [true, false] {
        subscriber.set_has_subscribers(has_subscribers);
        test.request(REQUESTS / 2);
        assert_eq!(test.has_partition("a"), has_subscribers);
    }
}

#[test]
fn error_names_empty_partitions_only_while_they_hold_the_memory() {
    for has_tenancy in [false, true] {
        let mut test = Test::new(has_tenancy);
        // The limit of one queue comes first.
        let error = (0..).find_map(|it: u32| {
            let (queue, name) = ((it % 3).to_string(), it.to_string());
            let partition = PartitionName::new(&name).ok();
            let group = ["even", "odd"][it as usize % 2];
            test.call(&queue, Command::Pop(Pop { partition, ..pop(&queue, group) })).err()
        });
        assert!(error.unwrap().to_string().contains("empty partitions"));

        test.advance(IDLE_MS);
        // Deadlines are processed in slices.
        (0..100).for_each(|_| test.advance(1));
        let error = (0..).find_map(|it: u32| test.push(&format!("q{it}"), 1_000).err());
        assert!(error.unwrap().to_string().contains("consume messages"));
    }
}

#[test]
fn one_event_frees_a_bounded_number_of_partitions_and_lingering_messages() {
    let mut test = Test::new(false);
    test.declare("replies");
    let partition = PartitionName::new("large").unwrap();
    let push = Push { partition: partition.clone(), ..messages("replies", 3_900) };
    test.call("replies", Command::Push(push)).unwrap();
    let pop = Pop { partition: Some(partition), batch: 3_900, ..pop("replies", QUEUE_MODE_GROUP) };
    test.call("replies", Command::Pop(pop)).unwrap();
    (0..2_000).for_each(|it| test.reply_in(&it.to_string(), QUEUE_MODE_GROUP).unwrap());

    test.registry.overhead().add_storage(8 << 20);
    let now = test.now.after_ms(10);
    for shard in &mut test.shards {
        shard.store.reclaimer.search(now);
        while shard.store.reclaimer.has_work() {
            let (rings, messages) = (shard.store.rings.len(), shard.store.linger.total().messages);
            shard.run_due(now, &mut Vec::new());
            assert!(rings - shard.store.rings.len() <= 128);
            assert!(messages - shard.store.linger.total().messages < 3_950);
        }
        assert_eq!(shard.store.rings.len(), 0);
    }
}

#[test]
fn queues_in_use_are_kept() {
    let mut test = Test::new(false);
    test.declare("declared");
    test.push("unread", 1).unwrap();
    test.push("leased", 1).unwrap();
    test.pop("leased", QUEUE_MODE_GROUP, None, false);
    test.pop("polled", QUEUE_MODE_GROUP, Some(60_000), true);
    test.pop("named", "workers", None, true);
    // Its worker has been polling for 20 s, and is now busy.
    for _ in 0..2 {
        test.pop("busy", QUEUE_MODE_GROUP, None, true);
        test.now = test.now.after_ms(20_000);
    }
    test.pop("busy", QUEUE_MODE_GROUP, None, true);
    test.request(REQUESTS);
    for queue in ["declared", "unread", "leased", "polled", "named", "busy"] {
        assert!(test.exists(queue), "{queue}");
    }
}

#[test]
fn inboxes_of_all_shards_give_way_to_messages() {
    let capacity = |inboxes| {
        let mut test = Test::new(false);
        test.request(inboxes);
        // The inboxes hibernate, and their shards have no more work.
        test.now = test.now.after_ms(61_000);
        let pushes =
            (0..).take_while(|it| test.push(&format!("q{}", it / 100), 10).is_ok()).count();
        assert!((0..inboxes).all(|it| !test.exists(&format!("inbox.{it}"))));
        pushes
    };
    assert!(capacity(REQUESTS) * 100 >= capacity(0) * 99);
}

#[test]
fn tenant_at_its_grant_collects_only_its_own_queues() {
    let mut test = Test::new(true);
    let small = TenantId::from_u128(2);
    let grant = Grant {
        enabled: true,
        max_bytes: Some(4_096),
        max_queues: None,
        messages_per_second: None,
    };
    test.registry.set_grants(vec![(small, grant)]);
    test.request(300);
    test.tenant = small;
    test.request(REQUESTS);
    test.tenant = TenantId::DEFAULT;
    assert!((0..300).all(|it| test.exists(&format!("inbox.{it}"))));
}

#[test]
fn inboxes_of_an_idle_tenant_give_way_to_another() {
    let capacity = |inboxes| {
        let mut test = Test::new(true);
        test.request(inboxes);
        test.tenant = TenantId::from_u128(2);
        (0..).take_while(|it| test.push(&format!("q{}", it / 100), 10).is_ok()).count()
    };
    assert!(capacity(REQUESTS) * 100 >= capacity(0) * 90);
}

#[test]
fn queue_is_collected_once_its_named_group_is_deleted() {
    let mut test = Test::new(false);
    test.pop("q", "g", None, true);
    let group = GroupName::new("g").unwrap();
    test.call("q", Command::DeleteGroup { queue: name("q"), group }).unwrap();
    test.request(REQUESTS);
    assert!(!test.exists("q"));
}

#[test]
fn inboxes_whose_replies_expire_are_collected_without_a_command() {
    let mut test = Test::new(false);
    for number in 0.. {
        let inbox = format!("late.{number}");
        let push = Push { ttls_ms: vec![Some(10_000)], ..messages(&inbox, 1) };
        if test.call(&inbox, Command::Push(push)).is_err() {
            break;
        }
    }
    for _ in 0..1_500 {
        test.now = test.now.after_ms(10);
        test.run(Vec::new()).unwrap();
    }
    assert_eq!(test.registry.overhead().pressure(), None);
}

#[test]
fn queues_in_use_are_rarely_examined_and_do_not_delay_the_others() {
    let mut test = Test::new(false);
    while test.registry.overhead().pressure() != Some(Pressure::Severe) {
        test.push(&format!("late.{}", test.registry.queue_count()), 1).unwrap();
    }
    let Store { reclaimer, rings, .. } = &mut test.shards[0].store;
    let mut steps = 0;
    for ms in 1_000..2_000 {
        let now = test.now.after_ms(ms);
        reclaimer.search(now);
        while reclaimer.has_work() {
            assert!(reclaimer.step(now, rings).is_none_or(|(_, queue)| !queue.is_disposable()));
            steps += 1;
        }
    }
    assert!(steps < 30_000, "{steps} steps in a second");
    test.now = test.now.after_ms(2_000);
    test.request(REQUESTS);
}

#[test]
fn queue_that_nobody_has_read_is_deleted_only_when_memory_is_short() {
    let mut test = Test::new(false);
    test.push("unread", 1).unwrap();
    test.advance(2 * IDLE_MS);
    assert!(test.exists("unread"));
    test.fill_memory();
    assert!(!test.exists("unread") && test.exists("large"));
}

#[test]
fn cursor_that_is_held_by_name_and_by_wildcard_counts_as_one_removal() {
    let mut test = Test::new(false);
    test.pop("room", "visitor", None, true);
    let partition = PartitionName::new(DEFAULT_PARTITION).ok();
    let pop = Pop { partition, ..pop("room", "visitor") };
    test.push("room", 2).unwrap();
    test.call("room", Command::Pop(pop)).unwrap();
    test.advance(2 * IDLE_MS);
    test.pop("room", "present", None, true);
    while test.registry.overhead().pressure() != Some(Pressure::Severe) {
        test.push(&format!("late.{}", test.registry.queue_count()), 1_000).unwrap();
    }
    test.advance(100);
    test.pop("room", "present", None, true);
    assert_eq!(test.registry.abandoned().total(Removal::Cursors), 1);
}
