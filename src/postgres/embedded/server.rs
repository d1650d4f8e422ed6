//! The handle that creates, starts, adopts and stops the embedded server.

use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::data_dir::{CLUSTER_NAME, DataDir, cluster_version, lacks_cluster};
use super::deadline::sleep_poll_interval;
use super::postmaster::{Postmaster, StartupOutcome, clean_up_dead_server, kill_orphans};
use super::progress::StartupMonitor;
use super::server_log::ServerLog;
use super::wal_size::WalSize;
use super::{
    CLEANUP_TIMEOUT, DATABASE, EmbeddedError, Installation, PORT, Progress, Stopped, USER, Volume,
    VolumeSpace, create, restore, settings, socket_dir,
};
use crate::database_kind::{DatabaseKind, KindRecord};

const DEFAULT_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// File that records the current socket directory, for cleanup after a crash.
const SOCKET_RECORD: &str = "socket-dir";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EmbeddedConfig {
    /// Created if missing.
    pub data_dir: PathBuf,
    /// In order of preference. An existing cluster uses the first one with its major version.
    pub installations: Vec<Installation>,
    /// How long creation, startup or recovery may run without visible progress.
    pub stall_timeout: Duration,
    /// The memory of the broker and the server together, if it is limited.
    pub memory_bytes: Option<u64>,
    /// Allows a missing cluster to be replaced. Nothing else can use the new one until
    /// [`EmbeddedPostgres::finish_restore`].
    pub is_for_restore: bool,
}

impl EmbeddedConfig {
    pub fn new(data_dir: PathBuf, installations: Vec<Installation>) -> EmbeddedConfig {
        EmbeddedConfig {
            data_dir,
            installations,
            stall_timeout: DEFAULT_STALL_TIMEOUT,
            memory_bytes: None,
            is_for_restore: false,
        }
    }
}

/// How [`EmbeddedPostgres::start`] obtained a running server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Started {
    /// Created a new cluster and started it.
    Created,
    /// Started an existing cluster, with crash recovery if needed.
    Started,
    /// Took over a server that was already running.
    Adopted,
}

/// Connection parameters of the embedded server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Address {
    /// The `host` parameter of a connection string.
    pub socket_dir: PathBuf,
    pub port: u16,
    pub user: &'static str,
    pub database: &'static str,
}

/// Handle to the embedded server. Dropping it unlocks the data directory but leaves the server
/// running.
#[derive(Debug)]
pub struct EmbeddedPostgres {
    dir: DataDir,
    installation: Installation,
    stall_timeout: Duration,
    memory_bytes: Option<u64>,
    is_for_restore: bool,
    /// The value that this handle last wrote to the settings.
    wal_size: Option<WalSize>,
    postmaster: Option<Postmaster>,
    /// Socket directory of the current or most recent server.
    socket_dir: Option<PathBuf>,
}

impl EmbeddedPostgres {
    /// Locks and checks the data directory without starting the server.
    ///
    /// # Errors
    /// Fails if the directory is locked or unusable, belongs to an external database, or has lost
    /// its cluster. These errors need operator action.
    ///
    /// # Panics
    /// If `config.installations` is empty.
    pub fn open(config: EmbeddedConfig) -> Result<EmbeddedPostgres, EmbeddedError> {
        assert!(!config.installations.is_empty(), "no PostgreSQL installation");
        if KindRecord::of_data_dir(&config.data_dir).read() == Some(DatabaseKind::External) {
            return Err(EmbeddedError::BelongsToExternal { dir: config.data_dir });
        }
        if !config.is_for_restore {
            check_cluster(&config.data_dir)?;
        }
        Volume::new(&config.data_dir).release_reserve_if_low();
        let dir = DataDir::open(&config.data_dir)?;
        if config.is_for_restore {
            // If the restore fails, no broker may create an empty database in its place.
            dir.record_embedded_database();
            discard_unfinished_restore(&dir)?;
        }
        let installation = choose_installation(dir.path(), &config.installations)?;
        let account = &dir.account;
        if let Some(blocked_at) =
            account.find_inaccessible_ancestor(dir.path(), &installation.postgres())?
        {
            return Err(EmbeddedError::Inaccessible {
                dir: dir.path().to_owned(),
                blocked_at,
                account: dir.account.name.clone(),
            });
        }
        dir.chown_lock()?;
        Ok(EmbeddedPostgres {
            dir,
            installation,
            stall_timeout: config.stall_timeout,
            memory_bytes: config.memory_bytes,
            is_for_restore: config.is_for_restore,
            wal_size: None,
            postmaster: None,
            socket_dir: None,
        })
    }

    /// Creates, starts or adopts the server, and waits until it accepts connections. May be called
    /// again after an error or a server crash.
    ///
    /// `report` is called at each phase and every few milliseconds; returning `Break` cancels the
    /// start.
    pub fn start(
        &mut self,
        report: &mut dyn FnMut(Progress<'_>) -> ControlFlow<()>,
    ) -> Result<Started, EmbeddedError> {
        let monitor = &mut StartupMonitor {
            report,
            stall_timeout: self.stall_timeout,
            log: ServerLog::from_end(&self.dir).path().to_owned(),
        };
        if !self.is_for_restore {
            // The cluster may have been removed since `open`.
            check_cluster(self.dir.path())?;
        }
        create::remove_incomplete(&self.dir);
        let mut started = Started::Started;
        if cluster_version(self.dir.path())?.is_none() {
            create::create(&self.dir, &self.installation, self.is_for_restore, monitor)?;
            started = Started::Created;
        }
        self.dir.record_embedded_database();
        let deadline = Instant::now() + CLEANUP_TIMEOUT;
        loop {
            if self.adopt(monitor)? {
                return Ok(Started::Adopted);
            }
            match self.start_server(monitor)? {
                None => return Ok(started),
                Some(err) if Instant::now() >= deadline => return Err(err),
                Some(err) => tracing::info!(%err, "retrying PostgreSQL startup"),
            }
            monitor.check_cancelled()?;
            sleep_poll_interval();
        }
    }

    /// Waits for an already running server to become ready. Returns `false` if there is none.
    fn adopt(&mut self, monitor: &mut StartupMonitor<'_>) -> Result<bool, EmbeddedError> {
        let cluster = self.dir.cluster();
        if !self.is_running() {
            self.postmaster = Postmaster::find(&cluster);
        }
        let Some(postmaster) = &mut self.postmaster else {
            return Ok(false);
        };
        let pid = postmaster.process.number();
        if postmaster.has_lost_socket(&cluster) {
            monitor.begin_phase(&format!(
                "stopping PostgreSQL (process {pid}) because its socket was deleted"
            ))?;
            postmaster.stop(&cluster, CLEANUP_TIMEOUT);
            self.postmaster = None;
            return Ok(false);
        }
        monitor.begin_phase(&format!("PostgreSQL is already running (process {pid})"))?;
        let log = ServerLog::from_end(&self.dir);
        match postmaster.wait_until_ready(&cluster, &log, monitor)? {
            StartupOutcome::Ready => {
                self.socket_dir = postmaster.socket_dir.clone();
                Ok(true)
            }
            StartupOutcome::Exited(_) => {
                self.postmaster = None;
                Ok(false)
            }
        }
    }

    /// Spawns a server and waits until it is ready. Returns `Ok(None)` on success and `Ok(Some(_))`
    /// for a retryable failure.
    fn start_server(
        &mut self,
        monitor: &mut StartupMonitor<'_>,
    ) -> Result<Option<EmbeddedError>, EmbeddedError> {
        let cluster = self.dir.cluster();
        clean_up_dead_server(&self.dir)?;
        self.remove_socket_dir();
        self.write_settings();
        let (log, file) = ServerLog::open(&self.dir)?;
        let socket_dir = self.create_socket_dir()?;
        self.socket_dir = Some(socket_dir.clone());
        monitor.begin_phase(&format!("starting PostgreSQL {}", self.installation.version()))?;
        let spawned = Postmaster::spawn(&self.dir, &self.installation, file, &socket_dir)?;
        let postmaster = self.postmaster.insert(spawned);
        let status = match postmaster.wait_until_ready(&cluster, &log, monitor)? {
            StartupOutcome::Ready => return Ok(None),
            StartupOutcome::Exited(status) => status,
        };
        self.postmaster = None;
        self.remove_socket_dir();
        // A full disk may also have prevented the server from logging the error.
        if log.reports_disk_full() || (log.has_no_errors() && self.dir.is_full()) {
            return Err(EmbeddedError::DiskFull { dir: self.dir.path().to_owned() });
        }
        let err = EmbeddedError::StartFailed {
            status,
            log: log.path().to_owned(),
            lines: log.error_summary(),
        };
        if !log.reports_in_use() {
            return Err(err);
        }
        // The cluster is in use, either by orphans of a killed server or by one that just started.
        if Postmaster::find(&cluster).is_none() {
            kill_orphans(&cluster, Duration::ZERO);
        }
        Ok(Some(err))
    }

    /// Makes a cluster that was created for a restore the directory's database.
    pub fn finish_restore(&self) -> Result<(), EmbeddedError> {
        if restore::is_unfinished(self.dir.path()) {
            restore::finish(&self.dir)?;
        }
        Ok(())
    }

    /// Removes a cluster that was created for a restore, unless [`Self::finish_restore`] was called.
    pub fn discard_unfinished_restore(&self) -> Result<(), EmbeddedError> {
        discard_unfinished_restore(&self.dir)
    }

    pub fn volume(&self) -> Volume {
        Volume::new(self.dir.path())
    }

    /// Adapts `max_wal_size` of the running server to `space`. Cheap unless the value has to change.
    pub fn adjust_wal_size(&mut self, space: VolumeSpace) {
        let size = WalSize::for_space(space);
        if self.wal_size.is_some_and(|current| !size.should_replace(current)) {
            return;
        }
        if let Err(err) = self.write_sizes(Some(size)) {
            // Health reports a full disk, and the start has warned of a permanent cause.
            tracing::debug!(%err, "cannot update max_wal_size, will retry");
        } else if self.is_running()
            && let Some(postmaster) = &self.postmaster
        {
            postmaster.process.signal(Signal::HUP);
        }
    }

    fn write_sizes(&mut self, wal_size: Option<WalSize>) -> io::Result<()> {
        settings::write_sizes(&self.dir, self.memory_bytes, wal_size)?;
        self.wal_size = wal_size;
        Ok(())
    }

    /// Updates the settings that follow from the memory and the free disk space.
    fn write_settings(&mut self) {
        let written = self.write_sizes(self.volume().space().map(WalSize::for_space));
        // The server can still start, for example if the operator has made its configuration a link.
        if let Err(err) = written.and_then(|()| settings::include_sizes(&self.dir)) {
            tracing::warn!(%err, "cannot update the settings; set shared_buffers and max_wal_size in postgresql.conf");
        }
    }

    /// Returns `None` before the first start and after a stop.
    pub fn address(&self) -> Option<Address> {
        let postmaster = self.postmaster.as_ref()?;
        Some(Address {
            socket_dir: postmaster.socket_dir.clone()?,
            port: postmaster.port,
            user: USER,
            database: DATABASE,
        })
    }

    /// Whether the server process exists. It may still be unresponsive.
    pub fn is_running(&mut self) -> bool {
        let cluster = self.dir.cluster();
        self.postmaster.as_mut().is_some_and(|postmaster| postmaster.is_alive(&cluster))
    }

    /// Whether the server is running and still has its socket. If not, call [`Self::start`].
    pub fn is_reachable(&mut self) -> bool {
        let cluster = self.dir.cluster();
        self.is_running()
            && self.address().is_some()
            && self.postmaster.as_ref().is_some_and(|it| !it.has_lost_socket(&cluster))
    }

    pub fn pid(&self) -> Option<u32> {
        let postmaster = self.postmaster.as_ref()?;
        Some(postmaster.process.number())
    }

    /// Stops the server within `limit`, escalating from fast to immediate shutdown to SIGKILL.
    pub fn stop(&mut self, limit: Duration) -> Stopped {
        let cluster = self.dir.cluster();
        let Some(mut postmaster) = self.postmaster.take() else {
            // Do not remove the directory named in `SOCKET_RECORD`: it may belong to a running
            // server that has not been adopted yet.
            self.remove_last_socket_dir();
            return Stopped::NotRunning;
        };
        if !postmaster.is_alive(&cluster) {
            self.remove_socket_dir();
            return Stopped::NotRunning;
        }
        let stopped = postmaster.stop(&cluster, limit);
        match stopped {
            Stopped::StillRunning => self.postmaster = Some(postmaster),
            _ => self.remove_socket_dir(),
        }
        stopped
    }

    fn create_socket_dir(&self) -> Result<PathBuf, EmbeddedError> {
        let path = socket_dir::create(&self.dir.account)?;
        let record = self.socket_record_path();
        let text = path.display().to_string();
        if let Err(err) = self.dir.write_file(&record, &text) {
            socket_dir::remove(&path, &self.dir.account);
            return Err(self.dir.io_error("writing", &record, err));
        }
        Ok(path)
    }

    /// Removes the socket directory named in `SOCKET_RECORD`, and the one this handle last used.
    fn remove_socket_dir(&self) {
        if let Ok(text) = fs::read_to_string(self.socket_record_path()) {
            socket_dir::remove(Path::new(text.trim()), &self.dir.account);
        }
        // The record is lost if the data directory was deleted.
        self.remove_last_socket_dir();
    }

    fn remove_last_socket_dir(&self) {
        if let Some(dir) = &self.socket_dir {
            socket_dir::remove(dir, &self.dir.account);
        }
    }

    fn socket_record_path(&self) -> PathBuf {
        self.dir.path().join(SOCKET_RECORD)
    }
}

/// Returns the address of the server last started from `data_dir`, for other processes such as
/// `queen backup` and the load tests.
pub fn address_in(data_dir: &Path) -> Option<Address> {
    let dir = fs::read_to_string(data_dir.join(SOCKET_RECORD)).ok()?;
    Some(Address { socket_dir: dir.trim().into(), port: PORT, user: USER, database: DATABASE })
}

/// Rejects a directory in which a broker would find an empty database instead of its own.
fn check_cluster(data_dir: &Path) -> Result<(), EmbeddedError> {
    let is_embedded = KindRecord::of_data_dir(data_dir).read() == Some(DatabaseKind::Embedded);
    if is_embedded && lacks_cluster(data_dir) {
        return Err(EmbeddedError::ClusterMissing { dir: data_dir.to_owned() });
    }
    if restore::is_unfinished(data_dir) {
        return Err(EmbeddedError::RestoreUnfinished { cluster: data_dir.join(CLUSTER_NAME) });
    }
    Ok(())
}

fn discard_unfinished_restore(dir: &DataDir) -> Result<(), EmbeddedError> {
    if restore::is_unfinished(dir.path()) {
        // A restore that is killed leaves its server running.
        if let Some(mut postmaster) = Postmaster::find(&dir.cluster()) {
            postmaster.stop(&dir.cluster(), CLEANUP_TIMEOUT);
        }
        dir.uninstall_cluster()?;
        create::remove_incomplete(dir);
    }
    Ok(())
}

/// Picks the installation that matches the existing cluster's version, or the first for a new one.
fn choose_installation(
    data_dir: &Path,
    found: &[Installation],
) -> Result<Installation, EmbeddedError> {
    let Some(required) = cluster_version(data_dir)? else {
        return Ok(found[0].clone());
    };
    let versions = Vec::from_iter(found.iter().map(|each| each.version().to_string()));
    match versions.iter().position(|version| *version == required) {
        Some(index) => Ok(found[index].clone()),
        None => Err(EmbeddedError::VersionMismatch {
            cluster: data_dir.join(CLUSTER_NAME),
            required,
            found: versions.join(", "),
        }),
    }
}
