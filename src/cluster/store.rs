//! The heartbeat thread's database connection, which reads and changes the view: the cluster's
//! brokers and leaders.
//!
//! Every operation is a single autocommit statement, so a frozen broker holds no lock. View changes
//! commit without waiting for the disk or the standbys, and so lock the shared rows only briefly.
//! A crash may lose one, but no broker has acted on it before a [`Commit::Replicated`] heartbeat.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use tokio_postgres::types::ToSql;
use tokio_postgres::{Row, Statement};
use uuid::Uuid;

use super::Cluster;
use super::secret::Secret;
use super::timing::STATEMENT_TIMEOUT;
use super::view::{BrokerInfo, DepartedBroker, SpoolReport, View};
use queen_postgres::timeout::Timeout;
use queen_postgres::{ConnectOptions, DbError, ServerRules, Session};
use queen_types::{BrokerNumber, LogGroup, Placement};

/// The durability of a heartbeat's commit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Commit {
    /// Does not wait for the disk.
    Local,
    /// Waits for the disk and the synchronous standbys.
    Replicated,
}

/// The status that a broker publishes with each heartbeat.
#[derive(Default)]
pub(super) struct Report {
    /// False if the broker is stopping, its engine has stalled, or it yields after its exclusion.
    pub(super) can_lead: bool,
    pub(super) is_stopping: bool,
    /// Why its engine cannot commit.
    pub(super) error: Option<String>,
}

/// The membership tables as read by one heartbeat.
pub(super) struct Snapshot {
    pub(super) view: View,
    /// The heartbeat counter of each other broker.
    pub(super) counters: Vec<(String, i64)>,
    /// Whether another broker can lead and commit, and is not excluded.
    pub(super) has_candidate: bool,
    /// The latest report of each log group's leader.
    pub(super) leaders: BTreeMap<LogGroup, Report>,
    /// The brokers whose last heartbeat came from a connection that no longer exists.
    pub(super) disconnected: Vec<BrokerInfo>,
    /// Whether a former broker has left a spool report.
    pub(super) has_departed: bool,
}

pub(super) struct ClusterStore {
    session: Session<Statements>,
    cluster: Arc<Cluster>,
    /// Once set, operations that do not complete promptly are abandoned.
    exiting: Arc<AtomicBool>,
}

struct Statements {
    heartbeat: Statement,
    join: Statement,
    elect: Statement,
    remove: Statement,
    exclude: Statement,
    report_spools: Statement,
}

/// The periodic callback of an operation that waits for the database.
fn keep_waiting(cluster: &Cluster, exiting: &AtomicBool) -> bool {
    cluster.heartbeat_pulse.record();
    !exiting.load(Ordering::Relaxed)
}

impl ClusterStore {
    pub(super) fn open(
        options: &ConnectOptions,
        rules: &ServerRules,
        cluster: Arc<Cluster>,
        exiting: Arc<AtomicBool>,
    ) -> Result<ClusterStore, DbError> {
        let keep_waiting = &mut || keep_waiting(&cluster, &exiting);
        let session = Session::open(options, rules, keep_waiting)?;
        let session = session.prepare(keep_waiting, async |client| {
            Ok(Statements {
                heartbeat: client.prepare(include_str!("sql/heartbeat.sql")).await?,
                join: client.prepare(include_str!("sql/join.sql")).await?,
                elect: client.prepare(include_str!("sql/elect.sql")).await?,
                remove: client.prepare(include_str!("sql/remove.sql")).await?,
                exclude: client.prepare(include_str!("sql/exclude.sql")).await?,
                report_spools: client.prepare(include_str!("sql/report_spools.sql")).await?,
            })
        })?;
        Ok(ClusterStore { session, cluster, exiting })
    }

    /// Returns `None` if this broker is not a member of the cluster.
    pub(super) fn heartbeat(
        &mut self,
        report: &Report,
        commit: Commit,
    ) -> Result<Option<Snapshot>, DbError> {
        let me = self.cluster.incarnation.clone();
        let replicated = commit == Commit::Replicated;
        let rows = self.query(
            |all| &all.heartbeat,
            &[&me, &report.can_lead, &report.error, &replicated, &report.is_stopping],
        )?;
        let Some(first) = rows.first() else {
            return Ok(None);
        };
        self.read_snapshot(first, &rows).map(Some)
    }

    fn read_snapshot(&self, first: &Row, rows: &[Row]) -> Result<Snapshot, DbError> {
        let mut snapshot = Snapshot {
            view: View {
                version: first.try_get("view_version")?,
                brokers: Vec::new(),
                leaders: BTreeMap::new(),
                placement: Placement {
                    last_joined: first.try_get("joins")?,
                    ..Placement::default()
                },
                excluded: Vec::new(),
                secret: Secret(first.try_get("secret")?),
            },
            counters: Vec::new(),
            has_candidate: false,
            disconnected: Vec::new(),
            has_departed: first.try_get("has_departed")?,
            leaders: BTreeMap::new(),
        };
        for row in rows {
            let broker = BrokerInfo {
                incarnation: row.try_get("incarnation")?,
                address: row.try_get("address")?,
                version: row.try_get("version")?,
                number: row.try_get("number")?,
            };
            let is_stopping: bool = row.try_get("is_stopping")?;
            if !is_stopping {
                snapshot.view.placement.owners.push(broker.number);
            }
            snapshot.view.placement.incarnations.extend(broker.identity());
            let is_excluded: bool = row.try_get("is_excluded")?;
            if is_excluded {
                snapshot.view.excluded.push(broker.number);
            }
            if row.try_get("is_disconnected")? {
                snapshot.disconnected.push(broker.clone());
            }
            if broker.incarnation == self.cluster.incarnation {
                snapshot.view.placement.local = Some(broker.number);
            } else {
                let heartbeats = row.try_get("heartbeats")?;
                self.cluster.exclusion().on_heartbeat(broker.number, heartbeats);
                snapshot.counters.push((broker.incarnation.clone(), heartbeats));
                let error: Option<&str> = row.try_get("error")?;
                snapshot.has_candidate |=
                    !is_excluded && error.is_none() && row.try_get("can_lead")?;
            }
            for log_group in row.try_get::<_, Vec<i32>>("log_groups")? {
                let status = Report {
                    can_lead: row.try_get("can_lead")?,
                    is_stopping,
                    error: row.try_get("error")?,
                };
                let log_group = log_group as LogGroup;
                snapshot.view.leaders.insert(log_group, broker.clone());
                snapshot.leaders.insert(log_group, status);
            }
            snapshot.view.brokers.push(broker);
        }
        Ok(snapshot)
    }

    pub(super) fn join(&mut self, address: &str) -> Result<(), DbError> {
        let me = self.cluster.incarnation.clone();
        let secret = Secret::generate();
        self.query(|all| &all.join, &[&me, &address, &secret.0, &env!("CARGO_PKG_VERSION")])
            .map(drop)
    }

    /// Takes the leadership, unless `view` is out of date.
    pub(super) fn elect_self(&mut self, view: &View, log_group: LogGroup) -> Result<(), DbError> {
        let me = self.cluster.incarnation.clone();
        self.query(|all| &all.elect, &[&me, &view.version, &(log_group as i32)]).map(drop)
    }

    /// Removes brokers, unless `view` is out of date.
    pub(super) fn evict(&mut self, view: &View, incarnations: &[String]) -> Result<(), DbError> {
        self.query(|all| &all.remove, &[&incarnations, &view.version]).map(drop)
    }

    pub(super) fn exclude(&mut self, broker: BrokerNumber) -> Result<(), DbError> {
        self.query(|all| &all.exclude, &[&broker]).map(drop)
    }

    pub(super) fn report_spools(&mut self, reports: &[&SpoolReport]) -> Result<(), DbError> {
        let me = self.cluster.incarnation.clone();
        let brokers = || reports.iter().map(|report| &report.broker);
        let backlogs = || reports.iter().map(|report| report.backlog);
        self.query(
            |all| &all.report_spools,
            &[
                &me,
                &Vec::from_iter(backlogs().map(|backlog| Uuid::from_u128(backlog.identity))),
                &Vec::from_iter(brokers().map(|broker| &broker.incarnation)),
                &Vec::from_iter(brokers().map(|broker| &broker.address)),
                &Vec::from_iter(backlogs().map(|backlog| backlog.end_position as i64)),
                &Vec::from_iter(backlogs().map(|backlog| backlog.messages as i64)),
            ],
        )
        .map(drop)
    }

    /// Lists the former brokers whose spools have not been replayed. The statement is not prepared
    /// in advance, so that a lock on the replay positions cannot keep a broker from joining.
    pub(super) fn departed(&mut self) -> Result<Vec<DepartedBroker>, DbError> {
        let keep_waiting = &mut || keep_waiting(&self.cluster, &self.exiting);
        let timeout = Timeout::new(STATEMENT_TIMEOUT);
        let rows = self.session.run(&timeout, keep_waiting, async |connection, _| {
            connection.client.query_typed(include_str!("sql/departed.sql"), &[]).await
        })?;
        let broker_of = |row: &Row| {
            Ok(DepartedBroker {
                id: row.try_get("broker")?,
                address: row.try_get("address")?,
                buffered: row.try_get::<_, i64>("messages")? as u64,
            })
        };
        rows.iter().map(broker_of).collect()
    }

    pub(super) fn leave(mut self) -> Result<(), DbError> {
        let me = vec![self.cluster.incarnation.clone()];
        self.query(|all| &all.remove, &[&me, &None::<i64>]).map(drop)
    }

    fn query(
        &mut self,
        statement: fn(&Statements) -> &Statement,
        params: &[&(dyn ToSql + Sync)],
    ) -> Result<Vec<Row>, DbError> {
        let keep_waiting = &mut || keep_waiting(&self.cluster, &self.exiting);
        let timeout = Timeout::new(STATEMENT_TIMEOUT);
        self.session.run(&timeout, keep_waiting, async |connection, statements| {
            connection.client.query(statement(statements), params).await
        })
    }
}
