//! Workloads for ephemeral queues. Each scenario is a function from a load to a report.

mod baseline;
mod cycle;
mod delivery;
mod exchange;
mod inboxes;
mod multiplexed;
mod pipeline;
mod pop;
mod push;

pub use baseline::{BaselineKind, baseline};
pub use cycle::{CycleAck, cycle};
pub use delivery::delivery;
pub use exchange::{ExchangeOptions, exchange};
pub use inboxes::{InboxOptions, inboxes};
pub use multiplexed::multiplexed;
pub use pop::{AckMode, pop};
pub use push::{EVICTING_OPTIONS, push, push_in, store};

const LONG_POLL_MS: u64 = 30_000;
