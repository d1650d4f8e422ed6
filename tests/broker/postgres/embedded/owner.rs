//! A killable stand-in for a broker: re-executes this test binary as a process that owns an
//! embedded cluster.

use std::io::{BufRead, BufReader, Read, Write};
use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};
use std::thread;
use std::time::Duration;

use queen_postgres::{EmbeddedConfig, EmbeddedPostgres, Progress};

use crate::support::data_dir::{STOP_TIMEOUT, installations};

/// Passes the data directory to the child process.
const DATA_DIR_VARIABLE: &str = "QUEEN_TEST_CLUSTER_OWNER";

const START_TIMEOUT: Duration = Duration::from_secs(120);

/// The child process. It exits when its stdin closes, so it cannot outlive the test.
#[derive(Debug)]
pub(crate) struct Owner {
    child: Child,
    lines: Receiver<String>,
}

impl Owner {
    pub(crate) fn spawn(data: &Path) -> Owner {
        let binary = std::env::current_exe().expect("test binary path");
        let mut child = Command::new(binary)
            .args([
                "--ignored",
                "--exact",
                "postgres::embedded::owner::child_main",
                "--nocapture",
                "--test-threads=1",
            ])
            .env(DATA_DIR_VARIABLE, data)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .expect("run test binary");
        let output = child.stdout.take().expect("piped stdout");
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                if sender.send(line).is_err() {
                    break;
                }
            }
        });
        Owner { child, lines }
    }

    /// Spawns the child and waits until its server accepts connections.
    #[track_caller]
    pub(crate) fn start(data: &Path) -> Owner {
        let owner = Owner::spawn(data);
        owner.wait_for("OWNS");
        owner
    }

    /// Waits for an output line starting with `prefix` and returns the remainder.
    #[track_caller]
    pub(crate) fn wait_for(&self, prefix: &str) -> String {
        loop {
            let line = self.lines.recv_timeout(START_TIMEOUT);
            let line = line.unwrap_or_else(|err| panic!("no line {prefix}: {err}"));
            if let Some(rest) = line.strip_prefix(prefix) {
                return rest.trim().to_owned();
            }
        }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn kill(mut self) {
        self.child.kill().expect("kill child");
        self.child.wait().expect("wait for child");
    }

    /// Shuts the child down cleanly and returns the name of its `Stopped` variant.
    #[track_caller]
    pub(crate) fn finish(mut self) -> String {
        drop(self.child.stdin.take());
        let stopped = self.wait_for("STOPPED");
        self.child.wait().expect("clean completion");
        stopped
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        // Usually the child has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Entry point of the child process, selected by name in [`Owner::spawn`].
#[test]
#[ignore = "child process"]
fn child_main() {
    let Some(data) = std::env::var_os(DATA_DIR_VARIABLE) else {
        return;
    };
    let mut output = std::io::stdout();
    let mut report = |line: &str| {
        // The test harness leaves its own line unterminated.
        writeln!(output, "\n{line}").expect("write to parent");
        output.flush().expect("write to parent");
    };
    let config = EmbeddedConfig::new(PathBuf::from(data), installations());
    let mut cluster = EmbeddedPostgres::open(config).expect("lock data directory");
    report("TAKEN");
    let started = cluster.start(&mut |progress| {
        match progress {
            Progress::Phase(text) => report(&format!("STEP {text}")),
            Progress::Initdb(line) => report(&format!("STEP initdb: {line}")),
            Progress::Waiting => {}
        }
        ControlFlow::Continue(())
    });
    report(&format!("OWNS {:?}", started.expect("successful start")));
    let mut rest = Vec::new();
    std::io::stdin().read_to_end(&mut rest).expect("read stdin");
    report(&format!("STOPPED {:?}", cluster.stop(STOP_TIMEOUT)));
}
