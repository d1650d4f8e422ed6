//! Ways to replace a running broker: clean restart, crash, rolling deploy and failover.

use super::queue::{Queue, name_with_owners};
use super::{Broker, BrokerBuilder, wait_until_formed};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartKind {
    /// SIGTERM, then a start on the same port.
    CleanExit,
    /// `kill -9`, then a start on the same port.
    Crash,
    /// The next broker is started on another port before this one is stopped.
    Deploy,
    /// `kill -9` while a standby broker is running on the same database.
    Failover,
}

pub const RESTART_KINDS: [RestartKind; 4] =
    [RestartKind::CleanExit, RestartKind::Crash, RestartKind::Deploy, RestartKind::Failover];

/// A broker that is about to be replaced.
#[derive(Debug)]
pub struct RestartScenario {
    end: RestartKind,
    builder: BrokerBuilder,
    pub broker: Broker,
    standby: Option<Broker>,
}

impl RestartScenario {
    pub fn begin(end: RestartKind, builder: BrokerBuilder) -> RestartScenario {
        let broker = builder.clone().start();
        let standby = (end == RestartKind::Failover).then(|| builder.clone().start());
        if let Some(standby) = &standby {
            wait_until_formed(&[&broker, standby]);
        }
        RestartScenario { end, builder, broker, standby }
    }

    /// Returns a new ephemeral queue that belongs to the broker being replaced.
    pub fn queue(&self) -> Queue {
        self.broker.queue_named(&name_with_owners(1, 2, 2))
    }

    /// Stops the broker and returns its replacement.
    #[track_caller]
    pub fn end(self) -> Broker {
        match self.end {
            RestartKind::CleanExit => {
                self.broker.terminate();
                self.broker.restart()
            }
            RestartKind::Crash => {
                self.broker.kill();
                self.broker.restart()
            }
            RestartKind::Deploy => {
                let next = self.builder.start();
                self.broker.terminate();
                next
            }
            RestartKind::Failover => {
                self.broker.kill();
                self.standby.expect("standby broker")
            }
        }
    }
}
