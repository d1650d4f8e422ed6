//! The link between the engine and the election that the cluster runs.

use std::sync::{Arc, Mutex};

use crossbeam_channel::{Receiver, Sender, bounded};

use queen_metrics::lock;
use queen_types::{Pulse, Role};

/// This broker's role, which the election sets, and the time of the engine's last progress.
#[derive(Debug)]
pub struct Leadership {
    role: Mutex<Role>,
    pulse: Arc<Pulse>,
    changed: (Sender<()>, Receiver<()>),
}

impl Leadership {
    pub fn new(pulse: Arc<Pulse>) -> Leadership {
        Leadership { role: Mutex::new(Role::Unknown), pulse, changed: bounded(1) }
    }

    /// Sets the role, and wakes the engine if it has changed.
    pub fn set_role(&self, role: Role) {
        if std::mem::replace(&mut *lock(&self.role), role) != role {
            let _ = self.changed.0.try_send(());
        }
    }

    pub fn role(&self) -> Role {
        *lock(&self.role)
    }

    /// Follows each iteration of the engine, and each poll of a connection attempt or a commit.
    pub(super) fn record_progress(&self) {
        self.pulse.record();
    }

    pub(super) fn changes(&self) -> &Receiver<()> {
        &self.changed.1
    }
}
