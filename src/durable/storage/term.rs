//! Starts a leader's term, and opens worker connections for it.
//!
//! A *term* is one period of leadership. Its number is a fencing token: every write checks it, so
//! nothing from an earlier term can commit once a new one has started.
//!
//! Each term also skips the ids that commits may have used which the database has lost, in a restore
//! or an asynchronous failover; see [`first_id`].
//!
//! `engine::connect` calls [`Storage::begin_term`] when this broker is elected or has reconnected
//! as the leader, and then starts a scheduler with an empty cache.

use std::sync::Arc;
use std::time::Duration;

use super::connection::{COMMIT_TIMEOUT_MS, Storage};
use super::{CommitTimeout, WriteSet};
use crate::clock::{Checkpoint, EngineClock, broker_now_us};
use queen_postgres::timeout::Timeout;
use queen_postgres::{ConnectOptions, DbError, ServerRules, Session};
use queen_types::{LogGroup, ids_of_log_group, log_group_of_id};

/// A worker's connection is tested before use if it has been idle for this long.
const IDLE_CHECK: Duration = Duration::from_millis(500);

/// The start of 2025, from which ids follow the database's clock.
const ID_EPOCH_US: i64 = 1_735_689_600_000_000;
/// That clock allows 100,000 ids per second.
const ID_INTERVAL_US: i64 = 10;
/// No clock can skip the last ids of a log group. A correct one reaches them in 2066.
const RESERVED_IDS: i64 = 1 << 43;

/// The state that a new leader takes over.
#[derive(Clone, Copy, Debug)]
pub struct TermStart {
    pub number: i64,
    /// The next id for a queue, partition or group, or the next KV version or lock token.
    pub next_id: i64,
    pub clock: EngineClock,
    /// The last engine time that an earlier term has stored, or 0.
    pub previous_us: i64,
}

/// What a worker needs to connect on behalf of a term.
#[derive(Debug)]
pub struct Term {
    pub log_group: LogGroup,
    pub number: i64,
    pub clock: EngineClock,
    pub options: Arc<ConnectOptions>,
    pub rules: ServerRules,
    /// Payload bytes after which a segment read stops.
    pub read_bytes: usize,
}

impl Storage {
    /// Starts a new term, which fences all earlier ones. Returns `None` if `incarnation`, the id of
    /// this broker process, is not the elected leader.
    pub fn begin_term(
        &mut self,
        incarnation: &str,
        timeout: &mut CommitTimeout,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Option<TermStart>, DbError> {
        let standbys: String =
            self.query("SHOW synchronous_standby_names", &[], COMMIT_TIMEOUT_MS)?[0].try_get(0)?;
        let row = timeout.run(CommitTimeout::normal(0, 0), |limit| {
            self.session.run(&Timeout::new(limit), keep_waiting, async |connection, ()| {
                let sql = "SELECT * FROM queen.begin_term($1)";
                connection.client.query_opt(sql, &[&incarnation]).await
            })
        });
        // The server has just responded to a read, so the likely cause is the wait for a standby.
        let row = row.map_err(|error| match error {
            DbError::Connection { reason } if !standbys.is_empty() => DbError::connection(format!(
                "{reason}; check that its synchronous standbys ({standbys}) are running"
            )),
            other => other,
        })?;
        let Some(row) = row else { return Ok(None) };
        self.term = row.try_get("term")?;
        // Read separately, because starting the term may have waited for the standbys.
        let sql = "SELECT next_id, engine_us, database_us, queen.unix_us(clock_timestamp()) AS now_us \
            FROM queen.engine_state WHERE log_group = queen.log_group()";
        let state = &self.query(sql, &[], COMMIT_TIMEOUT_MS)?[0];
        let previous_us = state.try_get("engine_us")?;
        let checkpoint =
            Checkpoint { engine_us: previous_us, database_us: state.try_get("database_us")? };
        let now_us = state.try_get("now_us")?;
        let start_us = checkpoint.next_start_us(broker_now_us(), now_us);
        let next_id = first_id(state.try_get("next_id")?, checkpoint.database_us, now_us);
        let clock = EngineClock::starting_at(start_us);
        self.clock = Some(clock);
        // A worker may store a time before the first batch commits. The id is stored with the time,
        // so that the next term does not skip the same interval again.
        let checkpoint =
            WriteSet { clock_us: Some(start_us), next_id: Some(next_id), ..WriteSet::default() };
        self.commit_while(&checkpoint, timeout, keep_waiting)?;
        Ok(Some(TermStart { number: self.term, next_id, clock, previous_us }))
    }
}

/// The first id of a term that starts at `now_us`, if `stored_id` was the next at `stored_us`. Both
/// times are from the database's clock.
///
/// Ids follow that clock, so a term starts above all that lost commits have used, whichever snapshot
/// it starts from. That holds if the clock has not gone back, and those commits used ids more slowly
/// than [`ID_INTERVAL_US`] on average. Ids that are ahead of the clock, as after it was corrected,
/// keep their lead. Otherwise all terms from such a snapshot would start at `stored_id`.
fn first_id(stored_id: i64, stored_us: i64, now_us: i64) -> i64 {
    let ids = ids_of_log_group(log_group_of_id(stored_id));
    let id_at = |time_us: i64| ids.start + (time_us - ID_EPOCH_US).max(0) / ID_INTERVAL_US;
    let lead = (stored_id - id_at(stored_us)).max(0);
    (id_at(now_us) + lead).min(ids.end - RESERVED_IDS).max(stored_id)
}

impl Term {
    /// Returns the connection in `slot`, replacing it first if it is missing or broken.
    pub fn connect<'a>(&self, slot: &'a mut Option<Storage>) -> Result<&'a mut Storage, DbError> {
        slot.take_if(|storage| {
            storage.session.is_closed()
                || (storage.used_at.elapsed() > IDLE_CHECK && storage.ping().is_err())
        });
        if let Some(storage) = slot {
            return Ok(storage);
        }
        let session = Session::open(&self.options, &self.rules, &mut || true)?;
        let mut storage = Storage::new(session, self.log_group)?;
        storage.term = self.number;
        storage.read_bytes = self.read_bytes;
        storage.clock = Some(self.clock);
        // After a failover the same address may lead to a different server.
        storage.query("SELECT queen.check_term($1)", &[&self.number], COMMIT_TIMEOUT_MS)?;
        Ok(slot.insert(storage))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use queen_types::LogGroups;

    const SECOND_US: i64 = 1_000_000;
    const YEAR_US: i64 = 365 * 86_400 * SECOND_US;
    const NOW_US: i64 = ID_EPOCH_US + 2 * YEAR_US;

    #[test]
    fn later_term_starts_higher_from_any_snapshot() {
        let first = first_id(1, 0, NOW_US);
        let lost = first + 100_000;
        for (stored_id, stored_us) in [(1, 0), (500, NOW_US - YEAR_US), (first + 7, NOW_US + 500)] {
            assert_eq!(first_id(stored_id, stored_us, NOW_US + SECOND_US), lost);
        }
    }

    #[test]
    fn ids_that_are_ahead_of_the_clock_still_advance() {
        let ahead = first_id(1, 0, NOW_US + YEAR_US);
        assert_eq!(first_id(ahead, NOW_US + YEAR_US, NOW_US), ahead);
        assert_eq!(first_id(ahead, NOW_US, NOW_US + SECOND_US), ahead + 100_000);
    }

    #[test]
    fn no_clock_moves_ids_back_or_out_of_their_log_group() {
        for group in LogGroups(LogGroups::MAX as usize).all() {
            let ids = ids_of_log_group(group);
            assert!(ids.end <= 1 << 53, "ids must be safe integers in JavaScript");
            for now_us in [0, NOW_US, NOW_US + 8_000 * YEAR_US] {
                let first = first_id(ids.start, 0, now_us);
                assert!((ids.start..=ids.end - RESERVED_IDS).contains(&first));
                assert_eq!(first_id(ids.end - 1, NOW_US, now_us), ids.end - 1);
            }
        }
    }
}
