//! PostgreSQL fixtures for session tests: a shared server with TLS and one database per test, and
//! dedicated servers for fault injection. All listen on a Unix socket and on 127.0.0.1.

use std::fs::{self, File};
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError, Weak};
use std::time::Duration;

use postgres::{Client, NoTls};
use queen_catalog::CatalogStore;
use queen_postgres::{ConnectOptions, ConnectSettings, DbError, ServerRules, Session};
use rustix::process::Signal;

use super::tls::Certificates;
use crate::support::broker::free_port;
use crate::support::data_dir::{DataDir, installations, signal};
use crate::support::poll::{eventually_within, step};

/// Test clusters run with `fsync = off`.
pub(crate) const RULES: ServerRules = ServerRules { allow_fsync_off: true, detect_pooler: false };

/// Timeout for statements that are expected to succeed.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

const PG_HBA: &str = "local all all trust
hostssl all tls_only all scram-sha-256
hostnossl all plain_only all scram-sha-256
hostssl all by_certificate all cert
host all either all scram-sha-256
";

/// Used by all roles that authenticate with a password.
pub(crate) const PASSWORD: &str = "s3cret-pass'word \\ %40";

/// The SCRAM secret (RFC 5803) of [`PASSWORD`] with one iteration. In a debug build on a busy CPU,
/// the default of 4096 can take seconds.
const SCRAM_SECRET: &str = "SCRAM-SHA-256$1:c2FsdA==$\
    yDo/musqF3R3yKS7SroreALTWaM3KOJbdJp4hshI4ss=:I0x8WNURu80H9iIXUr78iYKj0l2quR3pO2x6hFfI9hk=";

#[derive(Debug)]
pub(crate) struct Server {
    pub(crate) data_dir: DataDir,
    pub(crate) port: u16,
    pub(crate) certificates: Option<Certificates>,
    process: Child,
}

impl Server {
    /// Returns the shared server, which stops when its last user drops it.
    pub(crate) fn shared() -> Arc<Server> {
        static SHARED: Mutex<Weak<Server>> = Mutex::new(Weak::new());
        let mut shared = SHARED.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(server) = shared.upgrade() {
            return server;
        }
        let server = Arc::new(Server::start(true));
        *shared = Arc::downgrade(&server);
        server
    }

    /// Starts a dedicated server without TLS.
    pub(crate) fn dedicated() -> Arc<Server> {
        Arc::new(Server::start(false))
    }

    pub(super) fn start(with_tls: bool) -> Server {
        // The first login to a database writes a file, which can take seconds on a busy disk.
        let data_dir = DataDir::in_memory("data");
        data_dir.copy_template_cluster();
        let cluster = data_dir.cluster();
        fs::write(cluster.join("pg_hba.conf"), PG_HBA).expect("write pg_hba.conf");
        let certificates = with_tls.then(|| Certificates::make(data_dir.root()));
        if let Some(certificates) = &certificates {
            certificates.install(&cluster);
        }
        let sockets = data_dir.root().join("sockets");
        fs::create_dir(&sockets).expect("access directory");
        chown_to_cluster_owner(&cluster, &sockets);
        let (process, port) = spawn(&data_dir, &sockets, with_tls);
        let server = Server { data_dir, port, certificates, process };
        let mut client = server.client("postgres");
        for user in ["tls_only", "plain_only", "by_certificate", "either"] {
            let role = format!("CREATE ROLE {user} LOGIN SUPERUSER PASSWORD '{SCRAM_SECRET}'");
            client.batch_execute(&role).expect("create role");
        }
        server
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.id()
    }

    pub(crate) fn sockets(&self) -> PathBuf {
        self.data_dir.root().join("sockets")
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.data_dir.data().join("postgres.log")).expect("access log")
    }

    /// Opens a plain superuser connection, distinguishable from broker sessions by
    /// `application_name`.
    pub(crate) fn client(&self, database: &str) -> Client {
        let mut config = Client::configure();
        config
            .host_path(self.sockets())
            .port(self.port)
            .user("queen")
            .dbname(database)
            .application_name("tool");
        config.connect(NoTls).expect("connect to PostgreSQL")
    }

    /// `options` is appended to `CREATE DATABASE <name>`.
    pub(crate) fn database_with(self: &Arc<Server>, options: &str) -> Database {
        let name = format!("test_{}", uuid::Uuid::new_v4().simple());
        let create = format!("CREATE DATABASE {name} {options}");
        let mut client = self.client("postgres");
        client.batch_execute(&create).expect("create database");
        Database { server: Arc::clone(self), name }
    }

    pub(crate) fn database(self: &Arc<Server>) -> Database {
        self.database_with("")
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let from = log.len().saturating_sub(8_000);
            eprintln!("--- end of the server's log\n{}---", &log[from..]);
        }
        signal(self.pid(), Signal::QUIT);
        signal(self.pid(), Signal::CONT);
        self.process.wait().expect("wait for child");
    }
}

pub(crate) fn chown_to_cluster_owner(cluster: &Path, path: &Path) {
    let owner = fs::metadata(cluster).expect("stat cluster");
    chown(path, Some(owner.uid()), Some(owner.gid())).expect("chown");
}

fn spawn(data_dir: &DataDir, sockets: &Path, with_tls: bool) -> (Child, u16) {
    let cluster = data_dir.cluster();
    let owner = fs::metadata(&cluster).expect("stat cluster");
    let log = data_dir.data().join("postgres.log");
    for _ in 0..5 {
        // Another process may take the port first, hence the retries.
        let port = free_port();
        let output = File::create(&log).expect("access log");
        let mut command = Command::new(installations()[0].dir().join("postgres"));
        command.arg("-D").arg(&cluster).current_dir("/").env("LC_ALL", "C");
        let settings = [
            "listen_addresses=127.0.0.1".to_owned(),
            format!("port={port}"),
            format!("unix_socket_directories={}", sockets.display()),
            format!("ssl={}", if with_tls { "on" } else { "off" }),
            "max_connections=200".to_owned(),
            "log_line_prefix=%d|".to_owned(),
            "logging_collector=off".to_owned(),
        ];
        for setting in settings {
            command.arg("-c").arg(setting);
        }
        if crate::support::data_dir::is_root() {
            command.uid(owner.uid()).gid(owner.gid());
        }
        command.stdin(Stdio::null()).process_group(0);
        command.stdout(output.try_clone().expect("open log")).stderr(output);
        let mut process = command.spawn().expect("the server starts");
        let mut has_exited = false;
        eventually_within(Duration::from_secs(30), "the server is ready", || {
            has_exited = process.try_wait().expect("wait for child").is_some();
            let text = fs::read_to_string(&log).expect("access log");
            has_exited || text.contains("ready to accept connections")
        });
        if !has_exited {
            return (process, port);
        }
        step();
    }
    panic!("{}", fs::read_to_string(&log).expect("access log"));
}

/// A database used by a single test.
#[derive(Debug)]
pub(crate) struct Database {
    pub(crate) server: Arc<Server>,
    pub(crate) name: String,
}

impl Database {
    pub(crate) fn client(&self) -> Client {
        self.server.client(&self.name)
    }

    #[track_caller]
    pub(crate) fn run(&self, sql: &str) {
        self.client().batch_execute(sql).expect("execute SQL");
    }

    /// Evaluates a scalar query as text; NULL becomes the empty string.
    #[track_caller]
    pub(crate) fn value(&self, sql: &str) -> String {
        let sql = format!("SELECT ({sql})::text");
        let row = self.client().query_one(&sql, &[]).expect("one row");
        row.get::<_, Option<String>>(0).unwrap_or_default()
    }

    /// Connection settings for the Unix socket.
    pub(crate) fn settings(&self) -> ConnectSettings {
        ConnectSettings {
            host: Some(self.server.sockets().display().to_string()),
            port: Some(self.server.port.to_string()),
            user: Some("queen".to_owned()),
            database: Some(self.name.clone()),
            ..ConnectSettings::default()
        }
    }

    /// Connection settings for TCP.
    pub(crate) fn network_settings(&self, user: &str) -> ConnectSettings {
        ConnectSettings {
            host: Some("127.0.0.1".to_owned()),
            user: Some(user.to_owned()),
            password: Some(PASSWORD.to_owned()),
            ..self.settings()
        }
    }

    pub(crate) fn target(&self) -> ConnectOptions {
        patient_options(&self.settings())
    }

    #[track_caller]
    pub(crate) fn open(&self) -> CatalogStore {
        catalog(self.try_open().expect("open session"))
    }

    pub(crate) fn try_open(&self) -> Result<Session, DbError> {
        Session::open(&self.target(), &RULES, &mut || true)
    }
}

/// Parses `settings` with a `connect_timeout` that a busy machine does not reach. Unlike a broker, a
/// test makes only one attempt.
#[track_caller]
pub(crate) fn patient_options(settings: &ConnectSettings) -> ConnectOptions {
    let url = settings.database_url.as_deref().unwrap_or_default();
    let separator = match (url.contains("://"), url.contains('?')) {
        (true, true) => '&',
        (true, false) => '?',
        (false, _) => ' ',
    };
    let database_url = Some(format!("{url}{separator}connect_timeout=60"));
    ConnectOptions::parse(&ConnectSettings { database_url, ..settings.clone() })
        .expect("valid settings")
}

/// PostgreSQL rejects key files that other users can read.
pub(crate) fn restrict_to_owner(path: &Path) {
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).expect("set permissions");
}

/// Unwraps the reason of a [`DbError::Connection`].
#[track_caller]
pub(crate) fn connection_error<T: std::fmt::Debug>(outcome: Result<T, DbError>) -> String {
    match outcome {
        Err(DbError::Connection { reason }) => reason,
        other => panic!("expected a connection error: {other:?}"),
    }
}

/// Unwraps the reason of a [`DbError::Incompatible`].
#[track_caller]
pub(crate) fn incompatible_error<T: std::fmt::Debug>(outcome: Result<T, DbError>) -> String {
    match outcome {
        Err(DbError::Incompatible { reason }) => reason,
        other => panic!("expected an incompatibility error: {other:?}"),
    }
}

/// Unwraps the reason of a retryable [`DbError::Statement`].
#[track_caller]
pub(crate) fn retryable_error<T: std::fmt::Debug>(outcome: Result<T, DbError>) -> String {
    match outcome {
        Err(DbError::Statement { reason, retryable: true, .. }) => reason,
        other => panic!("expected a retryable error: {other:?}"),
    }
}

pub(crate) fn catalog(session: Session) -> CatalogStore {
    CatalogStore::new(session, &mut || true).expect("prepare statements")
}
