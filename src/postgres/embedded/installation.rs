//! Finds the PostgreSQL servers and client tools that are installed on this machine.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::error::EmbeddedError;

const REQUIRED_BINARIES: [&str; 2] = ["initdb", "postgres"];
const CLIENT_BINARIES: [&str; 3] = ["pg_dump", "pg_restore", "psql"];

/// Per-version locations, as (parent directory, subdirectory prefix, path to the binaries).
const VERSIONED_DIRS: [(&str, &str, &str); 5] = [
    // Debian, Ubuntu.
    ("/usr/lib/postgresql", "", "bin"),
    // PGDG packages for the Red Hat family.
    ("/usr", "pgsql-", "bin"),
    // SUSE.
    ("/usr/lib", "postgresql", "bin"),
    // Alpine.
    ("/usr/libexec", "postgresql", ""),
    // Homebrew.
    ("/opt/homebrew/opt", "postgresql", "bin"),
];

/// Locations without a version in the path.
const FIXED_DIRS: [&str; 4] =
    ["/usr/local/pgsql/bin", "/opt/homebrew/bin", "/usr/local/bin", "/usr/bin"];

/// A directory containing `initdb` and `postgres`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installation {
    dir: PathBuf,
    version: u32,
}

impl Installation {
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The major version.
    pub fn version(&self) -> u32 {
        self.version
    }

    pub(super) fn initdb(&self) -> PathBuf {
        self.dir.join("initdb")
    }

    pub(super) fn postgres(&self) -> PathBuf {
        self.dir.join("postgres")
    }

    /// Checks the binaries in `dir` and queries their version. The error is the name of the missing
    /// or broken binary.
    fn from_dir(dir: &Path) -> Result<Installation, &'static str> {
        for program in REQUIRED_BINARIES {
            if !dir.join(program).is_file() {
                return Err(program);
            }
        }
        // Resolve symlinks, because the binaries locate their support files relative to themselves.
        let postgres = fs::canonicalize(dir.join("postgres")).map_err(|_| "postgres")?;
        let real = postgres.parent().unwrap_or(dir);
        let dir = if real.join("initdb").is_file() { real } else { dir };
        let version = query_version(&postgres).ok_or("postgres")?;
        Ok(Installation { dir: dir.to_owned(), version })
    }
}

/// Searches `bin_dir` (`QUEEN_PG_BIN`) if given. Otherwise lists the installation reported by
/// `pg_config`, then those in standard locations, newest first. The list may be empty.
///
/// # Errors
/// Fails if `bin_dir` does not contain working binaries.
pub fn find_installations(bin_dir: Option<&Path>) -> Result<Vec<Installation>, EmbeddedError> {
    if let Some(dir) = bin_dir {
        return match Installation::from_dir(dir) {
            Ok(installation) => Ok(vec![installation]),
            Err(program) => Err(EmbeddedError::BinaryNotFound { dir: dir.to_owned(), program }),
        };
    }
    let configured = pg_config_bin_dir();
    Ok(search(configured.as_deref(), &standard_locations(Path::new("/"))))
}

/// A directory containing `pg_dump`, `pg_restore` and `psql`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientTools {
    pub dir: PathBuf,
    /// The major version.
    pub version: u32,
}

/// Lists the client tools in `bin_dir` (`QUEEN_PG_BIN`), the directory reported by `pg_config`, the
/// standard locations and the `PATH`. Returns the first of each major version, oldest version first.
pub fn find_client_tools(bin_dir: Option<&Path>) -> Vec<ClientTools> {
    // The `PATH` comes last, because Debian's wrappers there choose a version on every run.
    let path = std::env::var_os("PATH").unwrap_or_default();
    let dirs = (bin_dir.map(Path::to_owned).into_iter())
        .chain(pg_config_bin_dir())
        .chain(standard_locations(Path::new("/")))
        .chain(std::env::split_paths(&path));
    let mut found: Vec<ClientTools> = dirs
        .filter(|dir| CLIENT_BINARIES.iter().all(|program| dir.join(program).is_file()))
        .filter_map(|dir| Some(ClientTools { version: query_version(&dir.join("pg_dump"))?, dir }))
        .collect();
    found.sort_by_key(|tools| tools.version);
    found.dedup_by_key(|tools| tools.version);
    found
}

fn search(configured: Option<&Path>, locations: &[PathBuf]) -> Vec<Installation> {
    let mut found: Vec<Installation> =
        locations.iter().filter_map(|location| Installation::from_dir(location).ok()).collect();
    // A stable sort keeps the search order among equal versions.
    found.sort_by_key(|installation| std::cmp::Reverse(installation.version));
    if let Some(installation) = configured.and_then(|dir| Installation::from_dir(dir).ok()) {
        found.insert(0, installation);
    }
    let mut distinct: Vec<Installation> = Vec::new();
    for installation in found {
        if !distinct.contains(&installation) {
            distinct.push(installation);
        }
    }
    distinct
}

/// Returns the standard locations that exist under `root`.
fn standard_locations(root: &Path) -> Vec<PathBuf> {
    let below = |location: &str| root.join(location.trim_start_matches('/'));
    let mut locations = Vec::new();
    for (parent, prefix, rest) in VERSIONED_DIRS {
        let Ok(entries) = fs::read_dir(below(parent)) else {
            continue;
        };
        for entry in entries.flatten() {
            if entry.file_name().to_string_lossy().starts_with(prefix) {
                locations.push(entry.path().join(rest));
            }
        }
    }
    locations.extend(FIXED_DIRS.iter().map(|location| below(location)));
    locations.retain(|location| location.is_dir());
    locations
}

fn pg_config_bin_dir() -> Option<PathBuf> {
    let output = capture_stdout(Command::new("pg_config").arg("--bindir"))?;
    let dir = output.trim();
    (!dir.is_empty()).then(|| PathBuf::from(dir))
}

/// A command that inherits no `PG*` variable. libpq and Debian's wrappers read dozens that the
/// broker ignores, and that select another server, login, TLS mode or version.
pub fn tool_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.as_encoded_bytes().starts_with(b"PG") {
            command.env_remove(name);
        }
    }
    command
}

fn query_version(program: &Path) -> Option<u32> {
    parse_version(&capture_stdout(tool_command(program).arg("--version"))?)
}

/// Returns `None` if the command fails.
fn capture_stdout(command: &mut Command) -> Option<String> {
    let output = command.stdin(Stdio::null()).output().ok()?;
    let text = output.status.success().then_some(output.stdout)?;
    String::from_utf8(text).ok()
}

/// The major version in a line such as `postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)`.
fn parse_version(line: &str) -> Option<u32> {
    let (_, rest) = line.split_once("(PostgreSQL) ")?;
    let digits = rest.find(|c: char| !c.is_ascii_digit());
    rest[..digits.unwrap_or(rest.len())].parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// Removed on drop.
    struct TempDir(PathBuf);

    impl TempDir {
        fn new() -> TempDir {
            let name = format!("queen-programs-{}", uuid::Uuid::new_v4());
            let path = std::env::temp_dir().join(name);
            fs::create_dir(&path).unwrap();
            TempDir(path)
        }

        fn install(&self, location: &str, version: &str) -> PathBuf {
            let dir = self.0.join(location);
            fs::create_dir_all(&dir).unwrap();
            for program in REQUIRED_BINARIES {
                let path = dir.join(program);
                let text = format!("#!/bin/sh\necho '{program} (PostgreSQL) {version}'\n");
                // A concurrent test's child could inherit a descriptor opened in this process,
                // and executing the script would then fail with ETXTBSY.
                let mut writer = std::process::Command::new("sh");
                writer.args(["-c", r#"printf %s "$0" >"$1""#, &text]).arg(&path);
                assert!(writer.status().unwrap().success());
                fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            }
            dir
        }
    }

    impl Drop for TempDir {
        fn drop(&mut self) {
            fs::remove_dir_all(&self.0).unwrap();
        }
    }

    #[test]
    fn parses_versions() {
        for (line, version) in [
            ("postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n", Some(15)),
            ("postgres (PostgreSQL) 18beta1", Some(18)),
            ("postgres (PostgreSQL) 9", Some(9)),
            ("postgres (PostgreSQL) devel", None),
            ("something else 15", None),
        ] {
            assert_eq!(parse_version(line), version, "{line}");
        }
    }

    #[test]
    fn prefers_pg_config_then_newest() {
        let root = TempDir::new();
        let debian = root.install("usr/lib/postgresql/9/bin", "9.6.1");
        let newest = root.install("usr/lib/postgresql/16/bin", "16.2");
        let red_hat = root.install("usr/pgsql-15/bin", "15.4");
        let built = root.install("usr/local/pgsql/bin", "14.1");
        fs::create_dir_all(root.0.join("usr/lib/postgresql/17/bin")).unwrap();
        let locations = standard_locations(&root.0);
        let dirs =
            |found: Vec<Installation>| Vec::from_iter(found.into_iter().map(|each| each.dir));
        let found = dirs(search(None, &locations));
        let expected = [&newest, &red_hat, &built, &debian];
        assert_eq!(found, expected.map(Clone::clone));
        let found = dirs(search(Some(&built), &locations));
        let expected = [&built, &newest, &red_hat, &debian];
        assert_eq!(found, expected.map(Clone::clone));
    }

    #[test]
    fn only_an_explicit_directory_must_exist() {
        let root = TempDir::new();
        let incomplete = root.install("lonely", "15.1");
        fs::remove_file(incomplete.join("initdb")).unwrap();
        assert_eq!(search(Some(&incomplete), &[]), []);
        let err = find_installations(Some(&incomplete)).unwrap_err().to_string();
        assert!(err.contains("QUEEN_PG_BIN") && err.contains("no initdb"), "{err}");
    }

    #[test]
    fn resolves_symlinks() {
        let root = TempDir::new();
        let real = root.install("real", "15.1");
        let links = root.0.join("links");
        fs::create_dir(&links).unwrap();
        for program in REQUIRED_BINARIES {
            std::os::unix::fs::symlink(real.join(program), links.join(program)).unwrap();
        }
        let found = Installation::from_dir(&links).unwrap();
        assert_eq!(found.dir(), fs::canonicalize(real).unwrap());
        assert_eq!(found.version(), 15);
    }
}
