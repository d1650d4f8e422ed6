//! Translates the encryption keys of [`Config`] for the threads that use PostgreSQL.

use std::path::PathBuf;

use queen_config::{Config, OldKey};
use queen_durable::engine::KeyGuard;
use queen_durable::storage::cipher::{KeyFingerprint, PayloadCipher};

pub(super) fn cipher(config: &Config) -> PayloadCipher {
    let key = config.durable.encryption_key.as_ref();
    let cipher = key.map_or_else(PayloadCipher::default, |key| PayloadCipher::new(key.expose()));
    cipher.with_old_keys(config.durable.old_encryption_keys.iter().filter_map(|old| match old {
        OldKey::Available(key) => Some(key.expose()),
        OldKey::Lost { .. } => None,
    }))
}

pub(super) fn key_guard(config: &Config, dir: PathBuf) -> KeyGuard {
    let lost = config.durable.old_encryption_keys.iter().filter_map(|old| match old {
        OldKey::Available(_) => None,
        OldKey::Lost { fingerprint } => Some(KeyFingerprint(*fingerprint)),
    });
    KeyGuard::new(&cipher(config), &Vec::from_iter(lost), dir)
}
