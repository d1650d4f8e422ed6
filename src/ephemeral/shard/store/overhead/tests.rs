//! Tests of the limits on overhead, and of how tenants share the broker's limits.

use std::sync::Arc;

use bytes::Bytes;

use crate::registry::{QueueRegistry, RegistryConfig};
use crate::shard::{Effect, Shard, ShardSettings};
use crate::types::{Command, Grant, Incarnation, Pop, Push, Reply};
use queen_types::{
    GroupName, MonoTime, PartitionName, QueueName, RequestError, RequestId, TenantId,
};

const MIB: u64 = 1 << 20;
const BROKER_BYTES: u64 = 16 * MIB;

/// Has a grant of 4,096 bytes and 8 queues. The others have none.
const SMALL: TenantId = TenantId::from_u128(1);
const FIRST: TenantId = TenantId::from_u128(2);
const SECOND: TenantId = TenantId::from_u128(3);

struct Test {
    shard: Shard,
    registry: Arc<QueueRegistry>,
    now: MonoTime,
    requests: u64,
    /// The replies that did not come in the event of their request.
    deferred: Vec<Reply>,
}

fn queue() -> QueueName<'static> {
    QueueName::new("q").unwrap()
}

fn pop<'a>(partition: &'a str, group: &'a str) -> Pop<'a> {
    Pop {
        queue: queue(),
        partition: Some(PartitionName::new(partition).unwrap()),
        group: GroupName::new(group).unwrap(),
        batch: 10_000,
        wait_ms: None,
        since: None,
        gaps: false,
        transient: false,
        auto_ack: true,
    }
}

/// Repeats `attempt` until it fails, and returns the number of successes and the error.
fn until_rejected<T>(
    mut attempt: impl FnMut(u64) -> Result<T, RequestError>,
) -> (u64, RequestError) {
    (0..100_000).find_map(|number| Some((number, attempt(number).err()?))).expect("a rejection")
}

impl Test {
    fn new(has_tenancy: bool) -> Test {
        let config = RegistryConfig {
            broker_bytes: BROKER_BYTES,
            queue_bytes: 2 * BROKER_BYTES,
            queue_length: 100_000,
            lease_ms: 30_000,
            retry_limit: 5,
            rate: None,
            require_grant: false,
            tenants: 3,
            shards: 1,
            group_expires_ms: None,
            max_ttl_ms: None,
        };
        let registry = Arc::new(QueueRegistry::new(config).with_tenancy(has_tenancy));
        let grant = Grant {
            enabled: true,
            max_bytes: Some(4_096),
            max_queues: Some(8),
            messages_per_second: None,
        };
        registry.set_grants(vec![(SMALL, grant)]);
        let settings = ShardSettings {
            incarnation: Incarnation(1),
            shard: 0,
            shards: 1,
            ttl_tick_ms: 100,
            linger_ms: 60_000,
            implicit_idle_ms: 300_000,
        };
        let shard = Shard::new(settings, Arc::clone(&registry));
        Test { shard, registry, now: MonoTime::ZERO, requests: 0, deferred: Vec::new() }
    }

    /// Returns `None` if the reply is deferred. Runs no sweep.
    fn call(
        &mut self,
        tenant: TenantId,
        mut command: Command<'_>,
    ) -> Result<Option<Reply>, RequestError> {
        self.requests += 1;
        self.now = self.now.next_us();
        let id = RequestId { request: self.requests, ..RequestId::part(0, 0) };
        let mut effects = Vec::new();
        self.shard.apply(self.now, id, tenant, &mut command, &mut effects);
        let mut own = None;
        for effect in effects {
            match effect {
                Effect::Reply { request_id, reply } if request_id == id => own = Some(reply),
                Effect::Reply { reply, .. } => self.deferred.push(reply),
                Effect::Send { .. } | Effect::Queue(_) => unreachable!("there is one shard"),
            }
        }
        match own {
            Some(Reply::Rejected(err)) => Err(err),
            own => Ok(own),
        }
    }

    fn push(
        &mut self,
        tenant: TenantId,
        partition: &str,
        count: usize,
        bytes: usize,
    ) -> Result<Option<Reply>, RequestError> {
        let push = Push {
            queue: queue(),
            partition: PartitionName::new(partition).unwrap(),
            payloads: vec![Bytes::from(vec![b'1'; bytes]); count].into(),
            ttls_ms: Vec::new(),
        };
        self.call(tenant, Command::Push(push))
    }

    /// Returns the number of messages.
    fn pop(&mut self, tenant: TenantId, pop: Pop<'_>) -> Result<usize, RequestError> {
        Ok(match self.call(tenant, Command::Pop(pop))? {
            Some(Reply::Popped(popped)) => popped.messages.len(),
            _ => 0,
        })
    }

    /// Advances the time, and finishes all work that is due.
    fn advance(&mut self, ms: u64) {
        self.now = self.now.after_ms(ms);
        let mut effects = Vec::new();
        while let Some(at) = self.shard.next_deadline().filter(|&at| at <= self.now.after_ms(10)) {
            self.now = self.now.max(at).next_us();
            self.shard.run_due(self.now, &mut effects);
        }
        self.deferred.extend(effects.into_iter().filter_map(|effect| match effect {
            Effect::Reply { reply, .. } => Some(reply),
            Effect::Send { .. } | Effect::Queue(_) => None,
        }));
        self.shard.check();
    }

    /// Has two groups pop new partitions of new queues, which are then kept, until a pop is rejected.
    fn fill_with_partitions(&mut self, tenant: TenantId) -> (u64, RequestError) {
        until_rejected(|number| {
            let (name, partition) = ((number % 3).to_string(), number.to_string());
            let pop = pop(&partition, ["even", "odd"][number as usize % 2]);
            self.pop(tenant, Pop { queue: QueueName::new(&name).unwrap(), ..pop })
        })
    }

    fn overhead_of(&self, tenant: TenantId) -> u64 {
        self.registry.tenant(tenant).unwrap().overhead().used_bytes()
    }
}

#[test]
fn grant_limits_partitions() {
    let mut test = Test::new(true);
    let (count, err) = test.fill_with_partitions(SMALL);
    let RequestError::PartitionsHeld { limit, .. } = &err else { panic!("{err}") };
    assert!(matches!(**limit, RequestError::QuotaExceeded { .. }), "{err}");
    assert!(count > 1_000, "{count}");
    assert!(test.registry.overhead().used_bytes() < 3 * MIB);
    test.push(FIRST, "p", 1, 1).unwrap();
}

#[test]
fn grant_limits_groups_whose_cursors_do_not_exist_yet() {
    let mut test = Test::new(true);
    for number in 0..900 {
        test.push(SMALL, &format!("p{number}"), 1, 1).unwrap();
    }
    let (groups, _) = until_rejected(|number| {
        let group = format!("g{number}");
        test.pop(SMALL, Pop { partition: None, batch: 0, ..pop("p0", &group) })
    });
    assert!((2..20).contains(&groups), "{groups}");
    test.advance(0);
    assert!(test.registry.overhead().used_bytes() < 3 * MIB);
}

#[test]
fn only_the_first_group_is_admitted_without_room_for_all_its_cursors() {
    let mut test = Test::new(false);
    for number in 0..100 {
        test.push(FIRST, &number.to_string(), 1, 1).unwrap();
    }
    let registry = Arc::clone(&test.registry);
    let overhead = registry.overhead();
    overhead.add_storage((BROKER_BYTES - overhead.used_bytes()) as i64);
    let everywhere = |group| Pop { partition: None, batch: 1, ..pop("0", group) };
    assert_eq!(test.pop(FIRST, everywhere("first")), Ok(1));

    // This leaves room for about 50 cursors.
    overhead.add_storage(BROKER_BYTES as i64 - overhead.used_bytes() as i64 - 6_000);
    assert!(test.pop(FIRST, everywhere("second")).is_err());
    assert_eq!(test.pop(FIRST, pop("99", "second")), Ok(1));
}

#[test]
fn grant_limits_parked_pops() {
    let mut test = Test::new(true);
    let parked = || Pop { wait_ms: Some(1_000), ..pop("p", "g") };
    let (count, err) = until_rejected(|_| test.pop(SMALL, parked()));
    assert!(matches!(err, RequestError::Overloaded { .. }), "{err}");
    assert!((1_000..10_000).contains(&count), "{count}");
    test.pop(FIRST, parked()).unwrap();
    test.push(SMALL, "p", 1, 1).unwrap();
    test.pop(SMALL, parked()).unwrap();
}

#[test]
fn lingering_messages_do_not_use_up_a_grant() {
    let mut test = Test::new(true);
    for number in 0..100 {
        let partition = format!("p{number}");
        test.push(SMALL, &partition, 1_000, 1).unwrap();
        assert_eq!(test.pop(SMALL, pop(&partition, "g")), Ok(1_000));
    }
    assert!(test.overhead_of(SMALL) < MIB);
}

#[test]
fn tenant_evicts_only_its_own_lingering_messages() {
    let mut test = Test::new(true);
    for (tenant, count) in [(FIRST, 1), (SECOND, 500)] {
        test.push(tenant, "p", count, 4_096).unwrap();
        assert_eq!(test.pop(tenant, pop("p", "g")), Ok(count));
    }
    assert_eq!(test.pop(FIRST, pop("p", "late")), Ok(1));
    assert!((1..500).contains(&test.pop(SECOND, pop("p", "late")).unwrap()));
}

#[test]
fn payload_bytes_are_shared_only_with_tenancy() {
    for (has_tenancy, expected_mib) in [(true, [8, 4]), (false, [16, 0])] {
        let mut test = Test::new(has_tenancy);
        let held_mib = [FIRST, SECOND]
            .map(|tenant| until_rejected(|_| test.push(tenant, "p", 1, MIB as usize)).0);
        assert_eq!(held_mib, expected_mib);
    }
}

#[test]
fn tenants_without_a_grant_share_the_overhead() {
    let mut test = Test::new(true);
    for (tenant, share) in [(FIRST, BROKER_BYTES / 2), (SECOND, BROKER_BYTES / 4)] {
        let (_, err) = test.fill_with_partitions(tenant);
        let RequestError::PartitionsHeld { limit, .. } = &err else { panic!("{err}") };
        assert!(matches!(**limit, RequestError::Unavailable { .. }), "{err}");
        assert!((share / 2..share).contains(&test.overhead_of(tenant)));
    }
    test.push(SMALL, "p", 1, 1).unwrap();
}

#[test]
fn parked_pops_respect_the_limit_on_leases() {
    for (has_tenancy, tenant, limit) in
        [(false, FIRST, BROKER_BYTES / 2), (true, FIRST, BROKER_BYTES / 4), (true, SMALL, 2 * MIB)]
    {
        let mut test = Test::new(has_tenancy);
        for number in 0..100 {
            let group = format!("g{number}");
            let parked = Pop { wait_ms: Some(10_000), auto_ack: false, ..pop("p", &group) };
            test.pop(tenant, parked).unwrap();
        }
        test.push(tenant, "p", 2_000, 1).unwrap();
        test.advance(100);
        let used = test.registry.overhead().used_bytes();
        assert!((limit..limit + 3 * MIB).contains(&used), "{used} of {limit}");
        let is_rejected = |reply: &Reply| matches!(reply, Reply::Rejected(err) if err.to_string().contains("unacknowledged"));
        assert!(test.deferred.iter().any(is_rejected));
        assert_eq!(test.pop(tenant, pop("p", "drain")), Ok(2_000));
    }
}

#[test]
fn pending_commands_are_shared() {
    let mut test = Test::new(true);
    for tenant in [FIRST, SECOND] {
        for number in 0..1_000 {
            test.push(tenant, &format!("p{number}"), 1, 1).unwrap();
        }
    }
    let pending = [FIRST, SECOND]
        .map(|tenant| until_rejected(|_| test.call(tenant, Command::Reset(queue()))).0);
    assert_eq!(pending, [2_048, 1_024]);
}

#[test]
fn every_charge_is_released() {
    // The second queue hibernates.
    for partitions in [600, 1] {
        let mut test = Test::new(true);
        for number in 0..partitions {
            let partition = format!("p{number}");
            test.push(FIRST, &partition, 20, 1).unwrap();
            test.pop(FIRST, Pop { auto_ack: false, batch: 5, ..pop(&partition, "a") }).unwrap();
            test.pop(FIRST, pop(&partition, "b")).unwrap();
            test.pop(FIRST, Pop { wait_ms: Some(1_000), ..pop(&partition, "b") }).unwrap();
        }
        let group = GroupName::new("a").unwrap();
        test.call(FIRST, Command::DeleteGroup { queue: queue(), group }).unwrap();
        test.advance(2_000);
        test.advance(70_000);
        test.pop(FIRST, pop("p0", "c")).unwrap();
        test.pop(FIRST, pop("p0", "d")).unwrap();
        assert!(test.overhead_of(FIRST) > 0);
        test.call(FIRST, Command::Delete(queue())).unwrap();
        test.advance(0);
        test.deferred.clear();
        assert_eq!(test.overhead_of(FIRST), 0);
    }
}
