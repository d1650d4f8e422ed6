//! External PostgreSQL servers, which listen on a Unix socket and on loopback TCP.
//!
//! [`Database::create`] uses one server for all tests of the process. A test that injects faults or
//! inspects server-wide state starts its own [`Server`], which it can stop, suspend, kill and restart.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, LazyLock, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use postgres::{Client, NoTls};
use rustix::process::Signal;

use super::broker::free_port;
use super::data_dir::{
    DataDir, QUIT_TIMEOUT, children_of, installations, is_alive, is_root, signal, suspend,
};
use super::poll::{eventually_within, step};
use super::queue::unique;

/// Covers startup, crash recovery or shutdown on a loaded machine.
const SERVER_TIMEOUT: Duration = Duration::from_secs(30);

const SUPERUSER: &str = "queen";

/// Only members of `with_password` need a password.
const PG_HBA: &str = "\
host  all  +with_password  127.0.0.1/32  scram-sha-256
host  all  all             127.0.0.1/32  trust
local all  all                           trust
host  replication  all     127.0.0.1/32  trust
";

/// Overrides the template's `fsync = off`, which brokers reject.
const SETTINGS: [&str; 6] = [
    "listen_addresses=127.0.0.1",
    "fsync=on",
    "max_connections=200",
    // File-backed shared memory is removed with the directory, even after SIGKILL.
    "dynamic_shared_memory_type=mmap",
    "lc_messages=C",
    "log_line_prefix=%m [%p] %d ",
];

/// Waits for the end of its input, then stops postmaster `$0` of cluster `$1` and removes `$2`.
const CLEANUP_SCRIPT: &str = r#"read -r line
kill -QUIT "$0"
while [ -e "$1/postmaster.pid" ] && kill -0 "$0"; do sleep 0.02; done
rm -rf "$2""#;

/// A server that runs until the test process exits.
struct SharedServer {
    server: Arc<Server>,
    /// Statics are never dropped, so this child cleans up when the exit closes its input.
    _cleanup: Child,
}

static SHARED: LazyLock<SharedServer> = LazyLock::new(|| {
    // Two tests per CPU, each with a few brokers that open about a dozen connections each.
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let server = Server::start_with(&[&format!("max_connections={}", 400 + 100 * cpus)]);
    let cleanup = Command::new("sh")
        .args(["-c", CLEANUP_SCRIPT, &server.pid().to_string()])
        .args([&server.data_dir.cluster(), server.data_dir.root()])
        // Ctrl-C must not end it.
        .process_group(0)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    SharedServer { server, _cleanup: cleanup.expect("sh runs") }
});

/// Dropping the server stops it and removes its files.
#[derive(Debug)]
pub struct Server {
    port: u16,
    settings: Vec<String>,
    child: Mutex<Option<Child>>,
    /// Must be dropped last: it kills leftover processes and removes the directory.
    data_dir: DataDir,
}

impl Server {
    pub fn start() -> Arc<Server> {
        Server::start_with(&[])
    }

    /// `settings` are extra `name=value` server options.
    pub fn start_with(settings: &[&str]) -> Arc<Server> {
        let data_dir = DataDir::in_memory("data");
        data_dir.copy_template_cluster();
        Server::start_in(data_dir, settings)
    }

    pub fn start_in(data_dir: DataDir, settings: &[&str]) -> Arc<Server> {
        fs::write(data_dir.cluster().join("pg_hba.conf"), PG_HBA).expect("write pg_hba.conf");
        let server = Server {
            port: free_port(),
            settings: settings.iter().map(|&setting| setting.to_owned()).collect(),
            child: Mutex::new(None),
            data_dir,
        };
        server.create_socket_dir();
        server.launch();
        server.wait_until_ready();
        let group = "CREATE ROLE with_password";
        server.superuser("postgres").batch_execute(group).expect("create role");
        Arc::new(server)
    }

    fn create_socket_dir(&self) {
        let dir = self.socket_dir();
        fs::create_dir(&dir).expect("access directory");
        // Unprivileged brokers need access too.
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).expect("set permissions");
        let (uid, gid) = self.owner();
        chown(&dir, Some(uid), Some(gid)).expect("chown");
    }

    fn socket_dir(&self) -> PathBuf {
        self.data_dir.root().join("socket")
    }

    /// The `(uid, gid)` the server runs as.
    fn owner(&self) -> (u32, u32) {
        let cluster = fs::metadata(self.data_dir.cluster()).expect("stat cluster");
        (cluster.uid(), cluster.gid())
    }

    fn launch(&self) {
        let log = fs::OpenOptions::new()
            .create(true)
            .append(true)
            .open(self.data_dir.root().join("server.log"))
            .expect("open log");
        let version = bin_dir_for(&self.data_dir);
        let mut command = Command::new(version.join("postgres"));
        command.arg("-D").arg(self.data_dir.cluster());
        let dir = format!("unix_socket_directories={}", self.socket_dir().display());
        let port = format!("port={}", self.port);
        let fixed = SETTINGS.iter().map(|&setting| setting.to_owned());
        for setting in fixed.chain([dir, port]).chain(self.settings.clone()) {
            command.arg("-c").arg(setting);
        }
        if is_root() {
            let (uid, gid) = self.owner();
            command.uid(uid).gid(gid);
        }
        let child = command
            .env_clear()
            .env("LC_ALL", "C")
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("clone descriptor"))
            .stderr(log)
            .spawn()
            .expect("postgres runs");
        *self.child.lock().unwrap() = Some(child);
    }

    /// Starts a stopped server. Retries because backends of a killed postmaster block startup until
    /// they exit.
    #[track_caller]
    pub fn restart(&self) {
        let deadline = Instant::now() + SERVER_TIMEOUT;
        loop {
            self.launch();
            while self.is_running() {
                if self.accepts_connections() {
                    return;
                }
                assert!(Instant::now() < deadline, "server start timed out: {}", self.log());
                step();
            }
            assert!(Instant::now() < deadline, "server start timed out: {}", self.log());
            step();
        }
    }

    #[track_caller]
    fn wait_until_ready(&self) {
        eventually_within(SERVER_TIMEOUT, "the server accepts connections", || {
            assert!(self.is_running(), "server exited: {}", self.log());
            self.accepts_connections()
        });
    }

    fn accepts_connections(&self) -> bool {
        self.try_connect("postgres").is_ok()
    }

    pub fn is_running(&self) -> bool {
        let mut child = self.child.lock().unwrap();
        match child.as_mut() {
            Some(child) => child.try_wait().expect("wait for child").is_none(),
            None => false,
        }
    }

    pub fn log(&self) -> String {
        fs::read_to_string(self.data_dir.root().join("server.log")).unwrap_or_default()
    }

    pub fn data_dir(&self) -> &DataDir {
        &self.data_dir
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    /// The postmaster's PID.
    pub fn pid(&self) -> u32 {
        let child = self.child.lock().unwrap();
        child.as_ref().expect("server process").id()
    }

    /// Creates an empty database.
    pub fn database(self: &Arc<Server>) -> Database {
        let name = unique("broker").replace('.', "_");
        let create = format!("CREATE DATABASE {name}");
        let mut client = self.superuser("postgres");
        client.batch_execute(&create).expect("create database");
        Database { server: Arc::clone(self), name, is_on_shared_server: false }
    }

    fn try_connect(&self, database: &str) -> Result<Client, postgres::Error> {
        let mut config = Client::configure();
        config
            .host_path(self.socket_dir())
            .port(self.port)
            .user(SUPERUSER)
            .dbname(database)
            .application_name("queen-test")
            // DDL can deadlock with a broker's background queries. The broker must be the one to retry.
            .options("-c deadlock_timeout=1min")
            .connect_timeout(Duration::from_secs(5));
        config.connect(NoTls)
    }

    #[track_caller]
    fn superuser(&self, database: &str) -> Client {
        self.try_connect(database).expect("connect to PostgreSQL")
    }

    /// Turns a standby into a primary. Its commits block until it has a standby of its own.
    #[track_caller]
    pub fn promote(&self) {
        let row = self.superuser("postgres").query_one("SELECT pg_promote()", &[]);
        assert!(row.unwrap().get::<_, bool>(0), "promotion timed out");
    }

    /// Fast shutdown: disconnects clients and writes a checkpoint.
    #[track_caller]
    pub fn stop(&self) {
        self.stop_with(Signal::INT);
    }

    /// Immediate shutdown: the next start runs crash recovery.
    #[track_caller]
    pub fn stop_immediately(&self) {
        self.stop_with(Signal::QUIT);
    }

    /// Sends SIGKILL to the postmaster only.
    #[track_caller]
    pub fn kill(&self) {
        self.stop_with(Signal::KILL);
    }

    /// Sends SIGKILL to every server process, losing WAL that is still in shared buffers.
    #[track_caller]
    pub fn kill_all(&self) {
        self.hang();
        let children = children_of(self.pid());
        children.iter().for_each(|&pid| signal(pid, Signal::KILL));
        self.kill();
    }

    #[track_caller]
    fn stop_with(&self, sig: Signal) {
        signal(self.pid(), sig);
        eventually_within(SERVER_TIMEOUT, "the server exits", || !self.is_running());
    }

    /// Suspends the postmaster. New connections hang; existing sessions keep working.
    pub fn hang_postmaster(&self) {
        suspend(self.pid());
    }

    /// Suspends every server process with SIGSTOP.
    pub fn hang(&self) {
        self.hang_postmaster();
        // The postmaster can no longer fork, so this list is complete.
        for pid in children_of(self.pid()) {
            signal(pid, Signal::STOP);
        }
    }

    pub fn resume(&self) {
        for pid in children_of(self.pid()) {
            signal(pid, Signal::CONT);
        }
        signal(self.pid(), Signal::CONT);
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("--- log of the server\n{}---", self.log());
        }
        let child = self.child.get_mut().unwrap_or_else(|poison| poison.into_inner());
        let Some(child) = child.as_mut() else {
            return;
        };
        // Suspended processes must be resumed before they can handle SIGQUIT.
        let all = children_of(child.id());
        let sig = [Signal::CONT, Signal::QUIT];
        all.iter().for_each(|&pid| signal(pid, Signal::CONT));
        if matches!(child.try_wait(), Ok(None)) {
            sig.iter().for_each(|&sig| signal(child.id(), sig));
        }
        let deadline = Instant::now() + QUIT_TIMEOUT;
        while matches!(child.try_wait(), Ok(None)) {
            if Instant::now() > deadline {
                // Fails only if the process has just exited.
                let _ = child.kill();
            }
            step();
        }
        for pid in all {
            signal(pid, Signal::KILL);
            while is_alive(pid) {
                step();
            }
        }
    }
}

/// The binary directory matching the cluster's major version.
fn bin_dir_for(data_dir: &DataDir) -> PathBuf {
    let version = fs::read_to_string(data_dir.cluster().join("PG_VERSION")).expect("version");
    let found = installations().into_iter();
    let mut matching =
        found.filter(|installations| installations.version().to_string() == version.trim());
    let installations = matching.next().expect("binaries for the cluster version");
    installations.dir().to_owned()
}

/// A database used by a single test.
#[derive(Debug)]
pub struct Database {
    server: Arc<Server>,
    name: String,
    is_on_shared_server: bool,
}

impl Database {
    /// Creates an empty database on the shared server.
    pub fn create() -> Database {
        let mut database = SHARED.server.database();
        database.is_on_shared_server = true;
        database
    }

    /// # Panics
    /// If the server is shared.
    #[track_caller]
    pub fn server(&self) -> &Arc<Server> {
        self.assert_dedicated();
        &self.server
    }

    #[track_caller]
    fn assert_dedicated(&self) {
        assert!(
            !self.is_on_shared_server,
            "other tests use this server; create the database with `Server::start().database()`"
        );
    }

    pub fn port(&self) -> u16 {
        self.server.port
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    /// A TCP `DATABASE_URL` for the superuser.
    pub fn url(&self) -> String {
        self.url_with_login(SUPERUSER)
    }

    /// `login` is `user` or `user:password`, percent-encoded.
    pub fn url_with_login(&self, login: &str) -> String {
        let (port, name) = (self.server.port, &self.name);
        format!("postgres://{login}@127.0.0.1:{port}/{name}")
    }

    /// A `DATABASE_URL` that connects through a proxy on a loopback port.
    pub fn proxy_url(&self, port: u16) -> String {
        format!("postgres://{SUPERUSER}@127.0.0.1:{port}/{}?sslmode=disable", self.name)
    }

    /// Starts a synchronous standby of the server, and returns its copy of this database.
    pub fn start_standby(&self) -> Database {
        self.execute("ALTER SYSTEM SET synchronous_standby_names = 'standby'");
        self.execute("ALTER SYSTEM SET wal_keep_size = '256MB'");
        self.execute("SELECT pg_reload_conf()");

        let data_dir = DataDir::in_memory("data");
        let (uid, gid) = self.server.owner();
        fs::create_dir_all(data_dir.data()).unwrap();
        chown(data_dir.data(), Some(uid), Some(gid)).unwrap();
        let primary = format!("host=127.0.0.1 port={} user={SUPERUSER}", self.server.port);
        let backup = Command::new(bin_dir_for(&self.server.data_dir).join("pg_basebackup"))
            .args(["--checkpoint=fast", "--write-recovery-conf", "-d", &primary, "-D"])
            .arg(data_dir.cluster())
            .uid(uid)
            .gid(gid)
            .current_dir("/")
            .output()
            .unwrap();
        assert!(backup.status.success(), "{backup:?}");

        let server = Arc::new(Server {
            port: free_port(),
            settings: vec![
                format!("primary_conninfo={primary} application_name=standby"),
                "wal_retrieve_retry_interval=200ms".to_owned(),
            ],
            child: Mutex::new(None),
            data_dir,
        });
        server.create_socket_dir();
        server.restart();
        let mut client = self.client();
        eventually_within(SERVER_TIMEOUT, "the standby is synchronous", || {
            let query = "SELECT FROM pg_stat_replication WHERE sync_state = 'sync'";
            client.execute(query, &[]).unwrap() == 1
        });
        Database { server, name: self.name.clone(), is_on_shared_server: false }
    }

    pub fn socket_url(&self) -> String {
        let dir = super::client::encode(&self.server.socket_dir().display().to_string());
        let (port, name) = (self.server.port, &self.name);
        format!("postgres://{SUPERUSER}@{dir}:{port}/{name}")
    }

    pub fn socket_dir(&self) -> PathBuf {
        self.server.socket_dir()
    }

    /// Opens a superuser session that `sessions` does not count.
    #[track_caller]
    pub fn client(&self) -> Client {
        self.server.superuser(&self.name)
    }

    #[track_caller]
    pub fn execute(&self, statements: &str) {
        if statements.contains("ALTER SYSTEM") {
            self.assert_dedicated();
        }
        if let Err(err) = self.client().batch_execute(statements) {
            panic!("{statements}: {err:?}");
        }
    }

    /// Backend PIDs of the brokers connected to this database.
    #[track_caller]
    pub fn sessions(&self) -> Vec<u32> {
        let sql = "SELECT pid FROM pg_stat_activity WHERE datname = $1 \
                        AND application_name <> 'queen-test' AND backend_type = 'client backend'";
        let rows = self.server.superuser("postgres");
        let rows = { rows }.query(sql, &[&self.name]).expect("sessions");
        let pids = rows.iter().map(|row| row.get::<_, i32>(0).unsigned_abs());
        pids.collect()
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        if !self.is_on_shared_server {
            return;
        }
        if thread::panicking() {
            let (log, prefix_end) = (self.server.log(), format!("] {} ", self.name));
            let lines = Vec::from_iter(log.lines().filter(|line| line.contains(&prefix_end)));
            eprintln!("--- log of the database\n{}\n---", lines.join("\n"));
        }
        // The statement waits for every backend, including those that other tests have blocked.
        let statement = format!("DROP DATABASE {} WITH (FORCE)", self.name);
        thread::spawn(move || SHARED.server.try_connect("postgres")?.batch_execute(&statement));
    }
}
