//! The records of the money-transfer workload, and their checks.

use std::collections::BTreeMap;

use super::Rule;

#[derive(Debug, Default)]
pub(crate) struct TransferHistory {
    pub(crate) pushed: Vec<Transfer>,
    /// The final balance of each account. All start at 0.
    pub(crate) balances: BTreeMap<usize, i64>,
    /// How often each transfer was applied, by its number.
    pub(crate) applied: BTreeMap<usize, i64>,
    /// How often each transfer was dead-lettered.
    pub(crate) dead_lettered: BTreeMap<usize, i64>,
}

#[derive(Debug)]
pub(crate) struct Transfer {
    /// Unique, unlike the transaction id of its message.
    pub(crate) number: usize,
    pub(crate) from: usize,
    pub(crate) to: usize,
    pub(crate) amount: i64,
    /// The outcome of its only push. `None` if it is unknown.
    pub(crate) accepted: Option<bool>,
}

/// Consumers apply valid transfers, and dead-letter the others.
pub(crate) fn is_valid(amount: i64) -> bool {
    amount < 900
}

pub(super) fn check(history: &TransferHistory, report: &mut impl FnMut(Rule, String)) {
    let mut unexplained = history.balances.clone();
    for transfer in &history.pushed {
        let [applied, dead_lettered] = [&history.applied, &history.dead_lettered]
            .map(|counts| counts.get(&transfer.number).copied().unwrap_or(0));
        let misdirected = if is_valid(transfer.amount) { dead_lettered } else { applied };
        let allowed = match transfer.accepted {
            Some(true) => 1..=1,
            Some(false) => 0..=0,
            None => 0..=1,
        };
        if misdirected != 0 || !allowed.contains(&(applied + dead_lettered)) {
            let detail = format!("{transfer:?}: applied {applied}, dead-lettered {dead_lettered}");
            report(Rule::TransfersSettleOnce, detail);
        }
        *unexplained.entry(transfer.from).or_default() += applied * transfer.amount;
        *unexplained.entry(transfer.to).or_default() -= applied * transfer.amount;
    }
    if unexplained.values().any(|&amount| amount != 0) {
        report(Rule::Balances, format!("the accounts are off by {unexplained:?}"));
    }
}

#[test]
fn each_anomaly_is_detected() {
    let broken_rules = |corrupt: fn(&mut TransferHistory)| {
        let transfer =
            |number, amount, accepted| Transfer { number, from: 0, to: 1, amount, accepted };
        let mut history = TransferHistory {
            pushed: vec![
                transfer(0, 10, Some(true)),
                transfer(1, 950, Some(true)),
                transfer(2, 5, None),
                transfer(3, 7, None),
            ],
            balances: [(0, -15), (1, 15)].into(),
            applied: [(0, 1), (2, 1)].into(),
            dead_lettered: [(1, 1)].into(),
        };
        corrupt(&mut history);
        let mut rules = Vec::new();
        check(&history, &mut |rule, _| rules.push(rule));
        rules
    };
    assert_eq!(broken_rules(|_| {}), []);
    assert_eq!(broken_rules(|h| h.balances = [(0, -15), (1, 10)].into()), [Rule::Balances]);
    let anomalies: [fn(&mut TransferHistory); 5] = [
        |h| h.pushed[3].accepted = Some(true),
        |h| h.pushed[2].accepted = Some(false),
        |h| h.dead_lettered = [(1, 2)].into(),
        |h| h.dead_lettered = [(1, 1), (3, 1)].into(),
        |h| {
            h.applied.insert(2, 2);
            h.balances = [(0, -20), (1, 20)].into();
        },
    ];
    for corrupt in anomalies {
        assert_eq!(broken_rules(corrupt), [Rule::TransfersSettleOnce]);
    }
}
