//! Records which brokers have spooled messages, so that the others can show them if such a broker
//! never returns.
//!
//! A report names a spool and the position of its end. It is therefore resolved by the replay of
//! that spool, at whichever broker. Most messages are spooled while PostgreSQL is down, so brokers
//! then collect each other's reports, and store them once it is back.

use std::collections::BTreeMap;

use super::store::ClusterStore;
use super::view::SpoolReport;
use queen_postgres::DbError;

/// Tracks which reports the database lacks.
#[derive(Default)]
pub(super) struct SpoolReporter {
    /// This broker's reports as last stored.
    stored: Vec<SpoolReport>,
    /// The reports of peers that have yet to be stored, by spool identity.
    received: BTreeMap<u128, SpoolReport>,
}

impl SpoolReporter {
    /// Keeps the reports of a peer until [`Self::store`] succeeds.
    pub(super) fn receive(&mut self, reports: Vec<SpoolReport>) {
        for report in reports {
            if !self.received.contains_key(&report.backlog.identity) {
                let address = &report.broker.address;
                tracing::info!(address, "another broker has spooled messages");
            }
            self.received.insert(report.backlog.identity, report);
        }
    }

    /// Reports commit asynchronously, so a new connection may not find the latest one.
    pub(super) fn on_reconnect(&mut self) {
        self.stored.clear();
    }

    /// Stores the received reports, and this broker's if they have changed.
    pub(super) fn store(
        &mut self,
        store: &mut ClusterStore,
        own: &[SpoolReport],
    ) -> Result<(), DbError> {
        if !self.received.is_empty() || (!own.is_empty() && own != self.stored) {
            store.report_spools(&Vec::from_iter(own.iter().chain(self.received.values())))?;
            self.stored = own.to_vec();
            self.received.clear();
        }
        Ok(())
    }
}
