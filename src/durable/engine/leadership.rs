//! The link between the engine and the election that the cluster runs.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use crossbeam_channel::{Receiver, Sender, bounded};

use queen_metrics::lock;
use queen_types::{Pulse, Role};

/// This broker's role, which the election sets, and the time of the engine's last progress.
#[derive(Debug)]
pub struct Leadership {
    role: Mutex<Role>,
    has_view_changed: AtomicBool,
    pulse: Arc<Pulse>,
    changed: (Sender<()>, Receiver<()>),
}

impl Leadership {
    pub fn new(pulse: Arc<Pulse>) -> Leadership {
        Leadership {
            role: Mutex::new(Role::Unknown),
            has_view_changed: AtomicBool::new(false),
            pulse,
            changed: bounded(1),
        }
    }

    /// Sets the role, and wakes the engine if it has changed.
    pub fn set_role(&self, role: Role) {
        if std::mem::replace(&mut *lock(&self.role), role) != role {
            let _ = self.changed.0.try_send(());
        }
    }

    /// Wakes the engine, because there may be a new leader that waits for its announcement.
    pub fn on_view_change(&self) {
        self.has_view_changed.store(true, Ordering::Release);
        let _ = self.changed.0.try_send(());
    }

    pub(super) fn take_view_change(&self) -> bool {
        self.has_view_changed.swap(false, Ordering::Acquire)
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
