//! Temporary data directories for embedded PostgreSQL, and process helpers.

use std::fs::{self, File};
use std::io::Write;
use std::ops::ControlFlow;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use postgres::{Client, NoTls};
use queen_postgres::{
    Address, EmbeddedConfig, EmbeddedError, EmbeddedPostgres, Installation, Progress, Started,
    Stopped, find_installations,
};
use rustix::fs::statvfs;
use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::poll::{eventually_within, step};

/// The broker's shutdown timeout.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time allowed between SIGQUIT and SIGKILL.
pub const QUIT_TIMEOUT: Duration = Duration::from_secs(5);

/// Overrides where the template cluster is cached (default: Cargo's temporary directory).
pub const TEMPLATE_VARIABLE: &str = "QUEEN_TEST_CLUSTER_TEMPLATE";

const TMPFS: &str = "/dev/shm";

/// Free space needed for all clusters of a test run.
const MIN_TMPFS_FREE_BYTES: u64 = 4 << 30;

pub fn is_root() -> bool {
    rustix::process::geteuid().is_root()
}

/// Reports a skipped check, bypassing the test harness's output capture.
pub fn note(text: &str) {
    let line = format!("NOTE: {text}\n");
    std::io::stderr().write_all(line.as_bytes()).expect("stderr");
}

pub fn installations() -> Vec<Installation> {
    let given = std::env::var_os("QUEEN_PG_BIN").map(PathBuf::from);
    let found = find_installations(given.as_deref()).expect("valid QUEEN_PG_BIN");
    assert!(!found.is_empty(), "PostgreSQL is not installed; run tests/all.sh to install it");
    found
}

/// Creates an executable shell script. A child process writes it, because a concurrent test's child
/// could inherit a descriptor of this process, and running the script would then fail with ETXTBSY.
pub fn write_script(path: &Path, script: &str) {
    let mut writer = Command::new("sh");
    writer.args(["-c", r#"printf '#!/bin/sh\n%s\n' "$0" >"$1" && chmod 755 "$1""#, script]);
    assert!(writer.arg(path).status().expect("run sh").success());
}

/// A data directory inside a temporary root. Dropping it stops any server using it and removes the
/// root.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    data: PathBuf,
    is_mounted: bool,
}

impl DataDir {
    /// Creates a data directory containing a stopped cluster.
    pub fn with_cluster() -> DataDir {
        let data_dir = DataDir::empty();
        data_dir.copy_template_cluster();
        data_dir
    }

    /// Creates only the root; the data directory does not exist yet.
    pub fn empty() -> DataDir {
        DataDir::named("data")
    }

    /// Like `empty`, with the data directory at the relative path `name`.
    pub fn named(name: &str) -> DataDir {
        DataDir::new_in(&std::env::temp_dir(), name)
    }

    /// Like `named`, but on tmpfs if it has enough space, which makes fsync cheap.
    pub fn in_memory(name: &str) -> DataDir {
        let parent = Path::new(TMPFS);
        let has_space = statvfs(parent).is_ok_and(|system| {
            system.f_bavail.saturating_mul(system.f_frsize) >= MIN_TMPFS_FREE_BYTES
        });
        if has_space { DataDir::new_in(parent, name) } else { DataDir::named(name) }
    }

    fn new_in(parent: &Path, name: &str) -> DataDir {
        let root = parent.join(format!("queen-test-{}", uuid::Uuid::new_v4()));
        fs::create_dir(&root).expect("access directory");
        fs::set_permissions(&root, fs::Permissions::from_mode(0o755)).expect("set permissions");
        let data = root.join(name);
        DataDir { root, data, is_mounted: false }
    }

    pub fn copy_template_cluster(&self) {
        fs::create_dir_all(&self.data).expect("access directory");
        copy(&template(), &self.cluster());
    }

    /// Mounts a tmpfs of `size` on the data directory.
    pub fn mount(&mut self, size: &str) {
        fs::create_dir_all(&self.data).expect("access directory");
        let options = format!("size={size},mode=755");
        let arguments = ["-t", "tmpfs", "-o", &options, "queen-test"];
        self.is_mounted = run("mount", &arguments, &self.data);
        assert!(self.is_mounted, "this test needs permission to mount a tmpfs");
    }

    pub fn resize(&self, size: &str) {
        let options = format!("remount,size={size}");
        assert!(run("mount", &["-o", &options], &self.data), "remount failed");
    }

    /// Fills the file system completely and returns the path of the filler file.
    pub fn fill(&self) -> PathBuf {
        let path = self.data.join("filler");
        let mut file = File::create(&path).expect("access file");
        let block = vec![1; 64 * 1024];
        while file.write_all(&block).is_ok() {}
        while file.write_all(&[1]).is_ok() {}
        path
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn data(&self) -> &Path {
        &self.data
    }

    pub fn cluster(&self) -> PathBuf {
        self.data.join("cluster")
    }

    pub fn config(&self) -> EmbeddedConfig {
        EmbeddedConfig::new(self.data.clone(), installations())
    }

    #[track_caller]
    pub fn open(&self) -> EmbeddedPostgres {
        EmbeddedPostgres::open(self.config()).expect("lock data directory")
    }

    /// The PID recorded in `postmaster.pid`.
    pub fn postmaster(&self) -> Option<u32> {
        let text = fs::read_to_string(self.cluster().join("postmaster.pid")).ok()?;
        text.lines().next()?.trim().parse().ok()
    }

    /// Staging directories left by interrupted `initdb` runs.
    pub fn unfinished(&self) -> Vec<PathBuf> {
        let Ok(entries) = fs::read_dir(&self.data) else {
            return Vec::new();
        };
        entries
            .map(|entry| entry.expect("directory entry").path())
            .filter(|path| path.to_string_lossy().contains("cluster-unfinished-"))
            .collect()
    }
}

impl DataDir {
    /// Stops processes whose command line mentions the root; backends exit with their postmaster.
    /// SIGQUIT comes first so that PostgreSQL can release its shared memory.
    fn stop_processes(&self) {
        let quit = |pid: &u32| {
            children_of(*pid).iter().for_each(|&child| signal(child, Signal::CONT));
            signal(*pid, Signal::CONT);
            signal(*pid, Signal::QUIT);
        };
        processes_using(&self.root).iter().for_each(quit);
        let deadline = Instant::now() + QUIT_TIMEOUT;
        loop {
            let remaining = processes_using(&self.root);
            if remaining.is_empty() {
                return;
            }
            if Instant::now() > deadline {
                remaining.iter().for_each(|pid| signal(*pid, Signal::KILL));
            }
            step();
        }
    }

    /// Removes the System V segment leaked by a killed server. Its key and ID are on line 7 of
    /// `postmaster.pid`. Both must match, because the server may have run in another IPC namespace.
    fn remove_shared_memory(&self) {
        let file = self.cluster().join("postmaster.pid");
        let text = fs::read_to_string(file).unwrap_or_default();
        let fields = Vec::from_iter(text.lines().nth(6).unwrap_or_default().split_whitespace());
        let segments = fs::read_to_string("/proc/sysvipc/shm").unwrap_or_default();
        if let [key, id] = fields[..]
            && segments.lines().any(|line| line.split_whitespace().take(2).eq([key, id]))
        {
            let _ = Command::new("ipcrm").args(["-m", id]).output();
        }
    }
}

impl Drop for DataDir {
    fn drop(&mut self) {
        self.stop_processes();
        self.remove_shared_memory();
        if let Ok(dir) = fs::read_to_string(self.data.join("socket-dir")) {
            // Usually already removed.
            let _ = fs::remove_dir_all(dir.trim());
        }
        if std::thread::panicking() {
            let log = fs::read_to_string(self.data.join("postgres.log")).unwrap_or_default();
            eprintln!("--- log of PostgreSQL\n{log}---");
        }
        if self.is_mounted {
            // Unmount lazily: backends of a killed server take a moment to exit.
            let unmounted = run("umount", &["-l"], &self.data);
            assert!(unmounted || std::thread::panicking(), "unmount failed");
        }
        if let Err(err) = fs::remove_dir_all(&self.root) {
            eprintln!("failed to remove {}: {err}", self.root.display());
        }
    }
}

/// PIDs of live processes whose command line contains `path`.
pub fn processes_using(path: &Path) -> Vec<u32> {
    let path = path.to_str().expect("path in UTF-8");
    let mentions_path = |pid: &u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(path) && *pid != std::process::id()
    };
    let entries = fs::read_dir("/proc").expect("/proc").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    pids.filter(mentions_path).collect()
}

pub fn children_of(parent: u32) -> Vec<u32> {
    let entries = fs::read_dir("/proc").expect("/proc").flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let is_child = |pid: &u32| {
        let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
        let rest = stat.rsplit_once(") ").map_or("", |(_, rest)| rest);
        rest.split(' ').nth(1) == Some(&parent.to_string())
    };
    pids.filter(is_child).collect()
}

/// Runs `program arguments.. path` and returns whether it succeeded.
fn run(program: &str, arguments: &[&str], path: &Path) -> bool {
    let output = Command::new(program).args(arguments).arg(path).output();
    output.is_ok_and(|output| output.status.success())
}

/// Copies recursively with `cp`. Copying in this process could leak a writable descriptor into a
/// child forked by another thread, and executing the copy would then fail with `ETXTBSY`.
pub fn copy(from: &Path, to: &Path) {
    let status = Command::new("cp").arg("-a").arg(from).arg(to).status();
    assert!(status.expect("cp runs").success(), "{from:?} to {to:?}");
}

/// Returns a cached cluster to copy from, because `initdb` takes seconds.
fn template() -> PathBuf {
    static LOCK: Mutex<()> = Mutex::new(());
    let _guard = LOCK.lock().unwrap_or_else(|poison| poison.into_inner());
    let parent = std::env::var_os(TEMPLATE_VARIABLE)
        .map_or_else(|| super::profile_dir().with_file_name("tmp"), PathBuf::from);
    fs::create_dir_all(&parent).expect("access directory");
    let account = if is_root() { "root" } else { "user" };
    let version = installations()[0].version();
    let cached = parent.join(format!("cluster-{version}-{account}-light"));
    if cached.join("PG_VERSION").exists() {
        return cached;
    }
    let data_dir = DataDir::empty();
    let mut cluster = data_dir.open();
    assert_eq!(start(&mut cluster), Started::Created);
    assert_eq!(cluster.stop(STOP_TIMEOUT), Stopped::Fast);
    // Killing a process does not lose the page cache, so fsync is unnecessary.
    let conf = data_dir.cluster().join("postgresql.conf");
    let text = fs::read_to_string(&conf).expect("access postgresql.conf");
    fs::write(&conf, format!("{text}\nfsync = off\n")).expect("access postgresql.conf");
    let mut staging = cached.clone().into_os_string();
    staging.push(format!("-{}", uuid::Uuid::new_v4()));
    copy(&data_dir.cluster(), Path::new(&staging));
    if let Err(err) = fs::rename(&staging, &cached) {
        // A concurrent test process created the template first.
        fs::remove_dir_all(&staging).expect("remove staging copy");
        assert!(cached.join("PG_VERSION").exists(), "{err}");
    }
    cached
}

/// Starts or adopts the server, panicking on error.
#[track_caller]
pub fn start(cluster: &mut EmbeddedPostgres) -> Started {
    match try_start(cluster) {
        Ok(started) => started,
        Err(err) => panic!("{err}"),
    }
}

pub fn try_start(cluster: &mut EmbeddedPostgres) -> Result<Started, EmbeddedError> {
    cluster.start(&mut |_: Progress<'_>| ControlFlow::Continue(()))
}

/// Connects with the broker's credentials.
#[track_caller]
pub fn connect(address: &Address) -> Client {
    let mut config = Client::configure();
    config
        .host_path(&address.socket_dir)
        .port(address.port)
        .user(address.user)
        .dbname(address.database);
    config.connect(NoTls).expect("connect to PostgreSQL")
}

pub fn show(client: &mut Client, setting: &str) -> String {
    let row = client.query_one(&format!("SHOW {setting}"), &[]);
    row.expect("setting").get(0)
}

/// Inserts a marker row for [`rows`] to count after a restart.
pub fn write_row(cluster: &EmbeddedPostgres) {
    let mut client = connect(&cluster.address().expect("server address"));
    let write = "CREATE TABLE IF NOT EXISTS kept (number int); INSERT INTO kept VALUES (1)";
    client.batch_execute(write).expect("row is written");
}

#[track_caller]
pub fn rows(cluster: &EmbeddedPostgres) -> i64 {
    let mut client = connect(&cluster.address().expect("server address"));
    let row = client.query_one("SELECT count(*) FROM kept", &[]);
    row.expect("count").get(0)
}

pub fn signal(pid: u32, signal: Signal) {
    // The process may have just exited.
    let _ = kill_process(process_id(pid), signal);
}

/// Sends a signal to an idle process, and waits until that is idle again or has exited. The thread
/// that acts on a signal can otherwise run after one that handles later input.
#[track_caller]
pub fn signal_and_settle(pid: u32, signal: Signal) {
    self::signal(pid, signal);
    let is_idle = || {
        let threads = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
        let mut ids = threads.filter_map(|thread| thread.file_name().to_str()?.parse().ok());
        ids.all(|id| !matches!(process_state(id), Some('R' | 'D')))
    };
    // One pass can miss a thread that the signal handler wakes meanwhile.
    eventually_within(STOP_TIMEOUT, "the signal is handled", || (0..2).all(|_| is_idle()));
}

fn process_id(pid: u32) -> Pid {
    Pid::from_raw(pid.cast_signed()).expect("process id")
}

/// The state letter in `/proc/<pid>/stat`, if the process exists.
fn process_state(pid: u32) -> Option<char> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}

/// Whether the process exists and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    process_state(pid).is_some_and(|state| state != 'Z')
        && test_kill_process(process_id(pid)).is_ok()
}

/// Sends SIGSTOP and waits for it to take effect. The other threads of a process keep running until
/// the one that receives the signal is scheduled.
#[track_caller]
pub fn suspend(pid: u32) {
    signal(pid, Signal::STOP);
    eventually_within(STOP_TIMEOUT, "the process is suspended", || {
        process_state(pid) == Some('T') || !is_alive(pid)
    });
}

/// Suspends a PostgreSQL backend between transactions. Nothing can release the locks of one that is
/// suspended inside a transaction.
///
/// With the extended protocol too, Parse, Bind and Execute change the process title before they take
/// locks, and it returns to `idle` only after Sync has ended the transaction.
#[track_caller]
pub fn suspend_idle_backend(pid: u32) {
    eventually_within(STOP_TIMEOUT, "the backend is idle", || {
        suspend(pid);
        let title = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let is_idle = title.trim_end_matches(['\0', ' ']).ends_with(" idle");
        if !is_idle {
            signal(pid, Signal::CONT);
        }
        is_idle || !is_alive(pid)
    });
}

#[track_caller]
pub fn wait_for_process_exit(pid: u32) {
    eventually_within(STOP_TIMEOUT, "the process exits", || !is_alive(pid));
}
