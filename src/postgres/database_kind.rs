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
    /// Records that the spool in `spool_dir` is for this kind of database.
    pub fn record_in(self, spool_dir: &Path) -> io::Result<()> {
        KindRecord::of_spool(spool_dir).write(self)
    }

    /// Checks that the messages of the spool in `dir` may be replayed into this kind of database.
    ///
    /// # Errors
    /// The problem and its remedies, for operators.
    pub fn check_spool(self, dir: &Path) -> Result<(), String> {
        let record = KindRecord::of_spool(dir);
        let Some(owner) = record.read().filter(|kind| *kind != self) else {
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
            record.path(owner).display()
        ))
    }
}

/// Checks that the messages of the spool in `dir` may be replayed into an embedded database that
/// has yet to be created. Without a record, they are presumably for a database that exists.
///
/// # Errors
/// The problem and its remedies, for operators.
pub fn check_spool_for_new_cluster(dir: &Path) -> Result<(), String> {
    let record = KindRecord::of_spool(dir);
    if record.read().is_some() {
        return Ok(());
    }
    Err(format!(
        "the spool in {} has pending messages, but there is no embedded database; set DATABASE_URL \
         or PG_HOST, or run `queen restore`. To replay them into an empty database, create the file \
         {}",
        dir.display(),
        record.path(DatabaseKind::Embedded).display()
    ))
}

/// The two records have different names, because the spool may be directly in the data directory.
pub(crate) struct KindRecord<'a> {
    dir: &'a Path,
    prefix: &'static str,
}

impl KindRecord<'_> {
    pub(crate) fn of_data_dir(dir: &Path) -> KindRecord<'_> {
        KindRecord { dir, prefix: "uses" }
    }

    fn of_spool(dir: &Path) -> KindRecord<'_> {
        KindRecord { dir, prefix: "spooled-for" }
    }

    /// Returns `None` if the directory is new, unreadable, or from a release that kept no record.
    pub(crate) fn read(&self) -> Option<DatabaseKind> {
        let kinds = [DatabaseKind::External, DatabaseKind::Embedded];
        kinds.into_iter().find(|&kind| self.path(kind).exists())
    }

    pub(crate) fn path(&self, kind: DatabaseKind) -> PathBuf {
        self.dir.join(format!("{}-{kind}-database", self.prefix))
    }

    /// Durably replaces the record. The directory must exist.
    pub(crate) fn write(&self, kind: DatabaseKind) -> io::Result<()> {
        match self.read() {
            Some(recorded) if recorded == kind => return Ok(()),
            Some(recorded) => fs::rename(self.path(recorded), self.path(kind))?,
            None => {
                let file = File::create_new(self.path(kind))?;
                let owner = fs::metadata(self.dir)?;
                // Only root may do this, and the record works with any owner.
                let _ = fchown(file, Some(owner.uid()), Some(owner.gid()));
            }
        }
        File::open(self.dir)?.sync_all()
    }
}
