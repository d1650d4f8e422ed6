//! The link between the engine and the election that the cluster runs.

use std::sync::Mutex;
use std::time::Instant;

use crossbeam_channel::{Receiver, Sender, bounded};

/// The result of the election. It only decides which broker tries to start a term; the fence in
/// PostgreSQL decides whose writes commit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    /// No election result is known yet.
    Unknown,
}

/// This broker's role, which the election sets, and the time of the engine's last progress.
#[derive(Debug)]
pub struct Leadership {
    state: Mutex<(Role, Instant)>,
    changed: (Sender<()>, Receiver<()>),
}

impl Default for Leadership {
    fn default() -> Leadership {
        Leadership { state: Mutex::new((Role::Unknown, Instant::now())), changed: bounded(1) }
    }
}

impl Leadership {
    fn state(&self) -> std::sync::MutexGuard<'_, (Role, Instant)> {
        self.state.lock().expect("a panic aborts the process")
    }

    /// Sets the role, and wakes the engine if it has changed.
    pub fn set_role(&self, role: Role) {
        if std::mem::replace(&mut self.state().0, role) != role {
            let _ = self.changed.0.try_send(());
        }
    }

    pub fn role(&self) -> Role {
        self.state().0
    }

    /// When the engine last completed an iteration or polled a connection attempt or a commit.
    /// An idle engine does so at least once a second.
    pub fn last_progress(&self) -> Instant {
        self.state().1
    }

    pub(super) fn record_progress(&self) {
        self.state().1 = Instant::now();
    }

    pub(super) fn changes(&self) -> &Receiver<()> {
        &self.changed.1
    }
}
