//! Chooses the OS user for PostgreSQL, which cannot run as root, and runs commands as that user.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use super::error::EmbeddedError;

/// Tried in order when the broker runs as root.
const UNPRIVILEGED_USERS: [&str; 2] = ["postgres", "nobody"];

const PASSWD_PATH: &str = "/etc/passwd";

/// Variables passed on to PostgreSQL. Others, such as `PGDATA` and `LC_*`, could alter its
/// behavior.
const INHERITED_ENV: [&str; 4] = ["PATH", "TZ", "TZDIR", "LD_LIBRARY_PATH"];

/// An OS user that PostgreSQL can run as.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Account {
    /// The user name, or the UID if it has none.
    pub(super) name: String,
    pub(super) uid: u32,
    gid: u32,
    /// Whether the broker is root and must switch child processes to this user.
    drop_privileges: bool,
}

impl Account {
    /// Returns the current user unless that is root. Root uses `owner` (UID, GID), which must not be
    /// root, then `postgres`, then `nobody`.
    pub(super) fn choose(owner: Option<(u32, u32)>) -> Result<Account, EmbeddedError> {
        let uid = rustix::process::geteuid().as_raw();
        let passwd = fs::read_to_string(PASSWD_PATH).unwrap_or_default();
        if uid != 0 {
            return Ok(Account {
                name: user_name(&passwd, uid),
                uid,
                gid: rustix::process::getegid().as_raw(),
                drop_privileges: false,
            });
        }
        choose_for_root(&passwd, owner).ok_or(EmbeddedError::NoAccount)
    }

    /// Builds a command that runs as this user, in its own process group so that Ctrl-C does not
    /// reach it.
    pub(super) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        command.env_clear().stdin(Stdio::null()).process_group(0);
        // The user may have no access to the broker's working directory.
        command.current_dir("/");
        for name in INHERITED_ENV {
            if let Some(value) = std::env::var_os(name) {
                command.env(name, value);
            }
        }
        // Errors are recognized by their English messages.
        command.env("LC_ALL", "C");
        if self.drop_privileges {
            // This also drops supplementary groups.
            command.uid(self.uid).gid(self.gid);
        }
        command
    }

    /// Returns a passwd(5) line for this user, if `/etc/passwd` has none.
    pub(super) fn missing_passwd_entry(&self) -> Option<String> {
        let Account { name, uid, gid, .. } = self;
        (*name == uid.to_string()).then(|| format!("queen:x:{uid}:{gid}::/:/bin/false\n"))
    }

    pub(super) fn spawn_error(&self, program: &Path, err: std::io::Error) -> EmbeddedError {
        EmbeddedError::SpawnFailed { program: program.to_owned(), account: self.name.clone(), err }
    }

    /// Makes this user the owner of `path`, without following symlinks.
    pub(super) fn chown(&self, path: &Path) -> std::io::Result<()> {
        if self.drop_privileges {
            std::os::unix::fs::lchown(path, Some(self.uid), Some(self.gid))?;
        }
        Ok(())
    }

    /// Makes this user the owner of `file` if root owns it. Any other owner is kept, because the
    /// service may run as that user.
    pub(super) fn chown_file(&self, file: &fs::File) -> std::io::Result<()> {
        if self.drop_privileges && file.metadata()?.uid() == 0 {
            std::os::unix::fs::fchown(file, Some(self.uid), Some(self.gid))?;
        }
        Ok(())
    }

    /// Returns the topmost ancestor of `dir` that this user cannot enter. It tries running
    /// `program` there, because mode bits do not account for ACLs and file system rules.
    pub(super) fn find_inaccessible_ancestor(
        &self,
        dir: &Path,
        program: &Path,
    ) -> Result<Option<PathBuf>, EmbeddedError> {
        let runs_in = |dir: &Path| {
            let mut command = self.command(program);
            command.arg("--version").current_dir(dir);
            command.stdout(Stdio::null()).stderr(Stdio::null());
            command.status().map(|_| ())
        };
        runs_in(Path::new("/")).map_err(|err| self.spawn_error(program, err))?;
        if runs_in(dir).is_ok() {
            return Ok(None);
        }
        let mut ancestors: Vec<&Path> = dir.ancestors().collect();
        ancestors.reverse();
        let blocked_at = ancestors.into_iter().find(|ancestor| runs_in(ancestor).is_err());
        Ok(blocked_at.map(Path::to_owned))
    }
}

fn choose_for_root(passwd: &str, owner: Option<(u32, u32)>) -> Option<Account> {
    if let Some((uid, gid)) = owner {
        return Some(Account { name: user_name(passwd, uid), uid, gid, drop_privileges: true });
    }
    UNPRIVILEGED_USERS
        .iter()
        .find_map(|name| entries(passwd).find(|user| user.name == *name && user.uid != 0))
}

/// Parses passwd(5) into the accounts that root can switch to, skipping malformed lines.
fn entries(passwd: &str) -> impl Iterator<Item = Account> {
    passwd.lines().filter_map(|line| {
        let mut fields = line.split(':');
        Some(Account {
            name: fields.next()?.to_owned(),
            uid: fields.nth(1)?.parse().ok()?,
            gid: fields.next()?.parse().ok()?,
            drop_privileges: true,
        })
    })
}

fn user_name(passwd: &str, uid: u32) -> String {
    let user = entries(passwd).find(|user| user.uid == uid);
    user.map_or_else(|| uid.to_string(), |user| user.name)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/:/bin/bash\n# broken\nnobody:x:65534:65533:nobody:/:\n\
                              ada:x:1000:1001::/:/bin/sh\npostgres:x:101:104:PostgreSQL:/:/bin/bash\n";

    #[test]
    fn root_prefers_postgres_user() {
        let chosen = choose_for_root(PASSWD, None).unwrap();
        assert_eq!((chosen.name.as_str(), chosen.uid, chosen.gid), ("postgres", 101, 104));
        let without = PASSWD.replace("postgres:x", "mysql:x");
        let chosen = choose_for_root(&without, None).unwrap();
        assert_eq!((chosen.name.as_str(), chosen.uid, chosen.gid), ("nobody", 65534, 65533));
        assert_eq!(choose_for_root("root:x:0:0::/:/bin/sh", None), None);
    }

    #[test]
    fn root_uses_the_owner() {
        let chosen = choose_for_root(PASSWD, Some((1000, 1001))).unwrap();
        assert_eq!((chosen.name.as_str(), chosen.uid, chosen.gid), ("ada", 1000, 1001));
        let chosen = choose_for_root(PASSWD, Some((4711, 7))).unwrap();
        assert_eq!((chosen.name.as_str(), chosen.uid), ("4711", 4711));
    }
}
