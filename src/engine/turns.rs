//! Who is stored together. Pure: the time is passed in.
//!
//! Whoever is answered comes back by way of the other cores, and what pays depends on how much they bring.
//!
//! - **Much is stored in halves.** Were all answered at once, the other cores would have nothing to do while
//!   a batch is stored, and PostgreSQL nothing while they are at work. Without this, single pushes by 64
//!   clients took up to twice as long.
//! - **Little is stored at once.** A commit then costs the same whatever is in it. The first of a few workers
//!   that is back would get one of its own, and from then on each request would wait for the commit of the
//!   others before its own. So a turn waits for as many as the last one has answered: no longer than that one
//!   took, which is what they would lose, and only as long as they do come. A lone client never waits.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::desk::Waiting;
use crate::limits::{ENGINE_COMPANY_PAUSE_TURNS, ENGINE_COMPANY_US, ENGINE_TURN_MESSAGES};
use crate::model::Change;
use crate::model::durable::{Command, Reply};

/// What is remembered of the last turns.
#[derive(Debug, Default)]
pub(super) struct Turns {
    /// Messages of the last one.
    messages: usize,
    /// Requests that it has answered, and those that had come before its first answer.
    expected: Option<usize>,
    /// Messages that the last pop got: a better guess at the next one than what that asks for.
    popped: usize,
    company: Option<Company>,
    /// Turns that do not wait after one has waited in vain, and how many of them are left.
    pause: u32,
    pause_left: u32,
}

/// Who is waited for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Company {
    /// Requests, with those that are there.
    pub(super) requests: usize,
    pub(super) until: Instant,
}

impl Turns {
    /// About how many messages a request of the durable class moves; `None`: it is none.
    fn messages_of(&self, waiting: &Waiting) -> Option<usize> {
        let Change::Durable(command) = &waiting.job.change else {
            return None;
        };
        Some(match &**command {
            Command::Push(items) => items.len(),
            Command::Pop(pop) => self.popped.min(pop.batch as usize).max(1),
            Command::Ack(acks) => acks.len(),
            Command::Step(step) => step.operations.len(),
            _ => 1,
        })
    }

    /// Messages of the last turn and of those who wait.
    fn under_way(&self, waiting: &VecDeque<Waiting>) -> usize {
        let each = waiting.iter().filter_map(|one| self.messages_of(one));
        self.messages + each.sum::<usize>()
    }

    /// Takes those whose turn it is, in their order. What is not of the durable class does not wait for it.
    pub(super) fn take(&mut self, waiting: &mut VecDeque<Waiting>) -> Vec<Waiting> {
        let share = self
            .under_way(waiting)
            .div_ceil(2)
            .max(ENGINE_TURN_MESSAGES);
        let mut taken = 0;
        let is_next = |waiting: &Waiting| match self.messages_of(waiting) {
            Some(_) if taken >= share => false,
            messages => {
                taken += messages.unwrap_or(0);
                true
            }
        };
        let (turn, later): (Vec<Waiting>, Vec<Waiting>) = waiting.drain(..).partition(is_next);
        *waiting = later.into();
        if taken > 0 {
            self.messages = taken;
        }
        turn
    }

    /// Takes all but pushes, which wait for the end of the replay as long as anybody may wait: spooled at once,
    /// they would outrun it.
    pub(super) fn take_beside_replay(waiting: &mut VecDeque<Waiting>) -> Vec<Waiting> {
        let is_push = |one: &Waiting| matches!(&one.job.change, Change::Durable(command) if matches!(**command, Command::Push(_)));
        let (pushes, turn): (Vec<Waiting>, Vec<Waiting>) = waiting.drain(..).partition(is_push);
        *waiting = pushes.into();
        turn
    }

    /// A request is answered while so many are `there` for the next turn.
    pub(super) fn note_answer(&mut self, reply: &Reply, there: usize) {
        *self.expected.get_or_insert(there) += 1;
        if let Reply::Popped(popped) = reply {
            let pieces = popped.claims.iter().flat_map(|claim| &claim.pieces);
            self.popped = pieces.map(|piece| (piece.from..piece.to).count()).sum();
        }
    }

    /// The turn is over.
    pub(super) fn end(&mut self, began: Instant, now: Instant) {
        let until = now + (now - began).min(Duration::from_micros(ENGINE_COMPANY_US));
        let expected = self.expected.take().filter(|_| self.pause_left == 0);
        self.company = expected.map(|requests| Company { requests, until });
        self.pause_left = self.pause_left.saturating_sub(1);
    }

    /// For whom those who are there wait, if for anybody.
    pub(super) fn company(&self, waiting: &VecDeque<Waiting>, now: Instant) -> Option<Company> {
        self.company.filter(|company| {
            (1..company.requests).contains(&waiting.len())
                && now < company.until
                && self.under_way(waiting) <= ENGINE_TURN_MESSAGES
        })
    }

    /// Company was waited for. Waiting goes on only where it comes more than two times out of three.
    pub(super) fn note_wait(&mut self, has_come: bool) {
        if has_come {
            self.pause /= 2;
        } else {
            self.pause_left = self.pause;
            self.pause = (self.pause * 4).clamp(2, ENGINE_COMPANY_PAUSE_TURNS);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::durable::{Ack, Verdict};
    use crate::model::{ClientRef, Job, QueueName, TenantId};

    fn waiting(change: Change) -> Waiting {
        let job = Job {
            client: ClientRef::NOBODY,
            tenant: TenantId::from_u128(1),
            change,
            since: Instant::now(),
        };
        Waiting { job, tried: false }
    }

    /// So many requests of as many messages each.
    fn requests(count: usize, messages: usize) -> impl Iterator<Item = Waiting> {
        let ack = Ack {
            partition_id: None,
            transaction_id: "".into(),
            verdict: Verdict::Completed,
            group: "".into(),
            lease_id: None,
            error: None,
        };
        let request = move |_| {
            let acks = Command::Ack(vec![ack.clone(); messages]);
            waiting(Change::Durable(Box::new(acks)))
        };
        (0..count).map(request)
    }

    #[test]
    fn clients_that_come_together_are_soon_served_in_two_halves() {
        let mut turns = Turns::default();
        // One is there a moment before the others; whoever is answered is back before the next turn ends.
        let (mut desk, mut away) = (VecDeque::from_iter(requests(1, 1)), 63);
        let mut sizes = Vec::new();
        for _ in 0..8 {
            let served = turns.take(&mut desk).len();
            desk.extend(requests(away, 1));
            away = served;
            sizes.push(served);
        }
        assert_eq!(sizes, [1, 32, 32, 32, 32, 32, 32, 32]);
    }

    #[test]
    fn little_work_is_done_at_once_and_much_in_few_turns() {
        for (count, messages, sizes) in [
            (32, 1, &[32, 0][..]),
            (8, 100, &[4, 4, 0]),
            (1_000, 1, &[500, 500, 0]),
            (2, 1_000, &[1, 1, 0]),
        ] {
            let mut turns = Turns::default();
            let mut desk = VecDeque::from_iter(requests(count, messages));
            let served = sizes.iter().map(|_| turns.take(&mut desk).len());
            assert_eq!(served.collect::<Vec<usize>>(), sizes);
        }
    }

    const COMMIT: Duration = Duration::from_micros(400);

    /// A turn that serves so many while others come; when it ends.
    fn serve(turns: &mut Turns, served: usize, others: usize) -> Instant {
        turns.take(&mut requests(served, 1).collect());
        for back in 0..served {
            turns.note_answer(&Reply::Acked(Vec::new()), others + back);
        }
        let began = Instant::now();
        turns.end(began, began + COMMIT);
        began + COMMIT
    }

    #[test]
    fn few_workers_wait_for_each_other_as_long_as_a_commit_takes() {
        let mut turns = Turns::default();
        let now = serve(&mut turns, 3, 1);
        let company = |there, messages, at| turns.company(&requests(there, messages).collect(), at);
        let until = now + COMMIT;
        assert_eq!(company(1, 1, now), Some(Company { requests: 4, until }));
        assert_eq!(company(4, 1, now), None, "all are back");
        assert_eq!(company(1, 1, until), None, "it is too late");
        assert_eq!(company(1, 100, now), None, "it is worth a commit");
    }

    #[test]
    fn a_lone_client_never_waits() {
        let mut turns = Turns::default();
        let now = serve(&mut turns, 1, 0);
        assert_eq!(turns.company(&requests(1, 1).collect(), now), None);
    }

    #[test]
    fn only_company_that_mostly_comes_is_waited_for() {
        let mut turns = Turns::default();
        for (missing_every, waits_wanted) in [(1, 1..100), (2, 1..200), (10, 9_000..10_001)] {
            let mut waits = 0;
            for _ in 0..10_000 {
                let now = serve(&mut turns, 2, 0);
                if turns.company(&requests(1, 1).collect(), now).is_some() {
                    waits += 1;
                    turns.note_wait(waits % missing_every != 0);
                }
            }
            assert!(waits_wanted.contains(&waits), "{missing_every}: {waits}");
        }
    }

    #[test]
    fn only_pushes_wait_for_a_replay() {
        let push = Change::Durable(Box::new(Command::Push(Vec::new())));
        let mut desk = VecDeque::from([waiting(push)]);
        desk.extend(requests(100, 1));
        assert_eq!(
            (Turns::take_beside_replay(&mut desk).len(), desk.len()),
            (100, 1)
        );
    }

    #[test]
    fn declarations_do_not_wait_for_the_durable_class() {
        let mut turns = Turns::default();
        let mut desk = VecDeque::from_iter(requests(100, 1));
        for name in ["first", "second"] {
            let name = QueueName::new(name).expect("a name").into_owned();
            desk.push_back(waiting(Change::Remove(name)));
        }
        let turn = turns.take(&mut desk);
        assert_eq!((turn.len(), desk.len()), (52, 50));
        let names = turn.iter().filter_map(|waiting| match &waiting.job.change {
            Change::Remove(name) => Some(name.as_str()),
            _ => None,
        });
        assert_eq!(names.collect::<Vec<&str>>(), ["first", "second"]);
    }
}
