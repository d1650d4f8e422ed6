//! Runs the broker binary as a child process on a free port.

use std::collections::BTreeMap;
use std::io::{ErrorKind, Read};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use rustix::process::{
    Pid, Resource, Rlimit, Signal, WaitOptions, getrlimit, kill_process, setrlimit, waitpid,
};

use super::client::Client;
use super::cores::CorePool;
use super::data_dir::copy;
use super::link::Link;
use super::poll::{eventually, eventually_within, step};
use super::queue::{Queue, metrics_sample, unique};
use super::server::Database;
use super::setup::Setup;
use super::token::bearer;

const START_TIMEOUT: Duration = Duration::from_secs(20);

/// Shorter than the default drain timeout, which no test waits for. Without calls, the broker itself
/// fails after 10 s.
const STOP_TIMEOUT: Duration = Duration::from_secs(35);

/// Another process can bind a port between `free_port` and the broker's startup.
const PORT_ATTEMPTS: usize = 10;

pub const EXIT_ADDRESS_IN_USE: i32 = 69;

pub const EXIT_DRIVER_UNAVAILABLE: i32 = 72;

/// The broker of this build, unless `QUEEN_TEST_BROKER` names another.
fn binary() -> PathBuf {
    std::env::var_os("QUEEN_TEST_BROKER")
        .map_or_else(|| super::profile_dir().join("queen"), PathBuf::from)
}

/// Some tests open thousands of connections, and the usual soft limit is 1,024 files.
fn raise_file_limit() {
    const WANTED: u64 = 16_384;
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    let wanted = maximum.map_or(WANTED, |maximum| maximum.min(WANTED));
    if current.is_some_and(|current| current < wanted) {
        let raised = Rlimit { current: Some(wanted), maximum };
        setrlimit(Resource::Nofile, raised).expect("raise the limit of open files");
    }
}

/// Environment variables and user account for a broker process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BrokerBuilder {
    settings: BTreeMap<String, String>,
    account: Option<Account>,
    /// A command that receives the path of the binary as its last argument and executes it.
    wrapper: Vec<String>,
}

/// A user to run as, with a copy of the binary that this user can execute.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Account {
    id: u32,
    program: PathBuf,
}

impl BrokerBuilder {
    pub fn new(setup: Setup) -> BrokerBuilder {
        let mut settings = BTreeMap::new();
        settings.insert("QUEEN_IO".into(), setup.driver.name().into());
        settings.insert("QUEEN_SHARDS".into(), setup.shards.to_string());
        settings.insert("QUEEN_BIND_ADDR".into(), "127.0.0.1".into());
        // Brokers of concurrent tests would all pin themselves to the same CPUs.
        settings.insert("QUEEN_PIN".into(), "off".into());
        // Tests that need PostgreSQL opt in.
        settings.insert("QUEEN_DURABLE".into(), "off".into());
        settings.insert("RUST_BACKTRACE".into(), "1".into());
        BrokerBuilder { settings, account: None, wrapper: Vec::new() }
    }

    /// Defaults for tests that do not depend on the I/O driver or shard count.
    pub fn any() -> BrokerBuilder {
        BrokerBuilder::new(Setup::with_shards(2))
    }

    pub fn shards(&self) -> u16 {
        self.settings["QUEEN_SHARDS"].parse().expect("numeric value")
    }

    /// Sets an environment variable.
    pub fn set(mut self, name: &str, value: impl ToString) -> BrokerBuilder {
        self.settings.insert(name.into(), value.to_string());
        self
    }

    pub fn on_database(self, database: &Database) -> BrokerBuilder {
        self.set("QUEEN_DURABLE", "on").set("DATABASE_URL", database.url())
    }

    pub fn wrapped_in(mut self, command: &[&str]) -> BrokerBuilder {
        self.wrapper = command.iter().map(|&word| word.to_owned()).collect();
        self
    }

    /// Runs the broker as user `id`; requires root. The binary is copied to `dir` because the user
    /// may not have access to Cargo's target directory.
    pub fn run_as(mut self, id: u32, dir: &Path) -> BrokerBuilder {
        let program = dir.join("queen");
        copy(&binary(), &program);
        let mode = std::fs::Permissions::from_mode(0o755);
        std::fs::set_permissions(&program, mode).expect("set permissions");
        self.account = Some(Account { id, program });
        self
    }

    /// Starts a broker and waits for `/health` to return 200. Panics with its output on failure.
    #[track_caller]
    pub fn start(self) -> Broker {
        match self.try_start() {
            Ok(broker) => broker,
            Err(failure) => panic!("{failure:?}"),
        }
    }

    /// Starts a broker that its peers reach through `link`.
    #[track_caller]
    pub fn start_behind(self, link: &Link) -> Broker {
        let broker = self.set("QUEEN_ADVERTISE_ADDR", format!("127.0.0.1:{}", link.port)).start();
        link.set_target(broker.address().port());
        broker
    }

    pub fn try_start(&self) -> Result<Broker, StartFailure> {
        for _ in 0..PORT_ATTEMPTS {
            match self.start_on(free_port()) {
                Err(StartFailure { status: Some(status), .. })
                    if status.code() == Some(EXIT_ADDRESS_IN_USE) =>
                {
                    continue;
                }
                outcome => return outcome,
            }
        }
        panic!("no free port in {PORT_ATTEMPTS} tries");
    }

    /// `port` must be free, or the health check would reach a different process.
    pub fn start_on(&self, port: u16) -> Result<Broker, StartFailure> {
        let broker = self.spawn_on(port);
        broker.wait_until_healthy()?;
        Ok(broker)
    }

    /// Starts a broker and waits for it to exit.
    #[track_caller]
    pub fn start_expecting_failure(&self, port: u16) -> StartFailure {
        let broker = self.spawn_on(port);
        let status = broker.wait_for_exit();
        StartFailure { status: Some(status), output: broker.output() }
    }

    /// Starts a broker without waiting for it to become healthy.
    pub fn spawn(&self) -> Broker {
        self.spawn_on(free_port())
    }

    pub fn spawn_on(&self, port: u16) -> Broker {
        self.spawn_in(port, Arc::new(TempDir::new()))
    }

    /// Uses `dir` as the data directory unless `QUEEN_DATA_DIR` is set.
    fn spawn_in(&self, port: u16, dir: Arc<TempDir>) -> Broker {
        raise_file_limit();
        super::tls::register(port, self.settings.contains_key("QUEEN_TLS_CERT"));
        let mut command = match &self.account {
            None if self.wrapper.is_empty() => Command::new(binary()),
            None => {
                let mut command = Command::new(&self.wrapper[0]);
                command.args(&self.wrapper[1..]).arg(binary());
                command
            }
            Some(account) => {
                let mut command = Command::new(&account.program);
                command.uid(account.id).gid(account.id).current_dir("/");
                command
            }
        };
        let mut child = command
            .env_clear()
            .env("QUEEN_DATA_DIR", &dir.0)
            // The defaults must not depend on the container in which the tests run.
            .env("QUEEN_MEMORY_BYTES", "1TiB")
            .envs(&self.settings)
            .env("PORT", port.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("spawn broker");
        let output = Arc::new(Mutex::new(Vec::new()));
        let stdout = child.stdout.take().expect("stdout is piped");
        let stderr = child.stderr.take().expect("stderr is piped");
        let collectors = [collect(stdout, &output), collect(stderr, &output)];
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
        Broker {
            child: Mutex::new(child),
            address,
            output,
            collectors,
            builder: self.clone(),
            dir,
            cores: CorePool::new(address, self.shards()),
            next_core: AtomicUsize::new(0),
        }
    }
}

/// The path of a directory that does not exist yet, and is removed when this is dropped. Each test
/// broker has one for its data, so that they do not share the default one with its lock and spool.
#[derive(Debug)]
pub(crate) struct TempDir(pub(crate) PathBuf);

impl TempDir {
    pub(crate) fn new() -> TempDir {
        let name = format!("queen-test-{}", uuid::Uuid::new_v4());
        TempDir(std::env::temp_dir().join(name))
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        match std::fs::remove_dir_all(&self.0) {
            Err(err) if err.kind() != ErrorKind::NotFound => {
                eprintln!("failed to remove {}: {err}", self.0.display());
            }
            _ => {}
        }
    }
}

#[derive(Debug)]
pub struct StartFailure {
    /// `None` if the process is still running but unresponsive.
    pub status: Option<ExitStatus>,
    /// Combined stdout and stderr.
    pub output: String,
}

/// Returns a currently unused port. It is below the kernel's ephemeral range, so an outgoing
/// connection cannot take it while a broker restarts.
pub fn free_port() -> u16 {
    const FIRST: u32 = 10_000;
    const COUNT: u32 = 22_000;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    loop {
        let step = NEXT.fetch_add(1, Ordering::Relaxed);
        // Offset by PID to avoid collisions between concurrent test processes.
        let port =
            (FIRST + (std::process::id().wrapping_mul(97).wrapping_add(step)) % COUNT) as u16;
        if TcpListener::bind((Ipv4Addr::LOCALHOST, port)).is_ok() {
            return port;
        }
    }
}

fn collect(mut source: impl Read + Send + 'static, output: &Arc<Mutex<Vec<u8>>>) -> JoinHandle<()> {
    let output = Arc::clone(output);
    thread::spawn(move || {
        let mut chunk = [0; 4096];
        while let Ok(count @ 1..) = source.read(&mut chunk) {
            output.lock().unwrap().extend_from_slice(&chunk[..count]);
        }
    })
}

/// A broker process. Dropping it kills the process and prints its output if the test failed.
#[derive(Debug)]
pub struct Broker {
    child: Mutex<Child>,
    address: SocketAddr,
    output: Arc<Mutex<Vec<u8>>>,
    /// Threads that read stdout and stderr until EOF.
    collectors: [JoinHandle<()>; 2],
    builder: BrokerBuilder,
    dir: Arc<TempDir>,
    cores: Arc<CorePool>,
    next_core: AtomicUsize,
}

impl Broker {
    pub fn cluster_brokers(&self) -> Vec<serde_json::Value> {
        let mut client = self.plain_client();
        if self.builder.settings.contains_key("JWT_SECRET") {
            client = client.with_header("authorization", &bearer("admin", "root"));
        }
        serde_json::from_value(client.get("/api/v1/cluster").expect(200)["members"].take()).unwrap()
    }

    #[track_caller]
    pub fn wait_for_brokers(&self, count: usize) {
        super::eventually_within(Duration::from_secs(60), "all members are reachable", || {
            let members = self.cluster_brokers();
            members.len() == count && members.iter().all(|member| member["reachable"] == true)
        });
    }

    #[track_caller]
    pub fn put_policy(&self, name: &str, policy: &serde_json::Value) -> super::Response {
        let (path, body) = (format!("/api/v1/policies/{name}"), policy.to_string());
        self.client().request("PUT", &path, Some(body.as_bytes()))
    }

    fn wait_until_healthy(&self) -> Result<(), StartFailure> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let exited = self.child.lock().unwrap().try_wait().expect("wait for child");
            if exited.is_some() || Instant::now() > deadline {
                // The output is complete only after `wait_for_exit`.
                let status = exited.map(|_| self.wait_for_exit());
                return Err(StartFailure { status, output: self.output() });
            }
            if self.is_healthy() {
                return Ok(());
            }
            step();
        }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub fn pid(&self) -> u32 {
        self.child.lock().unwrap().id()
    }

    /// The complete lines of stdout and stderr so far. A long line arrives in pieces, and a test must
    /// not take the first for all of it.
    pub fn output(&self) -> String {
        let mut text = self.raw_output();
        text.truncate(text.rfind('\n').map_or(0, |end| end + 1));
        text
    }

    fn raw_output(&self) -> String {
        String::from_utf8_lossy(&self.output.lock().unwrap()).into_owned()
    }

    /// Waits until `strace` reports that the broker has entered a system call. It ends that line only
    /// when the call returns.
    #[track_caller]
    pub fn wait_for_syscall(&self, name: &str) {
        let start = format!("{name}(");
        eventually(&format!("the broker calls {name}"), || self.raw_output().contains(&start));
    }

    /// Waits until the output contains `text`. The log is written and collected by threads of
    /// their own, so a line can arrive after a later response.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) {
        eventually(&format!("the log contains {text:?}"), || self.output().contains(text));
    }

    pub fn cores(&self) -> &Arc<CorePool> {
        &self.cores
    }

    /// Waits until each shard has completed an iteration of its event loop.
    #[track_caller]
    pub fn wait_for_shards(&self) {
        for shard in 0..self.cores.count() {
            let mut client = self.cores.take(shard);
            client.get("/livez").expect(200);
            client.get("/livez").expect(200);
            self.cores.put(shard, client);
        }
    }

    /// Returns a dedicated connection, rotating through the cores.
    #[track_caller]
    pub fn client(&self) -> Client {
        let next = self.next_core.fetch_add(1, Ordering::Relaxed);
        self.cores.take(next % self.cores.count())
    }

    /// Connects without probing for the core. Use this in tests that count connections or requests,
    /// or that open thousands of connections.
    #[track_caller]
    pub fn plain_client(&self) -> Client {
        Client::connect(self.address)
    }

    /// Returns a queue handle whose name is `name` plus a unique suffix.
    pub fn queue(&self, name: &str) -> Queue {
        self.queue_named(&unique(name))
    }

    pub fn queue_named(&self, name: &str) -> Queue {
        Queue::new(Arc::clone(&self.cores), name)
    }

    pub fn is_healthy(&self) -> bool {
        Client::try_connect(self.address).is_ok_and(|mut client| {
            let request = client.request_bytes("GET", "/health", None);
            client.try_send_raw(&request).is_ok()
                && client.try_read().is_ok_and(|response| response.status == 200)
        })
    }

    pub fn is_running(&self) -> bool {
        matches!(self.child.lock().unwrap().try_wait(), Ok(None))
    }

    fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child.lock().unwrap());
        kill_process(pid, signal).expect("signal broker");
    }

    /// Suspends the process during `action`, so that it sees the effects all at once.
    pub fn while_stopped(&self, action: impl FnOnce()) {
        self.signal(Signal::STOP);
        waitpid(Pid::from_raw(self.pid() as i32), WaitOptions::UNTRACED)
            .expect("wait for the stop");
        action();
        self.signal(Signal::CONT);
    }

    pub fn send_sigterm(&self) {
        self.signal(Signal::TERM);
    }

    pub fn send_sighup(&self) {
        self.signal(Signal::HUP);
    }

    pub fn send_sigint(&self) {
        self.signal(Signal::INT);
    }

    /// Waits until the process has exited and [`Broker::output`] is complete.
    #[track_caller]
    pub fn wait_for_exit(&self) -> ExitStatus {
        let mut status = None;
        eventually_within(STOP_TIMEOUT, "the broker exits", || {
            status = self.child.lock().unwrap().try_wait().expect("wait for child");
            status.is_some()
        });
        eventually("broker output reaches EOF", || {
            self.collectors.iter().all(JoinHandle::is_finished)
        });
        status.expect("exit status")
    }

    /// Sends SIGTERM and asserts a clean exit within `STOP_TIMEOUT`.
    #[track_caller]
    pub fn terminate(&self) {
        self.send_sigterm();
        let status = self.wait_for_exit();
        assert_eq!(status.code(), Some(0), "{}", self.output());
    }

    /// Sends SIGKILL, and waits until the process has exited and its port is closed. The kernel frees an
    /// io_uring after the exit, and the listening socket accepts connections until then.
    pub fn kill(&self) {
        let mut child = self.child.lock().unwrap();
        // After an earlier exit, a restarted broker may have the port.
        if child.try_wait().expect("wait for broker").is_none() {
            child.kill().expect("kill broker");
            child.wait().expect("wait for broker");
            let connect = || TcpStream::connect_timeout(&self.address, Duration::from_secs(1));
            eventually("the port closes", || connect().is_err());
        }
    }

    /// Starts a new process with the same settings, data directory and port. This one must have
    /// exited.
    #[track_caller]
    pub fn restart(&self) -> Broker {
        let dir = Arc::clone(&self.dir);
        let broker = self.builder.spawn_in(self.address.port(), dir);
        match broker.wait_until_healthy() {
            Ok(()) => broker,
            Err(failure) => panic!("{failure:?}"),
        }
    }

    /// The default data directory; unused if the test set `QUEEN_DATA_DIR`.
    pub fn data_dir(&self) -> &Path {
        &self.dir.0
    }

    pub fn resident_bytes(&self) -> u64 {
        self.memory_bytes("VmRSS:")
    }

    pub fn peak_resident_bytes(&self) -> u64 {
        self.memory_bytes("VmHWM:")
    }

    fn memory_bytes(&self, field: &str) -> u64 {
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", self.pid())).expect("read /proc");
        let line =
            status.lines().find_map(|line| line.strip_prefix(field)).expect("a line for the field");
        let kilobytes: u64 =
            line.trim().trim_end_matches("kB").trim().parse().expect("numeric value");
        kilobytes * 1024
    }

    /// Returns a Prometheus sample by its exact name and labels.
    #[track_caller]
    pub fn sample(&self, name: &str) -> f64 {
        metrics_sample(&self.metrics(), name)
    }

    /// The used part of a limit, by its label in `queen_budget_fill_ratio`.
    #[track_caller]
    pub fn budget_fill(&self, budget: &str) -> f64 {
        self.sample(&format!(r#"queen_budget_fill_ratio{{budget="{budget}"}}"#))
    }

    /// Returns the body of `/metrics/prometheus`.
    #[track_caller]
    pub fn metrics(&self) -> String {
        let response = self.plain_client().get("/metrics/prometheus");
        assert_eq!(response.status, 200, "{response:?}");
        response.text()
    }
}

impl Drop for Broker {
    fn drop(&mut self) {
        let child = self.child.get_mut().unwrap_or_else(|poison| poison.into_inner());
        let running = matches!(child.try_wait(), Ok(None));
        if running {
            // Fails only if the process has just exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            eprintln!("--- output of the broker\n{}---", self.output());
        }
    }
}

/// Returns a broker shared by all running tests with the same settings. It starts on first use and
/// is killed when the last reference is dropped.
pub fn shared(builder: BrokerBuilder) -> Arc<Broker> {
    static RUNNING: Mutex<BTreeMap<BrokerBuilder, Weak<Broker>>> = Mutex::new(BTreeMap::new());
    let mut running = RUNNING.lock().unwrap_or_else(|poison| poison.into_inner());
    // Replace a crashed broker so that one failure does not spread to later tests.
    let alive = |broker: &Arc<Broker>| broker.is_running();
    if let Some(broker) = running.get(&builder).and_then(Weak::upgrade).filter(alive) {
        return broker;
    }
    let broker = Arc::new(builder.clone().start());
    running.insert(builder, Arc::downgrade(&broker));
    broker
}
