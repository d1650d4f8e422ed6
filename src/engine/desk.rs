//! Where jobs wait. Whatever the engine blocks on, it tends the desk meanwhile, so that nobody waits
//! longer than a client should.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, select};

use super::outage::{Late, Outage};
use super::turns::Turns;
use super::{Shards, Status, StopOrder};
use crate::limits::{ENGINE_BEGIN_MS, ENGINE_FLUSH_MS, ENGINE_JOBS_MAX, ENGINE_PATIENCE_MS};
use crate::model::{Change, ClientRef, Job, Refusal, Reply, Switch, durable};

/// Jobs that wait, and who is told what became of them.
#[derive(Debug)]
pub(super) struct Desk<S> {
    inbox: Receiver<Job>,
    /// Closed when nobody is left who could ask.
    end: Receiver<()>,
    waiting: VecDeque<Waiting>,
    turns: Turns,
    pub(super) shards: S,
    /// Why no server answers, if none does: whoever comes is told so at once.
    closed: Option<String>,
    /// What the operator has switched and nobody has stored.
    pub(super) unsaved_switches: BTreeMap<Switch, bool>,
    status: Arc<Status>,
    /// Where pushes go that cannot be stored now.
    pub(super) outage: Outage,
    /// Those that have gathered: they are spooled together.
    late: Vec<(ClientRef, Late)>,
    is_flushed: bool,
}

/// Said of what was on its way when a session broke.
pub(super) const UNCERTAIN: &str = "; it is not known whether this one was stored";

/// A job that waits.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) job: Job,
    /// Whether it was on its way to the database when a session broke.
    pub(super) tried: bool,
}

/// What ended a wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// A job, or the deadline.
    Due,
    /// Nobody is left who could send one.
    Over,
}

impl<S: Shards> Desk<S> {
    pub(super) fn new(
        inbox: Receiver<Job>,
        end: Receiver<()>,
        shards: S,
        outage: Outage,
        status: Arc<Status>,
    ) -> Desk<S> {
        Desk {
            inbox,
            end,
            waiting: VecDeque::new(),
            turns: Turns::default(),
            shards,
            closed: None,
            unsaved_switches: BTreeMap::new(),
            status,
            outage,
            late: Vec::new(),
            is_flushed: true,
        }
    }

    /// Waits for a job or until `deadline`, and takes what has arrived.
    pub(super) fn wait_until(&mut self, deadline: Instant) -> Arrival {
        if self.waiting.is_empty() {
            let timeout = deadline.saturating_duration_since(Instant::now());
            select! {
                // The cores hold its other end for as long as they live, and may outlive the end.
                recv(self.inbox) -> job => job.into_iter().for_each(|job| self.put(job)),
                recv(self.end) -> _ => return Arrival::Over,
                default(timeout) => {}
            }
        }
        self.take_in();
        self.wait_for_company();
        Arrival::Due
    }

    fn wait_for_company(&mut self) {
        let Some(company) = self.turns.company(&self.waiting, Instant::now()) else {
            return;
        };
        while self.waiting.len() < company.requests
            && let Ok(job) = self.inbox.recv_deadline(company.until)
        {
            self.put(job);
        }
        self.turns.note_wait(self.waiting.len() >= company.requests);
    }

    /// Answers a request of the durable class.
    pub(super) fn answer(&mut self, client: ClientRef, reply: durable::Reply) {
        self.turns
            .note_answer(&reply, self.waiting.len() + self.inbox.len());
        self.shards.answer(client, Reply::Durable(Box::new(reply)));
    }

    /// Lets the answers of a turn go: they do not wait for what the engine does next.
    pub(super) fn end_turn(&mut self, began: Instant) {
        self.turns.end(began, Instant::now());
        self.flush();
    }

    /// When frames that wait for room have to be looked at again, at most `deadline`.
    pub(super) fn next_flush(&self, deadline: Instant) -> Instant {
        if self.is_flushed {
            return deadline;
        }
        deadline.min(Instant::now() + Duration::from_millis(ENGINE_FLUSH_MS))
    }

    fn take_in(&mut self) {
        while self.waiting.len() < ENGINE_JOBS_MAX
            && let Ok(job) = self.inbox.try_recv()
        {
            self.put(job);
        }
    }

    fn put(&mut self, job: Job) {
        self.waiting.push_back(Waiting { job, tried: false });
    }

    /// Takes what is stored next.
    pub(super) fn take_turn(&mut self, is_replaying: bool) -> Vec<Waiting> {
        match is_replaying {
            true => Turns::take_beside_replay(&mut self.waiting),
            false => self.turns.take(&mut self.waiting),
        }
    }

    /// Puts back what is to be tried once more.
    pub(super) fn put_back(&mut self, jobs: Vec<Waiting>) {
        for job in jobs.into_iter().rev() {
            self.waiting.push_front(job);
        }
    }

    /// While the engine blocks: refuses whoever has waited for too long, and at once whoever comes
    /// while no server answers.
    pub(super) fn tend(&mut self) {
        self.take_in();
        let patience = Duration::from_millis(ENGINE_PATIENCE_MS);
        let is_closed = self.closed.is_some();
        let over = |waiting: &Waiting| is_closed || waiting.job.since.elapsed() >= patience;
        while self.waiting.front().is_some_and(over) {
            let waiting = self.waiting.pop_front().expect("just seen");
            self.refuse_late(waiting);
        }
        self.flush();
    }

    /// The same; false once the broker stops, which waits for no server.
    pub(super) fn tend_until(&mut self, stop: &StopOrder) -> bool {
        self.tend();
        !stop.is_ordered()
    }

    /// Refuses a job that has waited for too long, or that waits for nothing.
    fn refuse_late(&mut self, waiting: Waiting) {
        let late = || "PostgreSQL did not answer in time".to_owned();
        let mut reason = self.closed.clone().unwrap_or_else(late);
        if waiting.tried {
            reason.push_str(UNCERTAIN);
        }
        self.refuse(waiting.job, reason);
    }

    /// Leaves those of a batch that can still be answered in time, and refuses the others.
    pub(super) fn in_time(&mut self, batch: Vec<Waiting>) -> Vec<Waiting> {
        let limit = Duration::from_millis(ENGINE_BEGIN_MS);
        let is_late = |waiting: &Waiting| waiting.job.since.elapsed() >= limit;
        let (late, rest): (Vec<_>, Vec<_>) = batch.into_iter().partition(is_late);
        late.into_iter()
            .for_each(|waiting| self.refuse_late(waiting));
        rest
    }

    /// No server answers: nobody waits for one.
    pub(super) fn close(&mut self, reason: &str) {
        self.closed = Some(reason.to_owned());
    }

    /// A server answers.
    pub(super) fn reopen(&mut self) {
        self.closed = None;
    }

    /// Answers a job that could not be stored. The operator's switch holds on this broker all the
    /// same, and is stored as soon as it can be.
    pub(super) fn refuse(&mut self, job: Job, reason: String) {
        let reply = match job.change {
            Change::Switch { switch, enabled } => {
                self.switch_unsaved(switch, enabled);
                self.switched(switch, enabled)
            }
            Change::Declare(_) | Change::Remove(_) => {
                Reply::Refused(Refusal::DatabaseAway { reason })
            }
            Change::Durable(command) => match *command {
                durable::Command::Push(items) => {
                    let late = Late {
                        tenant: job.tenant,
                        items,
                        uncertain: false,
                    };
                    return self.spool_later(job.client, late);
                }
                _ => {
                    let uncertain = false;
                    Reply::Refused(Refusal::DurableAway { reason, uncertain })
                }
            },
        };
        self.shards.answer(job.client, reply);
    }

    /// A switch holds on this broker from now on.
    pub(super) fn set_switch(&mut self, switch: Switch, enabled: bool) {
        match switch {
            Switch::Ephemeral => self.shards.set_enabled(enabled),
            Switch::Push => self.status.change(|state| state.pushes_paused = !enabled),
            Switch::Pop => self.status.change(|state| state.pops_paused = !enabled),
        }
    }

    /// The same for one that is still to be stored.
    pub(super) fn switch_unsaved(&mut self, switch: Switch, enabled: bool) {
        self.unsaved_switches.insert(switch, enabled);
        self.status.set_mirrored(false);
        self.set_switch(switch, enabled);
    }

    /// What is answered to whoever has switched.
    pub(super) fn switched(&self, switch: Switch, enabled: bool) -> Reply {
        let mirrored = self.status.get().mirrored;
        match switch {
            Switch::Ephemeral => Reply::Switched { enabled, mirrored },
            Switch::Push | Switch::Pop => Reply::Maintenance(self.status.maintenance()),
        }
    }

    /// A push that cannot be stored now is spooled, with all others that have gathered.
    pub(super) fn spool_later(&mut self, client: ClientRef, late: Late) {
        self.late.push((client, late));
    }

    /// Spools what has gathered, and answers.
    pub(super) fn spool_gathered(&mut self) {
        if self.late.is_empty() {
            return;
        }
        let (clients, late): (Vec<ClientRef>, Vec<Late>) = self.late.drain(..).unzip();
        let accepted = self.outage.accept(&late);
        self.status.set_spooled(self.outage.size());
        for (client, accepted) in clients.into_iter().zip(accepted) {
            let reply = match accepted {
                Ok(reply) => Reply::Durable(Box::new(reply)),
                Err(reason) => Reply::Refused(Refusal::DurableAway {
                    reason: format!("PostgreSQL takes no pushes now, and {reason}"),
                    uncertain: false,
                }),
            };
            self.shards.answer(client, reply);
        }
    }

    /// Sends what waits for room at the cores, and tells how much is spooled.
    pub(super) fn flush(&mut self) {
        self.spool_gathered();
        self.status.set_spooled(self.outage.size());
        self.is_flushed = !self.shards.flush();
    }
}
