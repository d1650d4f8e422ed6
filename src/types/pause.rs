//! The operations that an operator can pause (see docs/operations/runbook.md).

use strum::{IntoStaticStr, VariantArray};

/// A pause switch. It applies to all tenants and to all brokers that share the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, IntoStaticStr, VariantArray)]
#[strum(serialize_all = "kebab-case")]
pub enum PauseTarget {
    /// All ephemeral routes.
    Ephemeral,
    /// Durable pushes, which are spooled to disk while paused.
    #[strum(serialize = "pushes")]
    Push,
    /// Durable pops, which are rejected while paused.
    #[strum(serialize = "pops")]
    Pop,
    /// KV and lock requests.
    Kv,
    /// New and rescheduled timers. Cancellations still work.
    TimerScheduling,
    /// Due timers stay pending while paused.
    TimerFiring,
}

impl PauseTarget {
    pub const ALL: &[PauseTarget] = PauseTarget::VARIANTS;

    /// The switch's name in `/health` and in metrics.
    pub fn switch_name(self) -> &'static str {
        self.into()
    }

    /// The switch's key in the database.
    pub fn name(self) -> &'static str {
        match self {
            PauseTarget::Ephemeral => "ephemeral",
            PauseTarget::Push => "durable_push",
            PauseTarget::Pop => "durable_pop",
            PauseTarget::Kv => "kv",
            PauseTarget::TimerScheduling => "timers_schedule",
            PauseTarget::TimerFiring => "timers_fire",
        }
    }
}
