//! An in-memory [`Store`] that counts the work it is asked to do.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio_postgres::Row;
use uuid::Uuid;

use crate::storage::*;
use crate::types::{
    Cancellation, DueKind, HEADER_BYTES, KvRow, Replay, StartPosition, segment_of_header,
};
use queen_postgres::DbError;
use queen_types::TenantId;

type DbResult<T> = Result<T, DbError>;

const READ_BYTES_MAX: usize = 16 << 20;
const PAGE_PARTITIONS: usize = 512;

#[derive(Default)]
pub(super) struct MemoryStore {
    pub(super) queues: BTreeMap<i64, QueueRow>,
    pub(super) groups: BTreeMap<i64, NewGroup>,
    pub(super) segments: BTreeMap<(i64, i64), NewSegment>,
    pub(super) dead_letters: BTreeMap<i64, NewDeadLetter>,
    pub(super) partitions: BTreeMap<i64, NewPartition>,
    partition_ids: BTreeMap<(i64, Arc<str>), i64>,
    /// By partition id and group id.
    pub(super) cursors: BTreeMap<(i64, i64), CursorState>,
    discoveries: BTreeMap<Selector, NewDiscovery>,
    spool_positions: BTreeMap<Uuid, u64>,
    last_dead_letter_id: i64,
    pub(super) kv: BTreeMap<StateKey, KvRow>,
    pub(super) timers: BTreeMap<StateKey, Timer>,
    pub(super) usage: BTreeMap<TenantId, TenantUsage>,
    expired: BTreeMap<i64, ExpiredOffsets>,
    reservations: BTreeMap<i64, Reservations>,
    pub(super) checks: std::collections::BTreeSet<ExpiryCheck>,
    pub(super) next_id: Option<i64>,
    pub(super) reads: usize,
    pub(super) bytes_read: usize,
    /// By `DueKind`, where the last scan started.
    pub(super) scanned_from_us: [i64; 5],
    pub(super) cursors_read: usize,
    pub(super) pages_scanned: usize,
}

impl MemoryStore {
    /// Applies a batch, asserting the constraints of the schema and that partitions have no gaps.
    pub(super) fn commit(&mut self, writes: &WriteSet) {
        self.next_id = writes.next_id.or(self.next_id);
        self.queues.extend(writes.queues.clone());
        for row in &writes.partitions {
            assert!(self.partition_ids.insert((row.queue_id, row.name.clone()), row.id).is_none());
            assert!(self.partitions.insert(row.id, row.clone()).is_none());
        }
        for row in &writes.groups {
            assert!(self.groups_of(&row.queue).all(|other| other.name != row.name));
            assert!(self.groups.insert(row.id, row.clone()).is_none());
        }
        for row in &writes.segments {
            assert_eq!(self.partition(row.partition_id).unwrap().next_offset, row.base_offset);
            self.segments.insert((row.partition_id, row.base_offset), row.clone());
        }
        for (&(_, id), added) in &writes.reservations {
            let stored = self.reservations.entry(id).or_default();
            added.within(0..i64::MAX).for_each(|(range, group)| stored.push(range, group));
        }
        self.cursors.extend(
            writes.cursors.iter().map(|(&(group, partition), state)| ((partition, group), *state)),
        );
        for row in &writes.dead_letters {
            self.last_dead_letter_id += 1;
            self.dead_letters.insert(self.last_dead_letter_id, row.clone());
        }
        for id in &writes.replayed_dead_letters {
            self.dead_letters.remove(id).expect("a dead letter is replayed once");
        }
        for id in &writes.removed_partitions {
            let row = self.partitions.remove(id).unwrap();
            self.partition_ids.remove(&(row.queue_id, row.name));
        }
        for row in &writes.discoveries {
            self.discoveries.entry(row.selector.clone()).or_insert_with(|| row.clone());
        }
        self.spool_positions.extend(&writes.spool_positions);
        self.expired
            .extend(writes.expired_offsets.iter().map(|(&id, row)| (id, row.expired.clone())));
        for (check, is_added) in &writes.checks {
            self.checks.remove(check);
            self.checks.extend(is_added.then(|| check.clone()));
        }
        self.usage.extend(&writes.usage);
        apply(&mut self.kv, &writes.kv);
        apply(&mut self.timers, &writes.timers);
    }

    fn each<K, T>(&mut self, keys: &[K], mut find: impl FnMut(&Self, &K) -> T) -> DbResult<Vec<T>> {
        self.reads += 1;
        Ok(keys.iter().map(|key| find(self, key)).collect())
    }

    fn record_scan(&mut self, kind: DueKind, scan: DueScan) {
        self.reads += 1;
        self.scanned_from_us[kind as usize] = scan.from_us;
    }

    fn queue(&self, key: &QueueName) -> Option<&QueueRow> {
        self.queues.values().find(|row| row.tenant == key.tenant && *row.name == *key.name)
    }

    fn name_of(&self, queue_id: i64) -> Option<QueueName> {
        self.queues
            .get(&queue_id)
            .map(|row| QueueName { tenant: row.tenant, name: (*row.name).into() })
    }

    fn groups_of(&self, queue: &QueueName) -> impl Iterator<Item = &NewGroup> {
        self.groups.values().filter(move |group| group.queue == *queue)
    }

    fn partitions_after(&self, queue_id: i64, after: &str) -> impl Iterator<Item = PartitionRow> {
        let range = (queue_id, format!("{after}\0").into())..(queue_id + 1, "".into());
        self.partition_ids.range(range).filter_map(|(_, id)| self.partition(*id))
    }

    fn partition(&self, id: i64) -> Option<PartitionRow> {
        let segments = || self.segments.range((id, 0)..(id + 1, 0)).map(|(_, row)| row);
        Some(PartitionRow {
            id,
            queue_id: self.partitions.get(&id)?.queue_id,
            expired: self.expired.get(&id).cloned().map(Box::new),
            reservations: self.reservations.get(&id).cloned().unwrap_or_default(),
            name: self.partitions.get(&id)?.name.clone(),
            first_offset: segments().next().map_or(0, |row| row.base_offset),
            next_offset: segments().next_back().map_or(0, end_of),
            written_us: segments().next_back().map_or(0, |row| row.created_us),
            cursors: Vec::new(),
            // Unlike PostgreSQL, even for one group, so that every test loads cursors on demand.
            omits_cursors: !self.groups.is_empty(),
        })
    }

    fn committed(&self, partition_id: i64, group_id: i64) -> i64 {
        self.cursors.get(&(partition_id, group_id)).map_or(0, |state| state.committed)
    }

    fn overlapping(&self, id: i64, start: i64, end: i64) -> impl Iterator<Item = &NewSegment> {
        let first =
            self.segments.range((id, 0)..=(id, start)).next_back().map_or(0, |(key, _)| key.1);
        self.segments
            .range((id, first.min(end))..(id, end))
            .map(|(_, row)| row)
            .filter(move |row| end_of(row) > start)
    }
}

fn end_of(row: &NewSegment) -> i64 {
    row.base_offset + i64::from(row.count)
}

fn apply<T: Clone>(table: &mut BTreeMap<StateKey, T>, changes: &BTreeMap<StateKey, Option<T>>) {
    for (key, row) in changes.clone() {
        match row {
            Some(row) => table.insert(key, row),
            None => table.remove(&key),
        };
    }
}

fn due_page<T: Clone>(mut rows: Vec<(i64, &T)>, now_us: i64, rows_max: usize) -> DuePage<T> {
    rows.sort_by_key(|row| row.0);
    let (due, rest) = rows.split_at(rows.partition_point(|row| row.0 <= now_us).min(rows_max));
    DuePage {
        rows: due.iter().map(|row| row.1.clone()).collect(),
        next_due_us: rest.first().map_or(i64::MAX, |row| row.0),
    }
}

impl Store for MemoryStore {
    fn load_state(&mut self, keys: &[StateKey]) -> Result<Vec<StateRow>, DbError> {
        let values = keys.iter().filter_map(|key| self.kv.get(key));
        self.bytes_read += values.map(|row| row.value.len()).sum::<usize>();
        self.each(keys, |store, key| {
            let row = match key.kind {
                StateKind::Kv => store.kv.get(key).cloned().map(StateRow::Kv),
                StateKind::Timer => store.timers.get(key).map(Timer::summary),
                StateKind::Usage => store.usage.get(&key.tenant).copied().map(StateRow::Usage),
            };
            row.unwrap_or(StateRow::Absent)
        })
    }

    fn find_due_timers(
        &mut self,
        scan: DueScan,
        skipped_queues: &[QueueName],
        skipped_partitions: &[SkippedPartition],
    ) -> Result<DuePage<Timer>, DbError> {
        self.record_scan(DueKind::Timers, scan);
        let timers = self.timers.values().filter(|timer| {
            timer.due_us >= scan.from_us
                && skipped_queues.iter().all(|queue| queue.name != timer.key.scope)
                && (skipped_partitions.iter())
                    .all(|one| one.queue.name != timer.key.scope || one.name != timer.partition)
        });
        let rows = timers.map(|timer| (timer.due_us, timer)).collect();
        let mut page = due_page(rows, scan.now_us, scan.rows_max);
        if !skipped_partitions.is_empty() {
            page.next_due_us = page.next_due_us.min(scan.now_us + 1);
        }
        Ok(page)
    }

    fn find_expired_keys(&mut self, scan: DueScan) -> DbResult<DuePage<(i64, StateKey)>> {
        self.record_scan(DueKind::ExpiredKeys, scan);
        let keys = Vec::from_iter(self.kv.iter().filter_map(|(key, row)| {
            Some((row.expires_us.filter(|us| *us >= scan.from_us)?, key.clone()))
        }));
        let rows = keys.iter().map(|row| (row.0, row)).collect();
        Ok(due_page(rows, scan.now_us, scan.rows_max))
    }

    fn find_due_checks(&mut self, kind: DueKind, scan: DueScan) -> DbResult<DuePage<ExpiryCheck>> {
        self.record_scan(kind, scan);
        let checks = self
            .checks
            .iter()
            .filter(|check| check.kind() == kind && check.due_us >= scan.from_us)
            .take(scan.rows_max + 1);
        Ok(due_page(
            checks.map(|check| (check.due_us, check)).collect(),
            scan.now_us,
            scan.rows_max,
        ))
    }

    fn find_checks_by_tenant(&mut self, scan: DueScan, _: i64) -> DbResult<TenantChecks> {
        let mut first = BTreeMap::new();
        for check in &self.checks {
            if check.kind() == DueKind::ExpiredMessages
                && (scan.from_us..=scan.now_us).contains(&check.due_us)
            {
                first.entry(check.queue.tenant).or_insert_with(|| check.clone());
            }
        }
        Ok(TenantChecks { checks: first.into_values().collect(), after_queue_id: 0 })
    }

    fn find_queue_checks(
        &mut self,
        scan: CheckScan,
        rows_max: usize,
    ) -> DbResult<DuePage<ExpiryCheck>> {
        self.reads += 1;
        let checks = self.checks.iter();
        let own = checks.filter(|check| check.queue_id == scan.queue_id);
        let rows = own.map(|check| (check.due_us, check)).collect();
        Ok(due_page(rows, scan.until_us, rows_max))
    }

    fn load_queues(&mut self, keys: &[QueueName]) -> DbResult<Vec<DbResult<QueueLoad>>> {
        self.each(keys, |store, key| {
            let queue = store.queue(key).cloned();
            let has_partitions = queue
                .as_ref()
                .is_some_and(|row| store.partitions_after(row.id, "").next().is_some());
            let groups = store.groups_of(key).map(|group| (group.id, group.name.clone())).collect();
            let conflating = store.groups_of(key).filter(|group| group.conflation);
            Ok(QueueLoad {
                conflated_groups: conflating.map(|group| group.id).collect(),
                stream_queries: Vec::new(),
                queue,
                groups,
                has_partitions,
                is_deferred: false,
            })
        })
    }

    fn load_partitions(&mut self, keys: &[PartitionLookup]) -> DbResult<Vec<Option<PartitionRow>>> {
        self.each(keys, |store, key| match key.clone() {
            PartitionLookup::Id(id) => store.partition(id),
            PartitionLookup::Name { queue_id, name } => {
                store.partition(*store.partition_ids.get(&(queue_id, name))?)
            }
        })
    }

    fn load_cursors(&mut self, reads: &[CursorRead]) -> DbResult<Vec<Vec<(i64, CursorState)>>> {
        let rows = self.each(reads, |store, read| {
            let first = (read.partition_id, read.group_id.unwrap_or(0));
            let last = (read.partition_id, read.group_id.unwrap_or(i64::MAX));
            let cursors = store.cursors.range(first..=last);
            Vec::from_iter(cursors.map(|(key, state)| (key.1, *state)))
        })?;
        self.cursors_read += rows.iter().map(Vec::len).sum::<usize>();
        Ok(rows)
    }

    fn find_partition_owners(&mut self, ids: &[i64]) -> DbResult<Vec<Option<QueueName>>> {
        self.each(ids, |store, id| store.name_of(store.partitions.get(id)?.queue_id))
    }

    fn read_segments(&mut self, reads: &[SegmentRead]) -> DbResult<Vec<SegmentLoad>> {
        let mut bytes = 0;
        let loads = self.each(reads, |store, read| {
            let rows = store.overlapping(read.partition_id, read.start, read.end).map(|row| {
                let is_wanted = row.base_offset < read.required_end || row.payload.len() < 8_192;
                let payload = (is_wanted && bytes < READ_BYTES_MAX).then(|| row.payload.clone());
                bytes += payload.as_ref().map_or(0, |payload| payload.len());
                (row.base_offset..end_of(row), payload)
            });
            SegmentLoad::new(
                read,
                store.partition(read.partition_id).unwrap().first_offset,
                rows.collect(),
            )
        });
        self.bytes_read += bytes;
        loads
    }

    fn read_headers(&mut self, reads: &[SegmentRead]) -> DbResult<Vec<SegmentLoad>> {
        let mut bytes = 0;
        let loads = self.each(reads, |store, read| {
            let rows = store.overlapping(read.partition_id, read.start, read.end).map(|row| {
                let is_large = row.payload.len() > HEADER_BYTES;
                let payload =
                    if is_large { segment_of_header(&row.payload) } else { row.payload.clone() };
                bytes += payload.len();
                (row.base_offset..end_of(row), Some(payload))
            });
            let first_offset = store.partition(read.partition_id).unwrap().first_offset;
            SegmentLoad::new(read, first_offset, rows.collect())
        });
        self.bytes_read += bytes;
        loads
    }

    fn read_hashes(&mut self, ranges: &[OffsetRange]) -> DbResult<Vec<Vec<HashRow>>> {
        assert!(
            ranges.iter().map(|range| range.end - range.start).sum::<i64>() <= READ_OFFSETS_MAX
        );
        let rows = self.each(ranges, |store, range| {
            let rows = store.overlapping(range.partition_id, range.start, range.end);
            Vec::from_iter(rows.map(|row| HashRow {
                base_offset: row.base_offset,
                created_us: row.created_us,
                hashes: row.hashes.clone(),
            }))
        })?;
        self.bytes_read += rows.iter().flatten().map(|row| row.hashes.len()).sum::<usize>();
        Ok(rows)
    }

    fn scan_backlog(&mut self, scans: &[BacklogScan]) -> DbResult<Vec<BacklogPage>> {
        self.pages_scanned += scans.len();
        self.each(scans, |store, scan| {
            let page = Vec::from_iter(
                store.partitions_after(scan.queue_id, &scan.after).take(PAGE_PARTITIONS),
            );
            let pending =
                page.iter().filter(|row| row.next_offset > store.committed(row.id, scan.group_id));
            BacklogPage {
                partition_ids: pending.map(|row| row.id).collect(),
                continue_after: page.get(PAGE_PARTITIONS - 1).map(|row| (*row.name).into()),
            }
        })
    }

    fn count_backlog(&mut self, queue_id: i64) -> DbResult<i64> {
        let queue = self.name_of(queue_id).unwrap();
        let slowest = |id| {
            self.groups_of(&queue).map(|group| self.committed(id, group.id)).min().unwrap_or(0)
        };
        Ok(self
            .partitions_after(queue_id, "")
            .map(|row| {
                let expired = row.expired.unwrap_or_default();
                let start = slowest(row.id).max(row.first_offset).max(expired.before);
                let is_pending =
                    |offset: i64| match row.reservations.within(offset..offset + 1).next() {
                        None => !expired.contains(offset),
                        Some((_, name)) => self.groups_of(&queue).any(|group| {
                            *group.name == *name && self.committed(row.id, group.id) <= offset
                        }),
                    };
                (start..row.next_offset).filter(|&offset| is_pending(offset)).count() as i64
            })
            .sum())
    }

    fn load_discovery(
        &mut self,
        selector: &Selector,
        after: &QueuePosition,
    ) -> DbResult<DiscoveryLoad> {
        let matching = self.queues.values().filter(|row| selector.matches(row));
        let positions = matching
            .map(|row| QueuePosition { task: (*row.task).into(), name: (*row.name).into() });
        let mut queues = Vec::from_iter(positions.filter(|position| position > after));
        queues.sort();
        queues.truncate(DISCOVERY_PAGE_QUEUES);
        Ok(DiscoveryLoad {
            is_recorded: self.discoveries.contains_key(selector),
            row: self
                .discoveries
                .get(selector)
                .map(|row| DiscoveryRow { since_us: row.since_us, excepted: Vec::new() }),
            queues,
        })
    }

    fn load_matching_groups(
        &mut self,
        keys: &[QueueLabels],
    ) -> DbResult<Vec<Option<Vec<MatchingGroup>>>> {
        self.each(keys, |store, QueueLabels { queue, namespace, task }| {
            let matching = store.discoveries.values().filter(|row| {
                row.selector.tenant == queue.tenant
                    && row.selector.selects(&queue.name, namespace, task)
            });
            Some(Vec::from_iter(matching.map(|row| MatchingGroup {
                name: row.selector.group.clone(),
                since_us: row.since_us,
                options: row.options,
            })))
        })
    }

    fn find_leases(&mut self, keys: &[LeaseLookup]) -> DbResult<Vec<Vec<LeasedCursor>>> {
        self.each(keys, |store, key| {
            let is_visible = |group_id| {
                let owner = store.groups.get(&group_id).map(|group| group.queue.tenant);
                key.tenant.is_none() || key.tenant == owner
            };
            let leased = store.cursors.iter().filter(|(_, one)| one.lease_id == Some(key.lease_id));
            leased
                .map(|(&(partition_id, group_id), _)| LeasedCursor { partition_id, group_id })
                .filter(|cursor| is_visible(cursor.group_id))
                .collect()
        })
    }

    fn find_dead_letters(
        &mut self,
        _: TenantId,
        replay: &Replay,
        _: &Cancellation,
    ) -> DbResult<DeadLetterPage> {
        let selected = self
            .dead_letters
            .iter()
            .filter(|(own, _)| !matches!(replay, Replay::ById { id, .. } if *id != Some(**own)));
        let rows = selected.map(|(&id, row)| StoredDeadLetter {
            id,
            queue: self.queues[&row.queue_id].name.clone(),
            partition: (*self.partitions[&row.partition_id].name).into(),
            partition_id: row.partition_id,
            offset: row.offset,
            group: row.group.clone(),
            record: row.record.clone(),
            has_group: row.offset >= 0,
        });
        Ok(DeadLetterPage { rows: rows.collect(), ..DeadLetterPage::default() })
    }

    fn spool_position(&mut self, spool_id: Uuid) -> DbResult<u64> {
        Ok(self.spool_positions.get(&spool_id).copied().unwrap_or(0))
    }

    fn register_group(&mut self, group: &NewGroup) -> DbResult<()> {
        assert_eq!(group.start, StartPosition::New);
        assert!(Some(group.id) < self.next_id, "the id must be reserved first");
        let partitions = self.partitions_after(self.queue(&group.queue).unwrap().id, "");
        let cursors =
            partitions.map(|row| ((group.id, row.id), CursorState::at(row.next_offset))).collect();
        self.commit(&WriteSet { groups: vec![group.clone()], cursors, ..WriteSet::default() });
        Ok(())
    }

    fn read(&mut self, _: &str, _: Params<'_>) -> DbResult<Vec<Row>> {
        unreachable!("SQL is tested against PostgreSQL")
    }

    fn write(&mut self, _: &str, _: Params<'_>) -> DbResult<Vec<Row>> {
        unreachable!("SQL is tested against PostgreSQL")
    }
}
