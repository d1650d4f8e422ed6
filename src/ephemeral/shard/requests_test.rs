//! Tests of the timing of live consumers, and of requests that race with a move.

use bytes::Bytes;

use super::*;
use crate::registry::{QueueRegistry, RegistryConfig};
use crate::shard::ShardSettings;
use crate::types::{Command, Incarnation, Pop, Popped, Push, Reply};
use queen_types::{GroupName, PartitionName, Placement, QueueName, ReplyAddress, RequestId};

const LEASE_MS: u64 = 30_000;

struct Test {
    shard: Shard,
    now: MonoTime,
    last_request: RequestId,
}

fn queue() -> QueueName<'static> {
    QueueName::new("q").unwrap()
}

fn pop(group: &'static str) -> Pop<'static> {
    Pop {
        queue: queue(),
        partition: None,
        group: GroupName::new(group).unwrap(),
        batch: 1,
        wait_ms: None,
        since: None,
        is_subscription: true,
        subscriber: None,
        member: None,
        auto_ack: true,
    }
}

impl Test {
    fn new() -> Test {
        let registry = QueueRegistry::new(RegistryConfig {
            broker_bytes: 1 << 30,
            queue_bytes: 1 << 20,
            queue_length: 10_000,
            lease_ms: LEASE_MS,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 1,
            shards: 1,
            group_expires_ms: None,
            max_ttl_ms: None,
        });
        let settings = ShardSettings {
            incarnation: Incarnation(1),
            shard: 0,
            shards: 1,
            ttl_tick_ms: 100,
            linger_ms: 60_000,
            implicit_idle_ms: 300_000,
        };
        let shard = Shard::new(settings, Arc::new(registry));
        Test { shard, now: MonoTime::ZERO, last_request: RequestId::part(0, 0) }
    }

    fn apply(&mut self, mut command: Command<'_>) -> Option<Reply> {
        self.last_request.request += 1;
        let mut effects = Vec::new();
        let id = self.last_request;
        self.shard.apply(self.now, id, TenantId::DEFAULT, &mut command, &mut effects);
        effects.into_iter().find_map(|effect| match effect {
            Effect::Reply { request_id, reply } if request_id == id => Some(reply),
            _ => None,
        })
    }

    /// Pushes a request to a partition that is named like its call.
    fn request(&mut self, id: &str, waits_for_responder: bool) -> Result<(), RequestError> {
        let call = Call { address: ReplyAddress::default(), id: id.into(), waits_for_responder };
        let push = Push {
            queue: queue(),
            partition: PartitionName::new(id).unwrap(),
            payloads: vec![Bytes::from_static(b"1")],
            ttls_ms: vec![Some(3_600_000)],
            call: Some(Arc::new(call)),
            is_publish: false,
        };
        match self.apply(Command::Push(push)) {
            Some(Reply::Rejected(err)) => Err(err),
            _ => Ok(()),
        }
    }

    fn take(&mut self, pop: Pop<'_>) -> Popped {
        match self.apply(Command::Pop(pop)) {
            Some(Reply::Popped(popped)) => popped,
            other => panic!("{other:?}"),
        }
    }

    fn register(&mut self, group: &'static str) -> RequestId {
        assert!(self.apply(Command::Pop(pop(group).registration())).is_none());
        self.last_request
    }

    fn requeue(&mut self, popped: Popped) {
        self.shard.requeue(self.now, popped, &mut Vec::new());
    }

    fn move_queue(&mut self) {
        let placement = Placement { owners: vec![2], local: Some(1), ..Placement::default() };
        self.shard.registry.set_placement(placement);
    }

    /// Runs the deadlines of the next `ms`, and returns the ids of the calls that have failed, all
    /// of which must have `error`.
    fn failures_within(&mut self, ms: u64, error: &RequestError) -> Vec<String> {
        let end = self.now.after_ms(ms);
        let mut ids = Vec::new();
        while let Some(at) = self.shard.next_deadline().filter(|&at| at <= end) {
            self.now = self.now.max(at);
            self.shard.run_due(self.now, &mut Vec::new());
            while let Some(FailedCall { failure, .. }) = self.shard.next_failed_call() {
                assert_eq!(failure.error, *error);
                ids.push(failure.id.into());
            }
        }
        self.now = end;
        self.shard.check();
        ids.sort();
        ids
    }

    /// Asserts that a request is accepted now, and fails after exactly `ms`.
    fn assert_live_for(&mut self, ms: u64) {
        self.request("queued", false).unwrap();
        assert!(self.failures_within(ms - 1, &no_responders()).is_empty());
        assert_eq!(self.failures_within(1, &no_responders()), ["queued"]);
        assert_eq!(self.request("late", false), Err(no_responders()));
    }
}

fn no_responders() -> RequestError {
    RequestError::NoResponders { queue: "q".into() }
}

#[test]
fn consumers_stay_live_for_their_period() {
    let mut test = Test::new();
    test.shard.registry.expect_consumers_until(test.now.after_ms(CONSUMER_GRACE_MS));
    test.assert_live_for(CONSUMER_GRACE_MS);

    let [first, second] = [test.register("g"), test.register("g")];
    test.shard.cancel(test.now, first, &mut Vec::new());
    assert!(test.failures_within(3_600_000, &no_responders()).is_empty());
    test.request("early", false).unwrap();
    assert!(test.failures_within(1_234, &no_responders()).is_empty());
    test.shard.cancel(test.now, second, &mut Vec::new());
    assert!(test.failures_within(CONSUMER_GRACE_MS - 1, &no_responders()).is_empty());
    assert_eq!(test.failures_within(1, &no_responders()), ["early"]);

    test.take(pop("g").busy_notice());
    test.assert_live_for(LEASE_MS);

    let partition = Some(PartitionName::new("other").unwrap());
    let waiting = Pop { partition, wait_ms: Some(50_000), is_subscription: false, ..pop("g") };
    assert!(test.apply(Command::Pop(waiting)).is_none());
    test.assert_live_for(50_000 + LEASE_MS);
}

#[test]
fn request_that_is_requeued_after_the_period_fails() {
    for auto_ack in [true, false] {
        let mut test = Test::new();
        test.take(pop("g").with_credit(0));
        test.request("a", false).unwrap();
        let popped = test.take(Pop { auto_ack, ..pop("g") });
        assert!(test.failures_within(10_000, &no_responders()).is_empty());
        test.requeue(popped);
        assert_eq!(test.failures_within(0, &no_responders()), ["a"]);
        assert!(test.take(pop("g")).messages.is_empty());
    }
}

#[test]
fn move_returns_each_request_that_no_group_has_received_once() {
    // With this many partitions, a sweep frees the queue in slices.
    for (auto_ack, backlog) in [(true, 1), (false, 1), (true, 2_000), (false, 2_000)] {
        let mut test = Test::new();
        test.take(pop("h").with_credit(0));
        let deliver_to_both = |test: &mut Test, id| {
            test.request(id, true).unwrap();
            ["g", "h"].map(|group| test.take(Pop { auto_ack, ..pop(group) }))
        };
        let [received_by_one, _] = deliver_to_both(&mut test, "received");
        let [early, also_early] = deliver_to_both(&mut test, "requeued before");
        let [during, also_during] = deliver_to_both(&mut test, "requeued during");
        let [late, also_late] = deliver_to_both(&mut test, "requeued later");
        let mut expected = Vec::from_iter((0..backlog).map(|number| format!("queued {number:04}")));
        expected.iter().for_each(|id| test.request(id, true).unwrap());
        [received_by_one, early, also_early, late].into_iter().for_each(|p| test.requeue(p));

        test.move_queue();
        test.requeue(during);
        test.requeue(also_during);
        expected.extend(["requeued before".into(), "requeued during".into()]);
        assert_eq!(test.failures_within(0, &RequestError::OwnerMoved), expected);
        test.requeue(also_late);
        assert_eq!(test.failures_within(0, &RequestError::OwnerMoved), ["requeued later"]);
        assert_eq!(test.request("new", true), Err(RequestError::OwnerMoved));
    }
}

#[test]
fn stopping_shard_returns_queued_and_requeued_requests() {
    let mut test = Test::new();
    test.request("in transit", true).unwrap();
    let popped = test.take(pop("g"));
    test.request("queued", true).unwrap();
    assert!(test.failures_within(1_000, &RequestError::OwnerMoved).is_empty());
    test.shard.return_requests(test.now, &mut Vec::new());
    assert_eq!(test.failures_within(0, &RequestError::OwnerMoved), ["queued"]);
    test.requeue(popped);
    assert_eq!(test.failures_within(0, &RequestError::OwnerMoved), ["in transit"]);
    assert_eq!(test.request("new", true), Err(RequestError::OwnerMoved));
    assert!(test.take(pop("g")).messages.is_empty());
}

#[test]
fn deletion_keeps_subscribers_and_returns_no_request() {
    let mut test = Test::new();
    test.register("g");
    test.request("deleted", false).unwrap();
    test.apply(Command::Delete(queue()));
    assert!(test.failures_within(3_600_000, &no_responders()).is_empty());
    test.request("accepted", false).unwrap();
}
