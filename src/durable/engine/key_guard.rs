//! Keeps a broker without the cluster's encryption key from storing payloads.
//!
//! The database has the key's fingerprint, and an engine keeps a connection only if its key matches.
//! No leader therefore lacks the key. The spool is used without a connection, so the broker keeps a
//! copy of the fingerprint on its disk, which decides until the database can be asked.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::storage::cipher::{KeyFingerprint, PayloadCipher};
use crate::storage::{ClusterKey, KeyRefusal, Storage};
use queen_postgres::DbError;

/// The copy is the rest of an empty file's name, so that it can change atomically on a full disk.
const FILE_PREFIX: &str = "encryption-key-";
const NO_KEY: &str = "none";

const UNCONFIRMED: &str = "the broker cannot spool them until the database has confirmed that \
                           QUEEN_ENCRYPTION_KEY matches the cluster's; retry, or use another broker";

/// Shared by the engines of all log groups.
#[derive(Debug)]
pub struct KeyGuard {
    own: Option<KeyFingerprint>,
    /// The keys that the operator has declared old, and which `own` may therefore replace.
    replaceable: Vec<KeyFingerprint>,
    dir: PathBuf,
    may_spool: AtomicBool,
}

impl KeyGuard {
    /// `lost` are old keys that `cipher` does not have. The copy of the fingerprint is in `dir`.
    pub fn new(cipher: &PayloadCipher, lost: &[KeyFingerprint], dir: PathBuf) -> KeyGuard {
        let own = cipher.fingerprint();
        KeyGuard {
            own,
            replaceable: cipher.old_fingerprints().chain(lost.iter().copied()).collect(),
            // Any key keeps plain text off the disk, and a wrong one can be listed as old later.
            may_spool: AtomicBool::new(own.is_some() || read_copy(&dir) == ClusterKey::Absent),
            dir,
        }
    }

    /// Checks the key of a broker that is about to start without the database.
    ///
    /// # Errors
    /// The problem and its remedies, for operators.
    pub fn check_copy(&self) -> Result<(), String> {
        match read_copy(&self.dir) {
            ClusterKey::Present(key) if !self.knows(key) => Err(format!(
                "the database is unavailable, and according to {}, {}",
                path_of(&self.dir, Some(key)).display(),
                with_remedy(&KeyRefusal::OtherKey(key))
            )),
            _ => Ok(()),
        }
    }

    /// Fails if a spooled payload might be plain text in a cluster that has a key.
    pub(super) fn check_spooling(&self) -> Result<(), &'static str> {
        if self.may_spool.load(Ordering::Relaxed) { Ok(()) } else { Err(UNCONFIRMED) }
    }

    /// Checks the key on a new connection, which must be closed unless the result is `Ok(None)`.
    pub(super) fn admit(
        &self,
        storage: &mut Storage,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Option<KeyRefusal>, DbError> {
        let stored = storage.cluster_key()?;
        // Without this check, a wrong key at the upgrade would become the cluster's.
        let sampled = match stored {
            ClusterKey::Unknown => storage.sample_keys(keep_waiting)?,
            _ => Vec::new(),
        };
        let refusal = match sampled.first() {
            Some(&key) if !sampled.iter().any(|&key| self.knows(key)) => {
                Some(KeyRefusal::OtherKey(key))
            }
            _ => storage.use_key(self.own, &self.replaceable, keep_waiting)?,
        };
        self.may_spool.store(refusal.is_none(), Ordering::Relaxed);
        let current = match &refusal {
            None => ClusterKey::from(self.own),
            Some(KeyRefusal::OtherKey(key)) => ClusterKey::Present(*key),
            Some(_) => stored,
        };
        if refusal.is_none() && stored != current && stored != ClusterKey::Unknown {
            tracing::info!(from = ?stored, to = ?current, "the cluster's encryption key has changed");
        }
        if let Err(err) = write_copy(&self.dir, current) {
            tracing::warn!(%err, dir = %self.dir.display(), "cannot record the encryption key's fingerprint");
        }
        Ok(refusal)
    }

    fn knows(&self, key: KeyFingerprint) -> bool {
        self.own == Some(key) || self.replaceable.contains(&key)
    }
}

/// Describes a refusal to the operator.
pub(super) fn with_remedy(refusal: &KeyRefusal) -> String {
    let remedy = match refusal {
        KeyRefusal::OtherKey(key) => format!(
            "set it to the key with the fingerprint {key}. To replace that key or give it up, add \
             it to QUEEN_OLD_ENCRYPTION_KEYS. If it is lost, add its fingerprint instead"
        ),
        KeyRefusal::InUse => {
            "use their setting, or stop all of them before you add, replace or give up the key"
                .to_owned()
        }
        KeyRefusal::EncryptedQueue(queue) => format!(
            "start with a key, which may be a new one. To give it up, first turn that option off \
             for {queue:?} and all other queues"
        ),
    };
    format!("{refusal}; {remedy}")
}

fn path_of(dir: &Path, key: Option<KeyFingerprint>) -> PathBuf {
    let name = key.map_or(NO_KEY.to_owned(), |key| key.to_string());
    dir.join(format!("{FILE_PREFIX}{name}"))
}

/// There are several only if brokers share the directory, or if an operator has added one.
fn list_copies(dir: &Path) -> Vec<Option<KeyFingerprint>> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let parse = |entry: fs::DirEntry| match entry.file_name().to_str()?.strip_prefix(FILE_PREFIX)? {
        NO_KEY => Some(None),
        text => KeyFingerprint::parse(text).map(Some),
    };
    entries.filter_map(parse).collect()
}

fn read_copy(dir: &Path) -> ClusterKey {
    // A key takes precedence over none.
    list_copies(dir).into_iter().max().map_or(ClusterKey::Unknown, ClusterKey::from)
}

fn write_copy(dir: &Path, key: ClusterKey) -> io::Result<()> {
    let mut copies = list_copies(dir);
    let wanted = match key {
        ClusterKey::Unknown => None,
        ClusterKey::Absent => Some(None),
        ClusterKey::Present(key) => Some(Some(key)),
    };
    if copies == wanted.as_slice() {
        return Ok(());
    }
    if let Some(wanted) = wanted.filter(|wanted| !copies.contains(wanted)) {
        match copies.pop() {
            Some(copy) => fs::rename(path_of(dir, copy), path_of(dir, wanted))?,
            None => {
                fs::create_dir_all(dir)?;
                File::create(path_of(dir, wanted))?;
            }
        }
    }
    for copy in copies.into_iter().filter(|&copy| Some(copy) != wanted) {
        fs::remove_file(path_of(dir, copy))?;
    }
    File::open(dir)?.sync_all()
}
