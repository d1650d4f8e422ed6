//! Records whether a data directory or a spool belongs to an embedded or an external database.
//!
//! The record is the name of an empty file. It can therefore be changed atomically, on a full disk,
//! and by the directory's owner even if root has created it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{MetadataExt, fchown};
use std::path::{Path, PathBuf};

#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum DatabaseKind {
    Embedded,
    External,
}

impl DatabaseKind {
    /// Returns `None` if `dir` is new, unreadable, or from a release that kept no record.
    pub fn recorded_in(dir: &Path) -> Option<DatabaseKind> {
        let kinds = [DatabaseKind::External, DatabaseKind::Embedded];
        kinds.into_iter().find(|kind| kind.record_path(dir).exists())
    }

    pub fn record_path(self, dir: &Path) -> PathBuf {
        dir.join(format!("uses-{self}-database"))
    }

    /// Durably replaces the record of the existing directory `dir`.
    pub fn record_in(self, dir: &Path) -> io::Result<()> {
        let path = self.record_path(dir);
        match DatabaseKind::recorded_in(dir) {
            Some(kind) if kind == self => return Ok(()),
            Some(kind) => fs::rename(kind.record_path(dir), path)?,
            None => {
                let file = File::create_new(path)?;
                let owner = fs::metadata(dir)?;
                // Only root may do this, and the record works with any owner.
                let _ = fchown(file, Some(owner.uid()), Some(owner.gid()));
            }
        }
        File::open(dir)?.sync_all()
    }

    /// Checks that the messages of the spool in `dir` may be replayed into this kind of database.
    ///
    /// # Errors
    /// The problem and its remedies, for operators.
    pub fn check_spool(self, dir: &Path) -> Result<(), String> {
        let Some(owner) = DatabaseKind::recorded_in(dir).filter(|kind| *kind != self) else {
            return Ok(());
        };
        let remedy = match owner {
            DatabaseKind::External => "set DATABASE_URL or PG_HOST",
            DatabaseKind::Embedded => "unset DATABASE_URL and the PG_* settings",
        };
        Err(format!(
            "the spool in {} has pending messages for an {owner} database; {remedy} until they are \
             replayed, or move the spool away. If the {self} database was restored from that one, \
             delete {}",
            dir.display(),
            owner.record_path(dir).display()
        ))
    }
}
