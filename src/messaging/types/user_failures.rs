//! Separates the failures that one or two end users have caused from those of their service.
//!
//! A user can make its own calls fail, with a short timeout, a bad payload or a made-up name. For the
//! attention rules, no user therefore counts for more calls of an outcome than the third worst.

use std::cmp::Reverse;
use std::ops::AddAssign;
use std::sync::Arc;

use queen_metrics::{CallOutcome, OutcomeCounts};

/// An outcome counts once this many users have had it.
const USERS_MIN: usize = 3;
/// The failures of further users in one report count in full.
const REPORT_USERS_MAX: usize = 32;
/// The users that remain when reports are added up.
const WORST_USERS: usize = 8;

/// The failed and cancelled calls of the end users of one service.
#[derive(Clone, Debug, Default)]
pub struct UserFailures {
    failures: WorstUsers,
    /// Separate, because many users have these in normal operation and would displace the others.
    application_errors: WorstUsers,
    /// Their part of [`CallStats::early_cancellations`](queen_metrics::CallStats), which is not in `failures`.
    pub early_cancellations: u64,
}

#[derive(Clone, Debug, Default)]
struct WorstUsers {
    users: Vec<(Arc<str>, OutcomeCounts)>,
}

impl UserFailures {
    pub fn count(&mut self, subject: &Arc<str>, outcome: CallOutcome) {
        let users = match outcome {
            CallOutcome::ApplicationError => &mut self.application_errors,
            _ => &mut self.failures,
        };
        if let Some(counts) = users.counts_of(subject) {
            counts[outcome] += 1;
        }
    }

    /// Removes the calls that do not count from `outcomes`, which covers the same period.
    pub fn discount(&self, outcomes: OutcomeCounts) -> OutcomeCounts {
        self.application_errors.discount(self.failures.discount(outcomes))
    }
}

impl AddAssign<&UserFailures> for UserFailures {
    fn add_assign(&mut self, other: &UserFailures) {
        self.early_cancellations += other.early_cancellations;
        self.failures.merge(&other.failures);
        self.application_errors.merge(&other.application_errors);
    }
}

impl WorstUsers {
    fn counts_of(&mut self, subject: &Arc<str>) -> Option<&mut OutcomeCounts> {
        let index = self.users.iter().position(|(known, _)| known == subject);
        let index = index.unwrap_or(self.users.len());
        if index == self.users.len() && index < REPORT_USERS_MAX {
            self.users.push((Arc::clone(subject), OutcomeCounts::default()));
        }
        self.users.get_mut(index).map(|(_, counts)| counts)
    }

    fn discount(&self, mut outcomes: OutcomeCounts) -> OutcomeCounts {
        for &outcome in CallOutcome::ALL {
            let mut counts = Vec::from_iter(self.users.iter().map(|(_, counts)| counts[outcome]));
            counts.sort_unstable_by_key(|&count| Reverse(count));
            let limit = counts.get(USERS_MIN - 1).copied().unwrap_or(0);
            outcomes[outcome] -= counts.iter().map(|it| it.saturating_sub(limit)).sum::<u64>();
        }
        outcomes
    }

    fn merge(&mut self, other: &WorstUsers) {
        for (subject, added) in &other.users {
            match self.users.iter_mut().find(|(known, _)| known == subject) {
                Some((_, counts)) => *counts += *added,
                None => self.users.push((Arc::clone(subject), *added)),
            }
        }
        self.users.sort_by_key(|(_, counts)| Reverse(counts.total()));
        self.users.truncate(WORST_USERS);
        self.users.shrink_to(WORST_USERS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_errors_do_not_displace_a_failing_user() {
        let (mut report, mut outcomes) = (UserFailures::default(), OutcomeCounts::default());
        for user in 0..=REPORT_USERS_MAX {
            let is_last = user == REPORT_USERS_MAX;
            let outcome =
                if is_last { CallOutcome::Timeout } else { CallOutcome::ApplicationError };
            report.count(&user.to_string().into(), outcome);
            outcomes[outcome] += 1;
        }
        assert_eq!(report.discount(outcomes)[CallOutcome::Timeout], 0);
    }

    #[test]
    fn no_user_counts_for_more_than_the_third_worst() {
        for (calls, expected) in [
            (&[900][..], 0),
            (&[900, 900], 0),
            (&[1, 900, 1], 3),
            (&[5, 6, 7, 1], 16),
            (&[[1; 20].as_slice(), &[900]].concat(), 21),
        ] {
            let (mut report, mut outcomes) = (UserFailures::default(), OutcomeCounts::default());
            for (user, &count) in calls.iter().enumerate() {
                (0..count)
                    .for_each(|_| report.count(&user.to_string().into(), CallOutcome::Timeout));
                outcomes[CallOutcome::Timeout] += count;
            }
            let mut sum = UserFailures::default();
            sum += &report;
            assert_eq!(sum.discount(outcomes).total(), expected, "{calls:?}");
        }
    }
}
