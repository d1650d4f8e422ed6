//! Server processes under test. Servers in a comparison share one core, so all but the one being
//! measured are suspended.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use queen_config::{Topology, read_system_file};
use rustix::process::{Pid, Signal, kill_process};

use crate::LoadError;
use crate::pin::{start_on, usable_cpus};
use crate::report::Report;

const START_TIMEOUT: Duration = Duration::from_secs(20);

const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// The CPUs of the servers and of the load generator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cpus {
    pub server: usize,
    pub load: usize,
}

/// A child process that is killed on drop.
#[derive(Debug)]
pub struct Server {
    child: Child,
    pub address: SocketAddr,
}

impl Cpus {
    /// Defaults to the first available CPU for servers and, for the generator, the first on another
    /// physical core.
    pub fn choose(server: Option<usize>, load: Option<usize>) -> Result<Cpus, LoadError> {
        let usable = usable_cpus();
        let first = *usable
            .first()
            .ok_or_else(|| LoadError::other("could not determine the available CPUs"))?;
        let topology = Topology::read(&usable, &read_system_file);
        let apart_from = |taken: usize| {
            let others = usable.iter().copied().filter(|&cpu| cpu != taken);
            others.min_by_key(|&cpu| topology.share_core(cpu, taken)).unwrap_or(first)
        };
        let server = server.or(load.map(apart_from)).unwrap_or(first);
        let cpus = Cpus { server, load: load.unwrap_or(apart_from(server)) };
        if topology.share_core(cpus.server, cpus.load) {
            eprintln!(
                "warning: the servers and the generator share one core; results are unreliable"
            );
        }
        Ok(cpus)
    }
}

impl Server {
    /// Starts a broker or null responder on the server CPU, without a database.
    pub fn start(command: &mut Command, io: &str, cpus: Cpus) -> Result<Server, LoadError> {
        without_database(command, io);
        start_on(&[cpus.server], cpus.load, || Server::spawn(command))
    }

    /// Starts a broker with one pinned shard and no database. `settings` are environment variables;
    /// an inherited `QUEEN_SPIN_US` is ignored.
    pub fn one_shard(
        broker: &Path,
        io: &str,
        cpus: Cpus,
        settings: &[(&str, String)],
    ) -> Result<Server, LoadError> {
        let mut command = Command::new(broker);
        without_database(&mut command, io)
            .env("QUEEN_SHARDS", "1")
            .env("QUEEN_PIN", cpus.server.to_string())
            .env_remove("QUEEN_SPIN_US")
            .envs(settings.iter().cloned());
        // The broker's other threads are idle during the measurement, so they can share the
        // generator's CPU.
        let cores = [cpus.server, cpus.load];
        start_on(&cores, cpus.load, || Server::spawn(&mut command))
    }

    /// Starts a broker on a free port with this thread's affinity, and waits until it accepts
    /// connections.
    pub fn spawn(command: &mut Command) -> Result<Server, LoadError> {
        let address = free_address()?;
        command
            .env("PORT", address.port().to_string())
            .env("QUEEN_BIND_ADDR", address.ip().to_string());
        Server::spawn_at(address, command)
    }

    /// Starts a server that is configured to listen on `address`. Fails if it exits or does not
    /// accept connections within 20 s.
    pub fn spawn_at(address: SocketAddr, command: &mut Command) -> Result<Server, LoadError> {
        let started = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let mut server = Server { child: started?, address };
        if let Err(error) = server.wait_until_up() {
            // Shut down gracefully so that an embedded PostgreSQL stops too.
            server.shut_down();
            return Err(error);
        }
        Ok(server)
    }

    fn wait_until_up(&mut self) -> Result<(), LoadError> {
        let started = Instant::now();
        loop {
            if let Some(status) = self.child.try_wait()? {
                return Err(std::io::Error::other(format!(
                    "the server exited during startup: {status}"
                ))
                .into());
            }
            match TcpStream::connect(self.address) {
                Ok(_) => return Ok(()),
                Err(error) if started.elapsed() > START_TIMEOUT => return Err(error.into()),
                Err(_) => std::thread::sleep(Duration::from_millis(5)),
            }
        }
    }

    /// Waits for a broker to connect to its database, which can happen after it starts listening.
    pub fn wait_until_healthy(&self) -> Result<(), LoadError> {
        let started = Instant::now();
        while !crate::control::is_healthy(self.address)? {
            if started.elapsed() > START_TIMEOUT {
                return Err(LoadError::other("timed out waiting for a healthy broker"));
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Resumes the server for the duration of `run`. Fails if any operation failed.
    pub fn measure(
        &self,
        run: impl FnOnce(SocketAddr) -> Result<Report, LoadError>,
    ) -> Result<Report, LoadError> {
        self.resume()?;
        let report = run(self.address);
        self.suspend()?;
        report?.ensure_success()
    }

    pub fn suspend(&self) -> Result<(), LoadError> {
        self.signal(Signal::STOP)
    }

    pub fn resume(&self) -> Result<(), LoadError> {
        self.signal(Signal::CONT)
    }

    /// Sends SIGTERM and waits up to 20 s for the process to exit.
    pub fn shut_down(&mut self) {
        let signalled = self.resume().and_then(|()| self.signal(Signal::TERM));
        let started = Instant::now();
        while signalled.is_ok() && started.elapsed() < STOP_TIMEOUT {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the resident set size (`VmRSS` in proc(5)).
    pub fn resident_bytes(&self) -> Result<u64, LoadError> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.child.id()))?;
        let value = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = value.and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok());
        let kib = kib.ok_or_else(|| LoadError::other("no VmRSS in the server's /proc status"))?;
        Ok(kib * 1024)
    }

    /// Returns the user and system time of all threads (`utime` and `stime` in proc(5)).
    pub fn cpu_time(&self) -> Result<Duration, LoadError> {
        const CLOCK_TICK: Duration = Duration::from_millis(10);
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.child.id()))?;
        let after_name = stat.rsplit(')').next().unwrap_or_default().split_whitespace();
        Ok(CLOCK_TICK * after_name.skip(11).take(2).flat_map(str::parse::<u32>).sum::<u32>())
    }

    fn signal(&self, signal: Signal) -> Result<(), LoadError> {
        kill_process(Pid::from_child(&self.child), signal)
            .map_err(|error| std::io::Error::from(error).into())
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

fn without_database<'a>(command: &'a mut Command, io: &str) -> &'a mut Command {
    command.env("QUEEN_IO", io).env("QUEEN_DURABLE", "off").env("QUEEN_LOG", "warn")
}

/// Prints the end of a broker's log to stderr, to help diagnose a failed run.
pub fn print_log_tail(log: &Path) {
    const TAIL_LINES: usize = 20;
    let text = fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    for line in &lines[lines.len().saturating_sub(TAIL_LINES)..] {
        eprintln!("broker: {line}");
    }
}

/// Returns a loopback address with a currently unused port.
pub fn free_address() -> Result<SocketAddr, LoadError> {
    Ok(TcpListener::bind("127.0.0.1:0")?.local_addr()?)
}
