//! What an operator can pause.

/// A switch of the operator; it holds for all tenants, and for all brokers on a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Switch {
    /// The whole ephemeral class.
    Ephemeral,
    /// That durable pushes are stored; paused, they are spooled.
    Push,
    /// Durable pops.
    Pop,
}

impl Switch {
    /// All there are.
    pub const ALL: [Switch; 3] = [Switch::Ephemeral, Switch::Push, Switch::Pop];

    /// The name under which it is stored.
    pub fn name(self) -> &'static str {
        match self {
            Switch::Ephemeral => "ephemeral",
            Switch::Push => "durable_push",
            Switch::Pop => "durable_pop",
        }
    }
}

/// What is paused of the durable class (README "Maintenance").
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Maintenance {
    /// Whether pushes are spooled instead of stored.
    pub pushes_paused: bool,
    /// Whether pops are refused.
    pub pops_paused: bool,
    /// Whether that is stored, and holds for all brokers on the database.
    pub mirrored: bool,
    /// Messages in this broker's spool.
    pub buffered: u64,
}
