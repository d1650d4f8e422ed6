//! Accepts pushes into the spool, the on-disk log of pushes that cannot be committed yet.
//! Encrypts them, and tracks how far they have been replayed into PostgreSQL. Only the replay
//! deduplicates, because a queue's window cannot be read during an outage.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use uuid::Uuid;

use super::file::{check_access, measure, nearest_existing};
use super::log::{LOCK_TIMEOUT_MS, Spool, SpoolError};
use crate::clock::broker_now_us;
use crate::status::{EngineStatus, SpooledPartitions};
use crate::storage::cipher::{AssociatedData, PayloadCipher};
use crate::types::{PushItem, PushOutcome, PushStatus, Reply};
use crate::types::{QueueTtl, SpoolEntry, SpoolReplay, partition_hash};
use queen_postgres::DatabaseKind;
use queen_types::limits::SPOOL_PAYLOAD_BYTES_MAX;
use queen_types::{LogGroups, SpoolBacklog, TenantId};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpoolConfig {
    /// Must not be shared with another broker.
    pub dir: PathBuf,
    /// Limit on the total size of the spool files.
    pub bytes_max: u64,
    /// How many partitions are tracked, to keep their order. Memory use is proportional to it.
    pub index_entries: usize,
    /// Limits each tenant to a share of `bytes_max`.
    pub has_tenancy: bool,
    /// Recorded in `dir`, so that its messages are not replayed into the other kind.
    pub database: DatabaseKind,
}

impl SpoolConfig {
    /// Gives each log group its own directory and an equal share of the limits.
    ///
    /// # Errors
    /// There is a spool for a different number of log groups, which would never be replayed.
    pub fn split(&self, LogGroups(count): LogGroups) -> Result<Vec<SpoolConfig>, String> {
        let configs = Vec::from_iter((0..count).map(|group| SpoolConfig {
            dir: match count {
                1 => self.dir.clone(),
                _ => self.dir.join(format!("group-{group}-of-{count}")),
            },
            bytes_max: self.bytes_max / count as u64,
            index_entries: self.index_entries / count,
            has_tenancy: self.has_tenancy,
            database: self.database,
        }));
        let list = |dir: &PathBuf| {
            std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
        };
        let other = list(&self.dir).chain([self.dir.clone()]).find(|dir| {
            configs.iter().all(|config| config.dir != *dir)
                && list(dir).any(|file| file.extension() == Some("spool".as_ref()))
        });
        match other {
            None => Ok(configs),
            Some(dir) => Err(format!(
                "the spool in {} was written with a different QUEEN_LOG_GROUPS; restore that setting, or move the spool away if it belongs to another database",
                dir.display()
            )),
        }
    }

    /// Publishes the state of the spool that a previous run has left. Call this before the broker
    /// serves requests, because the engine opens the spool later.
    pub fn report_state(&self, status: &EngineStatus) {
        status.spooled_partitions.set_loading(true);
        status.set_spooled(measure(&self.dir));
        status.set_spool_fault(self.access_fault(nearest_existing(&self.dir)));
    }

    fn access_fault(&self, dir: &Path) -> Option<String> {
        check_access(dir).err().map(|err| self.describe(&err.into()))
    }

    fn describe(&self, error: &SpoolError) -> String {
        let remedy = match error {
            SpoolError::Io(_) => "; check its mount, owner and files, including `lock`",
            _ => "",
        };
        format!("{}: {error}{remedy}", self.dir.display())
    }
}

/// The messages of one push request.
#[derive(Debug)]
pub(crate) struct PushToSpool {
    pub(crate) tenant: TenantId,
    pub(crate) items: Vec<PushItem>,
}

#[derive(Debug)]
pub(crate) struct Spooler {
    config: SpoolConfig,
    /// Applied to all queues, because their options cannot be read during an outage.
    cipher: PayloadCipher,
    spool: Option<Spool>,
    /// The result of [`Self::size`] until the spool is open.
    unopened_size: (u64, u64),
    partitions: Arc<SpooledPartitions>,
    /// Why the last attempt to open the spool, or to read its next entries, has failed.
    failure: Option<String>,
    /// Suppresses repeated log lines.
    last_error: Option<String>,
}

impl Spooler {
    /// Only measures the spool. It is opened by the first push or by [`Self::recover`].
    pub(crate) fn new(
        config: SpoolConfig,
        cipher: PayloadCipher,
        partitions: Arc<SpooledPartitions>,
    ) -> Spooler {
        Spooler {
            unopened_size: measure(&config.dir),
            config,
            cipher,
            spool: None,
            partitions,
            failure: None,
            last_error: None,
        }
    }

    /// Opens the spool left by a previous run, if there is one.
    pub(crate) fn recover(&mut self) {
        self.recover_within(Duration::from_millis(LOCK_TIMEOUT_MS));
    }

    /// Retries a failed [`Self::recover`] without waiting for the lock.
    pub(crate) fn retry_recovery(&mut self) {
        if self.spool.is_none() {
            self.recover_within(Duration::ZERO);
        }
    }

    fn recover_within(&mut self, lock_timeout: Duration) {
        if matches!(self.config.dir.try_exists(), Ok(false)) {
            self.unopened_size = (0, 0);
            self.failure = None;
            self.partitions.set_loading(false);
            return;
        }
        // `fault` reports a failure.
        let _ = self.open_within(lock_timeout);
    }

    fn open(&mut self) -> Result<&mut Spool, SpoolError> {
        self.open_within(Duration::from_millis(LOCK_TIMEOUT_MS))
    }

    fn open_within(&mut self, lock_timeout: Duration) -> Result<&mut Spool, SpoolError> {
        if self.spool.is_none() {
            let loaded = self.load(lock_timeout);
            self.record_fault(&loaded);
            self.partitions.set_loading(false);
            if loaded.is_err() {
                self.unopened_size = measure(&self.config.dir);
            }
            self.spool = Some(loaded?);
        }
        Ok(self.spool.as_mut().expect("opened above"))
    }

    fn load(&mut self, lock_timeout: Duration) -> Result<Spool, SpoolError> {
        let mut spool = Spool::open(&self.config.dir, self.config.bytes_max, lock_timeout)?;
        if !spool.is_empty() {
            self.config.database.check_spool(&self.config.dir).map_err(std::io::Error::other)?;
        }
        self.config.database.record_in(&self.config.dir)?;
        if self.config.has_tenancy {
            spool.enable_shares();
        }
        self.partitions.set_loading(true);
        self.partitions.clear();
        spool.scan(|ordinal, entry| self.index(&entry, ordinal))?;
        Ok(spool)
    }

    fn index(&mut self, entry: &SpoolEntry, ordinal: u64) {
        let partition = partition_hash(entry.tenant, &entry.queue, &entry.partition);
        self.partitions.add(partition, ordinal, self.config.index_entries);
    }

    /// Whether there may be entries to replay. Also true while the position is unknown.
    pub(crate) fn has_pending(&self) -> bool {
        self.spool.as_ref().is_some_and(|spool| !spool.is_empty())
    }

    /// The identity of the series that is replayed next.
    pub(crate) fn oldest_series(&self) -> Option<Uuid> {
        self.spool.as_ref().filter(|spool| !spool.is_empty()).map(Spool::identity)
    }

    /// Makes the next push start a series.
    pub(crate) fn end_series(&mut self) {
        if let Some(spool) = &mut self.spool {
            spool.end_series();
        }
    }

    /// Returns the number of pending messages and the size of the files in bytes. The number may
    /// include damaged entries, and replayed ones until their position has been read.
    pub(crate) fn size(&self) -> (u64, u64) {
        self.spool.as_ref().map_or(self.unopened_size, |spool| (spool.pending(), spool.bytes()))
    }

    /// The identities that have messages to replay.
    pub(crate) fn backlogs(&self) -> Vec<SpoolBacklog> {
        self.spool.as_ref().map(Spool::backlogs).unwrap_or_default()
    }

    /// Describes why the spool cannot be read or written, or else its [`Spool::damage`].
    pub(crate) fn fault(&self) -> Option<String> {
        let dir = &self.config.dir;
        // Only opening the spool creates its directory.
        let dir = if self.spool.is_some() { dir } else { nearest_existing(dir) };
        let fault = self.failure.clone().or_else(|| self.config.access_fault(dir));
        fault.or_else(|| self.spool.as_ref()?.damage())
    }

    /// Whether the replay cannot continue until an operator has made the spool readable.
    pub(crate) fn is_blocked(&self) -> bool {
        self.failure.is_some()
    }

    pub(crate) fn record_fault<T>(&mut self, result: &Result<T, SpoolError>) {
        self.failure = result.as_ref().err().map(|error| self.config.describe(error));
    }

    /// Sets the replay position that the database returned for the last step, and drops the entries
    /// before it.
    pub(crate) fn set_position(&mut self, position: u64) -> Result<(), SpoolError> {
        self.last_error = None;
        let Some(spool) = &mut self.spool else {
            return Ok(());
        };
        let removed = spool.set_position(position);
        self.partitions.set_replayed(spool.replayed());
        if spool.is_empty() {
            self.partitions.clear();
        }
        Ok(removed?)
    }

    /// Spools the requests with a single fsync and returns one result for each.
    pub(crate) fn accept(&mut self, pushes: &[PushToSpool]) -> Vec<Result<Reply, String>> {
        // Otherwise `write` would wait for the spool's lock once for each push.
        if let Err(err) = self.open() {
            return pushes.iter().map(|_| Err(err.to_string())).collect();
        }
        self.write(&Vec::from_iter(pushes))
    }

    fn write(&mut self, pushes: &[&PushToSpool]) -> Vec<Result<Reply, String>> {
        let now_us = broker_now_us();
        let entries = pushes
            .iter()
            .flat_map(|push| push.items.iter().map(|item| entry_of(push, item, now_us)));
        match self.append(&Vec::from_iter(entries)) {
            Ok(()) => pushes.iter().map(|push| Ok(reply_to(push, now_us))).collect(),
            Err(SpoolError::ShareFull { tenant })
                if pushes.iter().any(|push| push.tenant != tenant) =>
            {
                self.write_apart(pushes, tenant)
            }
            // Retry one by one, because some may fit.
            Err(_) if pushes.len() > 1 => {
                pushes.chunks(1).flat_map(|push| self.write(push)).collect()
            }
            Err(err) => pushes.iter().map(|_| Err(err.to_string())).collect(),
        }
    }

    /// Writes the pushes of `tenant` last, so that the others still share one fsync.
    fn write_apart(
        &mut self,
        pushes: &[&PushToSpool],
        tenant: TenantId,
    ) -> Vec<Result<Reply, String>> {
        let (own, others): (Vec<_>, Vec<_>) =
            pushes.iter().copied().partition(|push| push.tenant == tenant);
        let mut other_results = self.write(&others).into_iter();
        let mut own_results = self.write(&own).into_iter();
        let results = pushes.iter().filter_map(|push| {
            if push.tenant == tenant { own_results.next() } else { other_results.next() }
        });
        results.collect()
    }

    fn append(&mut self, entries: &[SpoolEntry]) -> Result<(), SpoolError> {
        if entries.is_empty() {
            return Ok(());
        }
        if entries.iter().any(|entry| entry.record.payload.len() > SPOOL_PAYLOAD_BYTES_MAX) {
            return Err(SpoolError::TooLarge);
        }
        let cipher = self.cipher.clone();
        let predecessor = self.partitions.peers.newest_series();
        let spool = self.open()?;
        spool.follow(predecessor);
        let first = spool.append(entries, |identity, number, entry| SpoolEntry {
            record: cipher.encrypt(location_of(identity, number, entry), entry.record.clone()),
            ..entry.clone()
        })?;
        for (ordinal, entry) in (first..).zip(entries) {
            self.index(entry, ordinal);
        }
        Ok(())
    }

    /// Reads up to `count` entries of about `bytes` in total, and the position change to commit
    /// with them. An entry that cannot be decrypted blocks the replay, to preserve order.
    pub(crate) fn next_step(
        &mut self,
        count: usize,
        bytes: usize,
    ) -> Result<SpoolReplay, SpoolError> {
        let spool = self.spool.as_mut().expect("a spool with pending entries is open");
        let empty = SpoolReplay::empty(spool.identity());
        let Some(position) = spool.position() else {
            return Ok(empty);
        };
        let mut entries = Vec::new();
        // If only damaged entries are left, the step skips them.
        let mut next = spool.end().max(position);
        for (number, entry) in spool.read(position, count, bytes)? {
            let location = location_of(spool.identity(), number, &entry);
            match self.cipher.decrypt(location, entry.record.clone()) {
                Ok(record) => entries.push(SpoolEntry { record, ..entry }),
                Err(_) if !entries.is_empty() => break,
                Err(err) => {
                    let text = err.text();
                    return Err(SpoolError::Undecryptable { number, text });
                }
            }
            next = number + 1;
        }
        Ok(SpoolReplay { from: position, to: next, entries, ..empty })
    }

    /// Logs a replay error unless it repeats the previous one.
    pub(crate) fn log_replay_error(&mut self, reason: String) {
        if self.last_error.as_ref() != Some(&reason) {
            tracing::warn!("spool replay failed, will retry: {reason}");
            self.last_error = Some(reason);
        }
    }
}

fn location_of(identity: Uuid, number: u64, entry: &SpoolEntry) -> AssociatedData<'_> {
    AssociatedData::Spooled {
        identity,
        number,
        tenant: entry.tenant,
        names: [&entry.queue, &entry.partition],
    }
}

fn entry_of(push: &PushToSpool, item: &PushItem, now_us: i64) -> SpoolEntry {
    SpoolEntry {
        tenant: push.tenant,
        queue: item.queue.clone(),
        partition: item.partition.clone(),
        planned_offset: item.planned_offset,
        record: item.to_record(item.message_id, now_us),
    }
}

fn reply_to(push: &PushToSpool, now_us: i64) -> Reply {
    let outcomes = push.items.iter().map(|item| PushOutcome {
        warnings: item.warnings,
        queue: Arc::from(&*item.queue),
        message_id: item.message_id,
        transaction_id: item.transaction_id.clone(),
        expires_us: QueueTtl::default().deadline_us(now_us, item.ttl_ms),
        status: PushStatus::Buffered,
    });
    Reply::Pushed(outcomes.collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spool::file::list;
    use crate::spool::test::TempDir;
    use queen_types::limits::SPOOL_READ_ENTRIES;

    const INDEX_ENTRIES: usize = 8;

    fn spooler(dir: &TempDir) -> Spooler {
        let config = SpoolConfig {
            dir: dir.to_path_buf(),
            bytes_max: 1 << 20,
            index_entries: INDEX_ENTRIES,
            has_tenancy: false,
            database: DatabaseKind::External,
        };
        let mut spooler = Spooler::new(config, PayloadCipher::default(), Arc::default());
        spooler.recover();
        spooler
    }

    fn push(payload_bytes: usize) -> PushToSpool {
        PushToSpool {
            tenant: TenantId::DEFAULT,
            items: vec![PushItem {
                ttl_ms: None,
                queue: "orders".into(),
                partition: "p".into(),
                transaction_id: "t".into(),
                has_generated_id: false,
                message_id: Uuid::from_u128(payload_bytes as u128),
                payload: vec![b'1'; payload_bytes].into(),
                planned_offset: None,
                trace_id: None,
                producer: None,
                warnings: Default::default(),
            }],
        }
    }

    #[test]
    fn push_that_fits_is_spooled_beside_one_that_does_not() {
        let dir = TempDir::new();
        let mut spooler = spooler(&dir);
        let accepted = spooler.accept(&[push(2 << 20), push(10)]);
        assert!(accepted[0].is_err(), "{accepted:?}");
        let Ok(Reply::Pushed(outcomes)) = &accepted[1] else {
            panic!("{accepted:?}");
        };
        assert_eq!(outcomes[0].status, PushStatus::Buffered);
        assert_eq!(outcomes[0].message_id, Uuid::from_u128(10));
        assert_eq!(spooler.size().0, 1);
    }

    #[test]
    fn shares_survive_restarts_and_are_released_by_replay() {
        let dir = TempDir::new();
        let config = SpoolConfig { has_tenancy: true, ..spooler(&dir).config };
        let start = || Spooler::new(config.clone(), PayloadCipher::default(), Arc::default());
        let accept = |spooler: &mut Spooler, tenants: &[u128]| {
            let pushes = Vec::from_iter(tenants.iter().map(|&tenant| PushToSpool {
                tenant: TenantId::from_u128(tenant),
                ..push(200_000)
            }));
            Vec::from_iter(spooler.accept(&pushes).iter().map(Result::is_ok))
        };
        assert_eq!(accept(&mut start(), &[1, 1, 1]), [true, true, false]);
        let mut broker = start();
        assert_eq!(accept(&mut broker, &[1, 2, 1, 3]), [false, true, false, true]);
        broker.set_position(2).unwrap();
        assert_eq!(accept(&mut broker, &[1]), [true]);
    }

    #[test]
    fn payload_that_cannot_be_replayed_is_rejected() {
        let dir = TempDir::new();
        let mut spooler = spooler(&dir);
        let mut large = push(1);
        large.items[0].payload = vec![0; SPOOL_PAYLOAD_BYTES_MAX + 1].into();
        let accepted = spooler.accept(&[large, push(10)]);
        assert_eq!(accepted[0].as_ref().err(), Some(&SpoolError::TooLarge.to_string()));
        assert!(accepted[1].is_ok(), "{accepted:?}");
    }

    /// Asserts that the next entries have these message ids, and marks them replayed.
    #[track_caller]
    fn replay(spooler: &mut Spooler, ids: &[u128], from: u64, to: u64) {
        let step = spooler.next_step(SPOOL_READ_ENTRIES, usize::MAX).unwrap();
        let found: Vec<u128> =
            step.entries.iter().map(|entry| entry.record.message_id.as_u128()).collect();
        assert_eq!((&*found, step.from, step.to), (ids, from, to));
        spooler.set_position(step.to).expect("write");
        assert!(!spooler.has_pending());
    }

    #[test]
    fn each_start_writes_under_a_new_identity() {
        let dir = TempDir::new();
        for id in [10, 11] {
            assert!(spooler(&dir).accept(&[push(id)])[0].is_ok());
        }
        let mut broker = spooler(&dir);
        let first = broker.next_step(1, usize::MAX).unwrap().spool_id;
        // Another copy of the directory had more entries, and has replayed them.
        broker.set_position(3).unwrap();
        assert_eq!(broker.size().0, 1);
        assert_ne!(broker.next_step(1, usize::MAX).unwrap().spool_id, first);
        broker.set_position(0).unwrap();
        replay(&mut broker, &[11], 0, 1);
    }

    fn status_of(spooler: &mut Spooler, push: PushToSpool) -> PushStatus {
        let Some(Ok(Reply::Pushed(outcomes))) = spooler.accept(&[push]).pop() else {
            panic!("the push was rejected");
        };
        outcomes[0].status
    }

    #[test]
    fn pushes_follow_an_announced_series_from_a_clock_that_is_ahead() {
        let dir = TempDir::new();
        let mut broker = spooler(&dir);
        assert!(broker.accept(&[push(10)])[0].is_ok());
        let announced = Uuid::now_v7().as_u128() + (3_600_000 << 80);
        let series = vec![announced];
        let announcement = crate::replay_order::SpoolAnnouncement { series, ..Default::default() };
        broker.partitions.peers.record(announcement, std::time::Instant::now());
        for id in [11, 12] {
            assert!(broker.accept(&[push(id)])[0].is_ok());
        }
        let series = broker.backlogs().into_iter().map(|it| (it.identity > announced, it.messages));
        assert_eq!(Vec::from_iter(series), [(false, 1), (true, 2)]);
    }

    #[test]
    fn partitions_beyond_the_index_stay_ordered() {
        let dir = TempDir::new();
        let mut broker = spooler(&dir);
        let count = 2 * INDEX_ENTRIES + 2;
        for number in 0..count {
            let mut push = push(10);
            push.items[0].partition = number.to_string().into();
            assert_eq!(status_of(&mut broker, push), PushStatus::Buffered);
        }
        let is_spooled = |broker: &Spooler, number: usize| {
            let hash = partition_hash(TenantId::DEFAULT, "orders", &number.to_string());
            broker.partitions.contains_any(&[hash])
        };
        for position in 0..count {
            broker.set_position(position as u64).unwrap();
            assert!((position..count).all(|number| is_spooled(&broker, number)), "{position}");
        }
        assert!(!is_spooled(&broker, 0));
    }

    #[test]
    fn replay_passes_damaged_entries() {
        for restarts in [false, true] {
            let dir = TempDir::new();
            let mut broker = spooler(&dir);
            for id in 10..16 {
                assert!(broker.accept(&[push(id)])[0].is_ok());
            }
            // Damages the second and third entries, and the last.
            let path = list(&dir, "spool").unwrap().remove(0);
            let mut bytes = std::fs::read(&path).unwrap();
            let length = bytes.len();
            bytes[length / 4..length * 5 / 12].fill(0);
            bytes[length - 1] ^= 1;
            std::fs::write(&path, bytes).unwrap();
            if restarts {
                drop(broker);
                broker = spooler(&dir);
            }
            broker.set_position(0).unwrap();
            let mut ids = Vec::new();
            while broker.has_pending() {
                let step = broker.next_step(2, usize::MAX).unwrap();
                ids.extend(step.entries.iter().map(|one| one.record.message_id.as_u128()));
                broker.set_position(step.to).unwrap();
            }
            assert_eq!((ids, broker.size().0), (vec![10, 13, 14], 0));
            drop(broker);
            assert!(spooler(&dir).fault().is_some());
        }
    }

    #[test]
    fn recovers_after_lock_is_released() {
        let dir = TempDir::new();
        let mut before = spooler(&dir);
        assert!(before.accept(&[push(10)])[0].is_ok());
        let mut successor =
            Spooler::new(before.config.clone(), before.cipher.clone(), Arc::default());
        successor.retry_recovery();
        assert!(!successor.has_pending());
        assert_eq!(successor.size().0, 1);
        drop(before);
        successor.retry_recovery();
        assert!(successor.has_pending());
        assert_eq!(successor.size().0, 1);
    }

    #[test]
    fn drops_entries_replayed_before_a_crash() {
        let dir = TempDir::new();
        let mut broker = spooler(&dir);
        assert!(broker.accept(&[push(10)])[0].is_ok());
        assert!(broker.accept(&[push(11)])[0].is_ok());
        drop(broker);
        let mut broker = spooler(&dir);
        assert_eq!(broker.size().0, 2);
        broker.set_position(1).expect("read");
        assert_eq!(broker.size().0, 1);
        drop(broker);
        let mut broker = spooler(&dir);
        broker.set_position(2).expect("read");
        assert!(!broker.has_pending());
        assert_eq!(broker.size().0, 0);
        let bytes = broker.size().1;
        assert!(bytes < 50, "{bytes} bytes are left");
    }
}
