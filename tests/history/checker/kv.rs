//! Checks that the operations on one key are linearizable.
//!
//! Versions give the order of the writes, and each put has a unique value, so no search is needed:
//! it suffices to check that this order agrees with real time and with each precondition.

use std::collections::BTreeMap;

use super::{Rule, Watermark};
use crate::operations::Call;

/// A get or put on a key that is never deleted and never expires.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KvOperation {
    pub(crate) call: Call,
    /// `None` for a get.
    pub(crate) put: Option<Put>,
    /// `None` if the outcome is unknown.
    pub(crate) result: Option<KvResult>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Put {
    pub(crate) value: usize,
    pub(crate) expect: Option<usize>,
}

/// The state of the key after an operation. An absent key has version 0 and value 0.
#[derive(Clone, Copy, Debug)]
pub(crate) struct KvResult {
    pub(crate) applied: bool,
    pub(crate) version: usize,
    pub(crate) value: usize,
}

pub(super) fn check(operations: &[KvOperation], report: &mut impl FnMut(Rule, String)) {
    let completed = || operations.iter().filter_map(|op| Some((op, op.result?)));
    let latest = Watermark::new(completed().map(|(op, result)| (op.call.end, result.version)));
    let values = BTreeMap::from_iter(completed().map(|(_, result)| (result.version, result.value)));
    let versions = BTreeMap::from_iter(values.iter().map(|(&version, &value)| (value, version)));
    let writers: BTreeMap<_, _> = operations
        .iter()
        .filter(|op| op.result.is_none_or(|result| result.applied))
        .filter_map(|op| Some((op.put?.value, op)))
        .collect();

    for (op, KvResult { applied, version, value }) in completed() {
        let mut require = |holds: bool, problem: &str| {
            if !holds {
                report(Rule::Linearizability, format!("{problem}: {op:?}"));
            }
        };
        require(version >= latest.before(op.call.start), "stale version");
        require(
            values[&version] == value && versions[&value] == version,
            "versions and values are not one-to-one",
        );
        match op.put {
            Some(put) if applied => require(put.value == value, "wrong value written"),
            Some(put) => {
                require(put.expect.is_some_and(|expect| expect != version), "valid put rejected")
            }
            None => {}
        }
        // Starting from the observed value also covers puts whose own response was lost.
        let Some(writer) = writers.get(&value) else {
            require((version, value) == (0, 0), "value never written");
            continue;
        };
        require(version > latest.before(writer.call.start), "version did not increase");
        let previous = values.range(..version).next_back().map_or(0, |(&previous, _)| previous);
        let expect = writer.put.and_then(|put| put.expect);
        require(expect.is_none_or(|expect| expect == previous), "precondition ignored");
    }
}
