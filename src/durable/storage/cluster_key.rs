//! Reads and replaces the fingerprint of the cluster's encryption key. `engine::key_guard` calls
//! these methods of [`Storage`] on each new connection of an engine.

use std::time::Duration;

use bytes::Bytes;

use super::cipher::KeyFingerprint;
use super::connection::{COMMIT_TIMEOUT_MS, LOAD_TIMEOUT_MS, Storage};
use crate::types::{HEADER_BYTES, records};
use queen_postgres::DbError;

const TIMEOUT: Duration = Duration::from_millis(LOAD_TIMEOUT_MS);

/// What a database or a data directory says about the cluster's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClusterKey {
    /// It is new, or from a release that stored no fingerprint.
    Unknown,
    Absent,
    Present(KeyFingerprint),
}

impl From<Option<KeyFingerprint>> for ClusterKey {
    fn from(fingerprint: Option<KeyFingerprint>) -> ClusterKey {
        fingerprint.map_or(ClusterKey::Absent, ClusterKey::Present)
    }
}

/// Why a broker may not use the database. The text is shown to clients, so it has no fingerprint
/// and no name.
#[derive(Debug, thiserror::Error)]
pub(crate) enum KeyRefusal {
    #[error("QUEEN_ENCRYPTION_KEY is not the key of this cluster")]
    OtherKey(KeyFingerprint),
    #[error("QUEEN_ENCRYPTION_KEY differs from that of the running brokers")]
    InUse,
    #[error("QUEEN_ENCRYPTION_KEY is not set, but a queue has encryptionEnabled")]
    EncryptedQueue(String),
}

impl Storage {
    pub(crate) fn cluster_key(&mut self) -> Result<ClusterKey, DbError> {
        let sql = "SELECT fingerprint FROM queen.encryption_key";
        let rows = self.query(sql, &[], COMMIT_TIMEOUT_MS)?;
        let Some(row) = rows.first() else {
            return Ok(ClusterKey::Unknown);
        };
        Ok(row.try_get::<_, Option<&str>>(0)?.map(parse_stored).transpose()?.into())
    }

    /// The keys of some stored payloads.
    pub(crate) fn sample_keys(
        &mut self,
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Vec<KeyFingerprint>, DbError> {
        let sql = include_str!("sql/load/encrypted_samples.sql");
        let mut keys = Vec::new();
        for row in self.query_while(sql, &[&(HEADER_BYTES as i32)], TIMEOUT, keep_waiting)? {
            let prefix: &[u8] = row.try_get("prefix")?;
            keys.extend(if row.try_get("is_segment")? {
                first_payload(prefix).and_then(|payload| KeyFingerprint::of_payload(&payload))
            } else {
                KeyFingerprint::of_payload(prefix)
            });
        }
        Ok(keys)
    }

    /// Makes sure that `own` is the cluster's key for as long as this connection lasts. It may take
    /// the place of no key, or of one in `replaceable`.
    pub(crate) fn use_key(
        &mut self,
        own: Option<KeyFingerprint>,
        replaceable: &[KeyFingerprint],
        keep_waiting: &mut dyn FnMut() -> bool,
    ) -> Result<Option<KeyRefusal>, DbError> {
        let own = own.map(|key| key.to_string());
        let replaceable = Vec::from_iter(replaceable.iter().map(ToString::to_string));
        let sql = "SELECT refusal, detail FROM queen.use_encryption_key($1, $2)";
        let rows = self.query_while(sql, &[&own, &replaceable], TIMEOUT, keep_waiting)?;
        let Some(row) = rows.first() else {
            return Ok(None);
        };
        let detail: &str = row.try_get("detail")?;
        Ok(Some(match row.try_get::<_, &str>("refusal")? {
            "other_key" => KeyRefusal::OtherKey(parse_stored(detail)?),
            "encrypted_queue" => KeyRefusal::EncryptedQueue(detail.to_owned()),
            _ => KeyRefusal::InUse,
        }))
    }
}

fn parse_stored(text: &str) -> Result<KeyFingerprint, DbError> {
    KeyFingerprint::parse(text).ok_or_else(|| {
        DbError::incompatible("queen.encryption_key has a malformed fingerprint; delete its row")
    })
}

/// The start of the first payload in the prefix of a segment, followed by the rest of the prefix.
fn first_payload(prefix: &[u8]) -> Option<Bytes> {
    let rest = prefix.get(4..)?;
    let segment = Bytes::from([&(rest.len() as u32).to_le_bytes()[..], rest].concat());
    let record = records(&segment).next()?;
    Some(record.payload)
}
