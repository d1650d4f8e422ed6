//! What abandoned cursors have to make room for.

/// Each variant includes the effect of the earlier one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Shortage {
    /// A push does not fit. The cursors skip messages.
    Payload,
    /// Memory for overhead is short, or a group or cursor does not fit. The cursors may be deleted.
    Overhead,
}
