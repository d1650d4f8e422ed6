//! For each group, every message ends in exactly one recorded way, whatever mix of acks, skips,
//! retries, seeks, purges, TTLs, overflow and replays it meets.

use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::admin::{AdminContext, AdminOp, LockScope, Rewind, Target};
use crate::storage::{
    CheckSubject, CursorState, ExpiredOffsets, ExpiryCheck, PartitionExpiry, QueueName,
};
use queen_api::JsonResponse;
use queen_auth::Action;

const GROUPS: [&str; 2] = ["g", "h"];
const SEEDS: u64 = 20;
const STEPS: usize = 120;

pub(super) fn skip() -> Remedy {
    Remedy::Skip { error: "skipped".into(), discards_damaged: false }
}

impl Harness {
    /// Asserts that `message` blocks the group.
    #[track_caller]
    pub(super) fn unblock(
        &mut self,
        group: &str,
        message: &Message,
        lease_id: Option<Uuid>,
        remedy: Remedy,
    ) {
        let &Message { partition_id, offset, .. } = message;
        let (queue, group) = ("q".into(), group.into());
        let request = Unblock { queue, group, partition_id, offset, lease_id, remedy };
        let reply = self.call(Command::Unblock(Box::new(request)));
        assert_matches!(reply, Ok(Reply::Unblocked(UnblockOutcome::Applied { .. })));
    }
}

/// Takes the locks of a group's seek, or else of a purge, and reports when its statement would run.
#[derive(Debug)]
struct Statement {
    seeking_group: Option<&'static str>,
    has_run: Arc<AtomicBool>,
}

impl AdminOp for Statement {
    fn scope(&self) -> LockScope {
        match self.seeking_group {
            Some(name) => {
                LockScope::Cursors { queue: "q".into(), group: name.into(), partition: None }
            }
            None => LockScope::Messages("q".into()),
        }
    }

    fn permissions(&self) -> Vec<(Action, Target<'_>)> {
        Vec::new()
    }

    fn rewind(&self) -> Option<Rewind<'_>> {
        self.seeking_group.map(|group| Rewind { group, queue: Some("q"), is_seek: true })
    }

    fn run(&self, _: &mut AdminContext<'_>) -> Result<JsonResponse, DbError> {
        self.has_run.store(true, Ordering::Relaxed);
        Ok(JsonResponse::ok(&()))
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Ending {
    Completed,
    DeadLettered,
    PassedBySeek,
    Purged,
    /// It had ended before a seek moved back. It may end once more, unless it has expired.
    Rewound,
}

/// Queue `q`, with one partition, and what the workers of its groups know.
struct World {
    engine: Harness,
    random: fastrand::Rng,
    /// By group and offset. A republished message is recorded in queue `r` instead.
    endings: BTreeMap<(usize, i64), Ending>,
    /// By group: the messages of the last pop that its worker has not settled.
    held: [Vec<Message>; 2],
    last_dead_letter_id: i64,
}

impl World {
    fn new(seed: u64) -> World {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut engine = Harness::new(if random.bool() { AMPLE_BYTES } else { 0 });
        engine.start_tickers();
        engine.configure(|options| {
            options.retry_limit = Set(random.u32(0..3));
            options.max_deliveries = Set([0, 0, 2][random.usize(..3)]);
            if random.bool() {
                options.message_ttl_ms = Set([700, 3_000][random.usize(..2)]);
            }
            if random.bool() {
                options.max_size = Set(5);
                options.drop_oldest = Set(true);
            }
            if random.bool() {
                options.on_expired = Set(OnExpired::Forward("r".into()));
            }
        });
        GROUPS.iter().for_each(|group| assert_eq!(engine.pop(of_group(group)), NOTHING));
        engine.push("first");
        let (endings, held) = Default::default();
        World { engine, random, endings, held, last_dead_letter_id: 0 }
    }

    fn partition_id(&self) -> i64 {
        *self.engine.store.partitions.keys().next().unwrap()
    }

    fn cursor_key(&self, group: usize) -> (i64, i64) {
        let stored = self.engine.store.groups.values().find(|one| &*one.name == GROUPS[group]);
        (self.partition_id(), stored.unwrap().id)
    }

    fn cursor(&self, group: usize) -> CursorState {
        self.engine.store.cursors.get(&self.cursor_key(group)).copied().unwrap_or_default()
    }

    /// The stored messages of `q`, in order, and the copies in `r`.
    fn records(&self) -> (Vec<Record>, Vec<Record>) {
        let (mut own, mut copies) = (Vec::new(), Vec::new());
        for segment in self.engine.store.segments.values() {
            let is_own = segment.partition_id == self.partition_id();
            if is_own { &mut own } else { &mut copies }.extend(records(&segment.payload));
        }
        (own, copies)
    }

    #[track_caller]
    fn end(&mut self, group: usize, offset: i64, ending: Ending) {
        let earlier = self.endings.insert((group, offset), ending);
        assert_matches!(
            earlier,
            None | Some(Ending::Rewound),
            "message {offset} of group {group} ended as {earlier:?} and as {ending:?}"
        );
    }

    fn record_dead_letters(&mut self) {
        let rows = self.engine.store.dead_letters.range(self.last_dead_letter_id + 1..);
        for (id, row) in Vec::from_iter(rows.map(|(&id, row)| (id, row.clone()))) {
            let group = GROUPS.iter().position(|name| *name == &*row.group).unwrap();
            self.end(group, row.offset, Ending::DeadLettered);
            self.last_dead_letter_id = id;
        }
    }

    fn push(&mut self, step: usize) {
        let items = (0..self.random.usize(1..4)).map(|index| {
            let ttl_ms = [None, None, Some(100), Some(400)][self.random.usize(..4)];
            PushItem { ttl_ms, ..item(&format!("{step}-{index}")) }
        });
        self.engine.call(Command::Push(items.collect())).unwrap();
    }

    fn pop(&mut self, group: usize) {
        let batch = self.random.u32(1..5);
        let messages = self.engine.pop(Pop { batch, lease_s: Some(1), ..of_group(GROUPS[group]) });
        if !messages.is_empty() {
            self.held[group] = messages;
        }
    }

    /// Acks the worker's next message, perhaps late, and perhaps without naming its lease.
    fn ack(&mut self, group: usize, status: AckStatus) {
        if self.held[group].is_empty() {
            return;
        }
        let message = self.held[group].remove(0);
        let mut ack = Ack { status, group: GROUPS[group].into(), ..message.ack() };
        // Such an ack would also complete the messages before its own.
        if self.cursor(group).committed >= message.offset && self.random.bool() {
            ack.lease_id = None;
        }
        let outcome = self.engine.ack(ack);
        if status == AckStatus::Completed && outcome.error.is_none() && !outcome.noop {
            self.end(group, message.offset, Ending::Completed);
        }
    }

    /// Skips or retries the message on which the worker hangs. No other may get a rejection.
    fn unblock(&mut self, group: usize) {
        let cursor = self.cursor(group);
        let is_running = |message: &Message| {
            cursor.is_leased(self.engine.now_us) && cursor.lease_id == message.lease_id
        };
        if !self.held[group].first().is_some_and(is_running) {
            return;
        }
        let message = self.held[group].remove(0);
        assert_eq!(cursor.committed, message.offset, "statistics would name another message");
        let (lease_id, remedy) = match self.random.u8(..4) {
            0 => (message.lease_id, Remedy::Retry),
            1 => (None, skip()),
            _ => (message.lease_id, skip()),
        };
        self.engine.unblock(GROUPS[group], &message, lease_id, remedy);
    }

    /// Runs an admin operation whose statement `change` stands for.
    fn run_statement(&mut self, group: Option<usize>, change: impl FnOnce(&mut World)) {
        let has_run = Arc::new(AtomicBool::new(false));
        let seeking_group = group.map(|group| GROUPS[group]);
        self.engine.submit(Command::admin(Statement { seeking_group, has_run: has_run.clone() }));
        let finished = loop {
            let Some(job) = self.engine.jobs.pop_front() else {
                self.engine.run_batch();
                continue;
            };
            let finished = job.run(Ok(&mut self.engine.store));
            if has_run.load(Ordering::Relaxed) {
                break finished;
            }
            self.engine.deliver(finished);
        };
        self.record_dead_letters();
        change(self);
        self.engine.deliver(finished);
        self.engine.run();
    }

    /// Moves a cursor as `seek.sql` and `purge.sql` do. The messages that it passes get `ending`.
    fn move_cursor(&mut self, group: usize, target: i64, ending: Ending) {
        let committed = self.cursor(group).committed;
        for offset in committed..target {
            self.endings.entry((group, offset)).or_insert(ending);
        }
        self.endings.extend((target..committed).map(|offset| ((group, offset), Ending::Rewound)));
        let key = self.cursor_key(group);
        self.engine.store.cursors.insert(key, CursorState::at(target));
        self.held[group].clear();
    }

    fn seek(&mut self, group: usize) {
        let end = self.records().0.len() as i64;
        let target = (self.cursor(group).committed + self.random.i64(-3..4)).clamp(0, end);
        self.run_statement(Some(group), |world| {
            world.move_cursor(group, target, Ending::PassedBySeek);
            let partition_id = world.partition_id();
            world.engine.store.checks.insert(ExpiryCheck {
                due_us: world.engine.now_us,
                queue_id: world.engine.store.partitions[&partition_id].queue_id,
                subject: CheckSubject::Rewound { partition_id, start: target },
                queue: QueueName { tenant: TenantId::DEFAULT, name: "q".into() },
            });
        });
    }

    fn purge(&mut self) {
        self.run_statement(None, |world| {
            let end = world.records().0.len() as i64;
            (0..GROUPS.len()).for_each(|group| world.move_cursor(group, end, Ending::Purged));
            let id = world.partition_id();
            let row = PartitionExpiry {
                partition: world.engine.store.partitions[&id].clone(),
                expired: ExpiredOffsets { before: end, ..ExpiredOffsets::default() },
                counted_holes: Default::default(),
                positions: BTreeSet::new(),
            };
            let expired_offsets = [(id, row)].into();
            world.engine.store.commit(&WriteSet { expired_offsets, ..WriteSet::default() });
        });
    }

    fn step(&mut self, step: usize) {
        let group = self.random.usize(..GROUPS.len());
        match self.random.u8(..64) {
            0..12 => self.push(step),
            12..24 => self.pop(group),
            24..33 => self.ack(group, AckStatus::Completed),
            33..36 => self.ack(group, AckStatus::Failed),
            36 => self.ack(group, AckStatus::Retry),
            37..39 => self.ack(group, AckStatus::DeadLetter),
            39..47 => self.unblock(group),
            47..49 => self.seek(group),
            49 => self.purge(),
            // It is refused if nothing fits.
            50..52 => _ = self.engine.call(replay_all()),
            52 => {
                self.engine.restart();
                self.engine.run();
            }
            _ => self.engine.advance([100, 200, 500, 1_100][self.random.usize(..4)]),
        }
        self.record_dead_letters();
    }

    /// Completes what is left, and checks that nothing is unaccounted for.
    fn finish(mut self) {
        self.engine.advance(60_000);
        for (group, name) in GROUPS.into_iter().enumerate() {
            while let messages @ [_, ..] = &self.engine.pop(auto_ack(of_group(name)))[..] {
                messages.iter().for_each(|one| self.end(group, one.offset, Ending::Completed));
            }
        }
        self.engine.advance(60_000);
        self.record_dead_letters();
        let (own, copies) = self.records();
        for (offset, record) in (0..).zip(own) {
            let id = format!("expired:{}:{offset}", self.partition_id());
            let copies = copies.iter().filter(|copy| copy.transaction_id == id).count();
            assert!(copies <= 1, "message {offset} was republished {copies} times");
            let recipients = (0..GROUPS.len()).filter(|&group| {
                record.recipient().is_none_or(|it| it == GROUPS[group].as_bytes())
            });
            for group in recipients {
                let has_ended = copies == 1 || self.endings.contains_key(&(group, offset));
                assert!(has_ended, "group {group} lost message {offset}");
            }
        }
    }
}

#[test]
fn every_message_ends_in_exactly_one_way() {
    let only = std::env::var("QUEEN_SIM_SEED").ok().map(|seed| seed.parse().unwrap());
    let count = std::env::var("QUEEN_SIM_SEEDS").map_or(SEEDS, |count| count.parse().unwrap());
    for seed in only.map_or(0..count, |seed: u64| seed..seed + 1) {
        let result = std::panic::catch_unwind(|| {
            let mut world = World::new(seed);
            (0..STEPS).for_each(|step| world.step(step));
            world.finish();
        });
        assert!(result.is_ok(), "rerun with QUEEN_SIM_SEED={seed}");
    }
}
