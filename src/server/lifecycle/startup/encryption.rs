//! Translates the encryption keys of [`Config`] for the threads that use PostgreSQL.

use queen_config::Config;
use queen_durable::engine::KeyGuard;
use queen_durable::storage::cipher::PayloadCipher;

use super::database::data_dir;

pub(super) fn cipher(config: &Config) -> PayloadCipher {
    let key = config.durable.encryption_key.as_ref();
    key.map_or_else(PayloadCipher::default, |key| PayloadCipher::new(key.expose()))
}

pub(super) fn key_guard(config: &Config) -> KeyGuard {
    // With a separate spool, the data directory may be shared, temporary or read-only.
    let dir = config.durable.spool_dir.clone().unwrap_or_else(|| data_dir(config));
    KeyGuard::new(&cipher(config), &[], dir)
}
