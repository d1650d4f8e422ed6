//! Pushes that were spooled, on their way into the database; later ones wait behind them.

use std::time::{Duration, Instant};

use super::{Asked, Served, set_clock, store_judged};
use crate::engine::spool::SpoolFault;
use crate::engine::{Engine, Shards};
use crate::limits::{SPOOL_GIVEN_UP_MAX, SPOOL_READ_ENTRIES, SPOOL_TURN_MS};
use crate::postgres::SessionFault;

/// How the replay of the spool goes on.
#[derive(Debug, Default)]
pub(in crate::engine) struct Restoring {
    /// Whether it has only made way for other requests, and goes on in the next turn.
    pub(in crate::engine) is_due: bool,
    /// How often a step is halved, in search of a push that the database refuses.
    halvings: u32,
    /// Pushes that were given up since the last one was stored.
    given_up: u32,
}

/// Why it does not go on now.
#[derive(Debug, thiserror::Error)]
enum Halt {
    #[error(transparent)]
    Session(#[from] SessionFault),
    #[error(transparent)]
    Spool(#[from] SpoolFault),
    #[error("the spool has nothing where the database says it goes on")]
    Gap,
    /// Another broker may have stored them, or it was this one and the answer was lost.
    #[error("the spool is stored up to somewhere else; it is looked up again")]
    Elsewhere,
}

impl<S: Shards> Engine<S> {
    /// While pushes wait to be stored, later ones wait behind them, as all do that the operator has
    /// paused; what pushes and must happen at once is refused.
    pub(super) fn divert(&mut self, batch: Vec<Asked>) -> Vec<Asked> {
        // What gathered for the spool has come before.
        self.desk.spool_gathered();
        let reason = if self.plan.status.get().pushes_paused {
            "durable pushes are paused by the operator; retry later"
        } else if self.desk.outage.has_waiting() {
            "earlier pushes wait to be stored"
        } else {
            return batch;
        };
        let (pushes, rest): (Vec<Asked>, Vec<Asked>) =
            batch.into_iter().partition(|asked| asked.command.pushes());
        pushes
            .into_iter()
            .for_each(|asked| self.refuse_or_spool(asked, reason, false));
        rest
    }

    /// Stores spooled pushes for [`SPOOL_TURN_MS`]; then other requests have a turn.
    pub(super) fn restore_spooled(&mut self) {
        // What has come is behind what waits.
        self.desk.spool_gathered();
        let until = Instant::now() + Duration::from_millis(SPOOL_TURN_MS);
        self.restoring.is_due = false;
        while self.desk.outage.has_waiting()
            && self.session.is_some()
            && !self.plan.status.get().pushes_paused
        {
            if Instant::now() >= until {
                self.restoring.is_due = true;
                break;
            }
            if let Err(halt) = self.restore_some() {
                self.desk.outage.complain(halt.to_string());
                if let Halt::Session(fault) = halt {
                    self.desk.outage.forget_stored();
                    self.note_fault(fault);
                }
                break;
            }
            self.desk.tend();
        }
    }

    fn restore_some(&mut self) -> Result<(), Halt> {
        let (memory, outage) = (&mut self.durable, &mut self.desk.outage);
        let (Some(session), Some(identity)) = (&mut self.session, outage.identity()) else {
            return Ok(());
        };
        if outage.stored().is_none() {
            set_clock(memory, session)?;
            return Ok(outage.set_stored(session.spool_position(identity)?)?);
        }
        let Restoring {
            halvings, given_up, ..
        } = &mut self.restoring;
        let (entries, step) = outage
            .next(SPOOL_READ_ENTRIES >> *halvings)?
            .ok_or(Halt::Gap)?;
        let mut store = |refused: Option<&str>| {
            store_judged(memory, session, &mut |judge| {
                judge.draft.spooled = Some(step);
                entries.iter().try_for_each(|entry| match refused {
                    None => judge.restore(entry),
                    Some(reason) => judge.give_up_spooled(entry, reason),
                })
            })
        };
        let (served, is_given_up) = match store(None) {
            // One of them is at fault: by halves it is soon alone.
            Err(SessionFault::Write { heals: false, .. }) if entries.len() > 1 => {
                *halvings += 1;
                return Ok(());
            }
            Err(SessionFault::Write {
                heals: false,
                reason,
            }) if *given_up < SPOOL_GIVEN_UP_MAX => (store(Some(&reason))?, true),
            served => (served?, false),
        };
        let Served::Done(answers) = served else {
            outage.forget_stored();
            return Err(Halt::Elsewhere);
        };
        *halvings = halvings.saturating_sub(1);
        *given_up = if is_given_up { *given_up + 1 } else { 0 };
        if is_given_up {
            let queue = &*entries[0].queue;
            tracing::warn!(
                queue,
                "PostgreSQL refuses a spooled push: it is a dead letter"
            );
            self.plan.status.count_spool_failure();
        }
        for (client, answer) in answers {
            self.answer_durable(client, answer);
        }
        Ok(self.desk.outage.settle(&entries, &step)?)
    }
}
