//! Samples large queues in the background, a page of partitions at a time, with the statements that
//! examine other queues during a request. [`crate::query::QueueSamples`] holds the results.
//!
//! A pass first lists the partition ids and sorts them, so that the cursors of a page are one index
//! range per group. Passes over different queues take turns.

use std::cmp::Reverse;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use tokio_postgres::Row;

use super::progress::GroupSelector;
use super::store::QueueSelector;
use crate::query::samples::{LargeQueue, QueueSample};
use crate::query::totals::{GroupTotals, QueueTotals};
use crate::query::{QueryConfig, QueryContext, QueryResult, Worker};

/// Partition ids that one statement lists.
const PAGE_IDS: usize = 20_000;
/// Segment lookups and cursors per statement.
const PAGE_COST: usize = 40_000;
/// Partitions that a sample remembers for each of the two rankings.
const RANKED_MAX: usize = 1_000;
/// A pass is followed by a pause this many times as long, within the two bounds.
const PAUSE_FACTOR: u32 = 10;
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(120);

/// Returns a JSON object with the partition ids that `choose` takes from the sample of each large
/// queue, by queue id. Statements that rank partitions examine only those.
pub(crate) fn ranked_partitions(
    context: &mut QueryContext<'_>,
    queue: Option<&str>,
    patterns: Option<&[String]>,
    choose: fn(&QueueSample) -> &Vec<i64>,
) -> QueryResult<String> {
    let sql = include_str!("sql/large_queues.sql");
    let mut ids = BTreeMap::new();
    for row in context.query_cached(sql, &[&context.tenant_uuid(), &queue, &patterns])?.iter() {
        let id: i64 = row.try_get("id")?;
        ids.insert(id, choose(&context.sample(id, row.try_get("name")?)).clone());
    }
    Ok(serde_json::to_string(&ids).expect("integers are serializable"))
}

/// Samples the queues that queries ask for, until shutdown. It is connected only while there are any.
pub fn run(config: &QueryConfig) {
    let mut worker = None;
    let mut passes = VecDeque::new();
    while !config.shutdown.is_cancelled() {
        let timeout = if passes.is_empty() { PAUSE_MIN } else { Duration::ZERO };
        passes.extend(config.samples.take_due(timeout).into_iter().map(Pass::new));
        let Some(mut pass) = passes.pop_front() else {
            worker.take_if(|_| config.samples.is_empty());
            continue;
        };
        let tenant = pass.queue.tenant;
        let worker = worker.get_or_insert_with(|| Worker::standalone(config));
        let step = match config.engines[config.log_group(tenant)].term() {
            Some(_) => worker.execute(tenant, |context| pass.step(context)),
            None => Ok(Step::Obsolete),
        };
        let pause = (pass.sample.started.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX);
        match step {
            Ok(Step::Obsolete) => config.samples.finish(&pass.queue, None),
            Ok(Step::Advanced) => {
                config.samples.publish(&pass.queue, &pass.sample);
                if pass.sample.is_complete {
                    let pause = if pass.sample.is_only_for_listings() { PAUSE_MAX } else { pause };
                    config.samples.finish(&pass.queue, Some(pause));
                } else {
                    passes.push_back(pass);
                }
            }
            Err(error) => {
                tracing::warn!("cannot sample queue {}, will retry: {error}", pass.queue.name);
                config.samples.finish(&pass.queue, Some(pause));
            }
        }
    }
}

enum Step {
    Advanced,
    /// The queue was deleted, or this broker no longer leads.
    Obsolete,
}

/// The ids of the [`RANKED_MAX`] partitions with the least keys.
#[derive(Default)]
struct Ranking<K>(Vec<(K, i64)>);

impl<K: Ord> Ranking<K> {
    fn add(&mut self, partitions: impl Iterator<Item = (K, i64)>) -> Vec<i64> {
        self.0.extend(partitions);
        self.0.sort();
        self.0.truncate(RANKED_MAX);
        self.0.iter().map(|(_, id)| *id).collect()
    }
}

struct Pass {
    queue: LargeQueue,
    sample: QueueSample,
    /// The name after which the listing continues. `None` once `ids` is complete and sorted.
    listed: Option<String>,
    ids: Vec<i64>,
    /// How many of `ids` have been examined.
    examined: usize,
    longest: Ranking<Reverse<i64>>,
    oldest: Ranking<i64>,
}

impl Pass {
    fn new(queue: LargeQueue) -> Pass {
        Pass {
            queue,
            sample: QueueSample::new(),
            listed: Some(String::new()),
            ids: Vec::new(),
            examined: 0,
            longest: Ranking::default(),
            oldest: Ranking::default(),
        }
    }

    fn step(&mut self, context: &mut QueryContext<'_>) -> QueryResult<Step> {
        let Some(after) = &self.listed else { return self.examine_page(context) };
        let sql = include_str!("sql/partition_ids.sql");
        let rows = context.query_statistics(sql, &[&self.queue.id, after, &(PAGE_IDS as i64)])?;
        self.ids.extend(rows[0].try_get::<_, Vec<i64>>("ids")?);
        self.listed = rows[0].try_get("last_name")?;
        if self.listed.is_none() {
            self.ids.sort_unstable();
        }
        Ok(Step::Advanced)
    }

    fn examine_page(&mut self, context: &mut QueryContext<'_>) -> QueryResult<Step> {
        // The first page finds the groups. Those created later are left to the next pass.
        let is_first = self.examined == 0;
        let size = if is_first { 1 } else { PAGE_COST.div_ceil(2 + self.sample.groups.len()) };
        let ids = &self.ids[self.examined..self.ids.len().min(self.examined + size)];
        let name = Some(&*self.queue.name);
        let selector = QueueSelector { name, with_time_lag: true, ..QueueSelector::default() };
        let queues = selector.rows(context, Some(ids))?;
        let Some(queue) =
            queues.first().filter(|row| row.try_get("id").ok() == Some(self.queue.id))
        else {
            return Ok(Step::Obsolete);
        };
        let selector = GroupSelector { queue: name, limit: i64::MAX, ..GroupSelector::default() };
        for row in selector.rows(context, Some(ids))?.iter() {
            let name: &str = row.try_get("name")?;
            let page = GroupTotals::from_row(row)?;
            match self.sample.groups.get_mut(name) {
                Some(totals) if totals.group_id == page.group_id => totals.add(&page),
                None if is_first => drop(self.sample.groups.insert(name.to_owned(), page)),
                _ => drop(self.sample.groups.remove(name)),
            }
        }
        self.examined += ids.len();
        self.sample.totals.add(&QueueTotals::from_row(queue)?);
        self.rank(queue)?;
        self.sample.is_complete = self.examined == self.ids.len();
        Ok(Step::Advanced)
    }

    fn rank(&mut self, page: &Row) -> QueryResult<()> {
        let Some(ids) = page.try_get::<_, Option<Vec<i64>>>("each_id")? else { return Ok(()) };
        let pending: Vec<i64> = page.try_get("each_pending")?;
        self.sample.longest = self.longest.add(pending.into_iter().map(Reverse).zip(ids.clone()));
        let oldest_us: Vec<Option<i64>> = page.try_get("each_oldest_us")?;
        let lagging = oldest_us.into_iter().zip(ids).filter_map(|(us, id)| Some((us?, id)));
        self.sample.oldest = self.oldest.add(lagging);
        Ok(())
    }
}
