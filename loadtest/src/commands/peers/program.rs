//! Locates the Redis and NATS server executables, installing Debian's packages if necessary.

use std::env;
use std::ffi::OsStr;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::geteuid;

use queen_loadtest::LoadError;

/// A server executable.
#[derive(Clone, Debug)]
pub(crate) struct Program {
    path: PathBuf,
    /// Overrides `argv[0]`.
    name: Option<&'static str>,
    /// First line of the `--version` output.
    pub(crate) version: String,
}

impl Program {
    /// Finds Redis at `explicit_path` or on `PATH`. Fails if it is missing and cannot be installed.
    pub(crate) fn redis(explicit_path: Option<&Path>) -> Result<Program, LoadError> {
        if let Some(path) = explicit_path {
            return Program::at(path, None);
        }
        if let Some(found) = installed_redis() {
            return Ok(found);
        }
        // Unlike redis-server, this package does not start a system service.
        let installed = install_packages(&["redis-tools"]);
        installed_redis()
            .ok_or_else(|| install_error("Redis", "redis-server", "--redis-server", installed))
    }

    /// Finds NATS at `explicit_path` or on `PATH`. Fails if it is missing and cannot be installed.
    pub(crate) fn nats(explicit_path: Option<&Path>) -> Result<Program, LoadError> {
        if let Some(path) = explicit_path {
            return Program::at(path, None);
        }
        if let Some(found) = installed_nats() {
            return Ok(found);
        }
        let installed = install_packages(&["nats-server"]);
        installed_nats()
            .ok_or_else(|| install_error("NATS", "nats-server", "--nats-server", installed))
    }

    fn at(path: &Path, name: Option<&'static str>) -> Result<Program, LoadError> {
        let mut program = Program { path: path.to_owned(), name, version: String::new() };
        let output = program.command().arg("--version").output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let line = text.lines().next().unwrap_or_default().trim();
        if !output.status.success() || !line.contains("server") {
            let shown = path.display();
            return Err(LoadError::other(format!(
                "{shown} is not a server executable; --version printed: {line}"
            )));
        }
        // Drop Redis's build details.
        let version = line.split(" sha=").next().unwrap_or(line);
        version.clone_into(&mut program.version);
        Ok(program)
    }

    pub(crate) fn command(&self) -> Command {
        let mut command = Command::new(&self.path);
        if let Some(name) = self.name {
            command.arg0(name);
        }
        command
    }
}

/// Redis is a multi-call binary. Debian's redis-tools ships it as `redis-check-rdb`, which runs the
/// server when `argv[0]` is `redis-server`.
fn installed_redis() -> Option<Program> {
    let server = in_path("redis-server").map(|path| (path, None));
    let checker = || in_path("redis-check-rdb").map(|path| (path, Some("redis-server")));
    let (path, name) = server.or_else(checker)?;
    Program::at(&path, name).ok()
}

fn installed_nats() -> Option<Program> {
    // Debian installs it in /usr/sbin, which is usually only on root's PATH.
    let path = in_path("nats-server").unwrap_or_else(|| "/usr/sbin/nats-server".into());
    Program::at(&path, None).ok()
}

fn in_path(name: &str) -> Option<PathBuf> {
    let dirs = env::var_os("PATH")?;
    let mut paths = env::split_paths(&dirs).map(|dir| dir.join(name));
    paths.find(|path| path.is_file())
}

fn install_packages(names: &[&str]) -> Result<(), LoadError> {
    run_installer(&mut as_root("apt-get", &["update"]))?;
    let mut arguments = vec!["install", "-y", "--no-install-recommends"];
    arguments.extend(names);
    run_installer(&mut as_root("apt-get", &arguments))
}

fn as_root(program: &str, arguments: &[&str]) -> Command {
    let mut command = if geteuid().is_root() {
        Command::new(program)
    } else {
        let mut sudo = Command::new("sudo");
        // Fail instead of prompting for a password in unattended runs.
        sudo.args(["--non-interactive", program]);
        sudo
    };
    command.args(arguments);
    command.env("DEBIAN_FRONTEND", "noninteractive");
    command
}

/// Runs a command with its output redirected to stderr, because stdout carries the report.
fn run_installer(command: &mut Command) -> Result<(), LoadError> {
    let words: Vec<&OsStr> =
        std::iter::once(command.get_program()).chain(command.get_args()).collect();
    let text = words.join(OsStr::new(" ")).display().to_string();
    eprintln!("installing: {text}");
    let output = Stdio::from(io::stderr().as_fd().try_clone_to_owned()?);
    let failed = |why: String| LoadError::other(format!("`{text}` failed: {why}"));
    match command.stdin(Stdio::null()).stdout(output).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(failed(status.to_string())),
        Err(error) => Err(failed(error.to_string())),
    }
}

fn install_error(
    peer: &str,
    program: &str,
    flag: &str,
    installed: Result<(), LoadError>,
) -> LoadError {
    let why = match installed {
        Ok(()) => format!("the package contains no working {program}"),
        Err(error) => error.to_string(),
    };
    LoadError::other(format!(
        "could not install {peer} ({why}); put {program} on PATH or pass its location with {flag}"
    ))
}
