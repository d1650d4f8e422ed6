//! Payload encryption at rest with AES-256-GCM.
//!
//! Each payload has a random nonce. Its location and ids are authenticated as associated data, so
//! ciphertext copied to another message fails to decrypt.
//!
//! ```text
//! u8 format version (1), 4-byte key fingerprint, 12-byte nonce, ciphertext, 16-byte tag
//! ```
//! The fingerprint selects the key, and distinguishes a wrong key from corruption.
//!
//! Random 96-bit nonces collide with probability 2^-33 after 2^32 payloads under one key, and 1 in
//! 150,000 after 10^12. A collision reveals the XOR of two payloads and allows forgeries.

use std::fmt;
use std::sync::Arc;

use bytes::{BufMut, Bytes};
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::hmac;
use ring::rand::{SecureRandom, SystemRandom};
use uuid::Uuid;

use crate::types::{PayloadError, Record};
use queen_types::TenantId;

const FORMAT_VERSION: u8 = 1;
const FINGERPRINT_BYTES: usize = 4;
const HEADER_BYTES: usize = 1 + FINGERPRINT_BYTES + NONCE_LEN;

/// Identifies a key: the first 32 bits of an HMAC-SHA-256 under it, shown as 8 hexadecimal digits.
///
/// It cannot be reversed. It can rule out a guessed key, but so can any ciphertext, and every
/// ciphertext contains it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Debug)]
#[debug("{_0:08x}")]
pub struct KeyFingerprint(pub u32);

impl fmt::Display for KeyFingerprint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{:08x}", self.0)
    }
}

impl KeyFingerprint {
    /// Accepts only the form that `Display` writes.
    pub(crate) fn parse(text: &str) -> Option<KeyFingerprint> {
        let parsed = KeyFingerprint(u32::from_str_radix(text, 16).ok()?);
        (parsed.to_string() == text).then_some(parsed)
    }

    /// Reads the header of an encrypted payload. Returns `None` if it is malformed.
    pub(crate) fn of_payload(payload: &[u8]) -> Option<KeyFingerprint> {
        let bytes = payload.get(..HEADER_BYTES)?.strip_prefix(&[FORMAT_VERSION])?.first_chunk()?;
        Some(KeyFingerprint(u32::from_be_bytes(*bytes)))
    }
}

/// Encrypts and decrypts payloads. The default value has no key and passes plaintext through.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("PayloadCipher({})", if self.has_key() { "redacted" } else { "no key" })]
pub struct PayloadCipher {
    material: Option<Arc<KeyMaterial>>,
    /// Keys that only decrypt.
    old: Arc<[KeyMaterial]>,
}

struct KeyMaterial {
    key: LessSafeKey,
    fingerprint: KeyFingerprint,
    random: SystemRandom,
}

/// A payload's storage location. Decryption requires the same value as encryption.
#[derive(Clone, Copy, Debug)]
pub(crate) enum AssociatedData<'a> {
    /// In a partition. A dead letter keeps the location of the original message.
    Stored {
        partition_id: i64,
        offset: i64,
    },
    Spooled {
        identity: Uuid,
        number: u64,
        tenant: TenantId,
        /// Queue and partition.
        names: [&'a str; 2],
    },
    Timer {
        tenant: TenantId,
        queue: &'a str,
    },
}

impl AssociatedData<'_> {
    pub(crate) fn stored(partition_id: i64, offset: i64) -> Self {
        AssociatedData::Stored { partition_id, offset }
    }
}

impl PayloadCipher {
    pub fn new(key: &[u8; 32]) -> PayloadCipher {
        PayloadCipher { material: Some(Arc::new(KeyMaterial::new(key))), old: Arc::default() }
    }

    /// Also decrypts with `keys`.
    pub fn with_old_keys<'a>(self, keys: impl Iterator<Item = &'a [u8; 32]>) -> PayloadCipher {
        PayloadCipher { old: keys.map(KeyMaterial::new).collect(), ..self }
    }

    /// Of the key that encrypts.
    pub(crate) fn fingerprint(&self) -> Option<KeyFingerprint> {
        self.material.as_ref().map(|material| material.fingerprint)
    }

    pub(crate) fn old_fingerprints(&self) -> impl Iterator<Item = KeyFingerprint> {
        self.old.iter().map(|material| material.fingerprint)
    }

    /// Whether there is a key that encrypts.
    pub(crate) fn has_key(&self) -> bool {
        self.material.is_some()
    }

    /// Encrypts the record's payload, or returns the record unchanged if there is no key.
    pub(crate) fn encrypt(&self, location: AssociatedData<'_>, record: Record) -> Record {
        let Some(material) = &self.material else {
            return record;
        };
        assert!(!record.encrypted, "record is already encrypted");
        let mut nonce = [0; NONCE_LEN];
        let filled = material.random.fill(&mut nonce);
        filled.expect("system RNG is available");
        let tag_bytes = AES_256_GCM.tag_len();
        let mut output = Vec::with_capacity(HEADER_BYTES + record.payload.len() + tag_bytes);
        output.put_u8(FORMAT_VERSION);
        output.put_u32(material.fingerprint.0);
        output.put_slice(&nonce);
        output.put_slice(&record.payload);
        let nonce = Nonce::assume_unique_for_key(nonce);
        let aad = Aad::from(encode_aad(location, &record));
        let tag = material
            .key
            .seal_in_place_separate_tag(nonce, aad, &mut output[HEADER_BYTES..])
            .expect("payload is within the AES-GCM size limit");
        output.put_slice(tag.as_ref());
        Record { encrypted: true, payload: output.into(), ..record }
    }

    /// Decrypts the payload if it is flagged as encrypted. Always checks that the result is JSON,
    /// so a cleared flag cannot expose ciphertext.
    ///
    /// # Errors
    /// If the key is missing or wrong, or the payload is corrupt.
    pub(crate) fn decrypt(
        &self,
        location: AssociatedData<'_>,
        record: Record,
    ) -> Result<Record, PayloadError> {
        let decrypted = self.decrypt_bytes(location, record)?;
        is_json(&decrypted.payload).then_some(decrypted).ok_or(PayloadError::Corrupt)
    }

    /// Like [`PayloadCipher::decrypt`], for a payload that need not be JSON.
    pub(crate) fn decrypt_bytes(
        &self,
        location: AssociatedData<'_>,
        record: Record,
    ) -> Result<Record, PayloadError> {
        if !record.encrypted {
            return Ok(record);
        }
        let wanted = KeyFingerprint::of_payload(&record.payload).ok_or(PayloadError::Corrupt)?;
        let mut keys = self.material.as_deref().into_iter().chain(self.old.iter());
        let material = keys.find(|key| key.fingerprint == wanted).ok_or(PayloadError::WrongKey)?;
        let payload = material.decrypt(location, &record)?;
        Ok(Record { encrypted: false, payload, ..record })
    }
}

impl KeyMaterial {
    fn new(key: &[u8; 32]) -> KeyMaterial {
        let mark = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), b"queen: mark of a key");
        let bytes = mark.as_ref().first_chunk().expect("HMAC is longer than the fingerprint");
        let unbound = UnboundKey::new(&AES_256_GCM, key).expect("a key of 32 bytes");
        KeyMaterial {
            key: LessSafeKey::new(unbound),
            fingerprint: KeyFingerprint(u32::from_be_bytes(*bytes)),
            random: SystemRandom::new(),
        }
    }

    /// The payload must have a header.
    fn decrypt(
        &self,
        location: AssociatedData<'_>,
        record: &Record,
    ) -> Result<Bytes, PayloadError> {
        let nonce = &record.payload[1 + FINGERPRINT_BYTES..HEADER_BYTES];
        let nonce = Nonce::try_assume_unique_for_key(nonce).expect("header ends with the nonce");
        let aad = Aad::from(encode_aad(location, record));
        let mut bytes = record.payload[HEADER_BYTES..].to_vec();
        let decrypted = self.key.open_in_place(nonce, aad, &mut bytes);
        let length = decrypted.map_err(|_| PayloadError::Corrupt)?.len();
        bytes.truncate(length);
        Ok(bytes.into())
    }
}

fn is_json(payload: &[u8]) -> bool {
    let text = std::str::from_utf8(payload).ok();
    text.is_some_and(|text| serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok())
}

fn encode_aad(location: AssociatedData<'_>, record: &Record) -> Vec<u8> {
    let mut aad = Vec::with_capacity(128);
    let put_text = |aad: &mut Vec<u8>, text: &[u8]| {
        aad.put_u64_le(text.len() as u64);
        aad.put_slice(text);
    };
    match location {
        AssociatedData::Stored { partition_id, offset } => {
            aad.put_u8(1);
            aad.put_i64_le(partition_id);
            aad.put_i64_le(offset);
        }
        AssociatedData::Spooled { identity, number, tenant, names } => {
            aad.put_u8(2);
            aad.put_slice(identity.as_bytes());
            aad.put_u64_le(number);
            aad.put_u128_le(tenant.as_u128());
            names.iter().for_each(|name| put_text(&mut aad, name.as_bytes()));
        }
        AssociatedData::Timer { tenant, queue } => {
            aad.put_u8(3);
            aad.put_u128_le(tenant.as_u128());
            put_text(&mut aad, queue.as_bytes());
        }
    }
    aad.put_slice(record.message_id.as_bytes());
    put_text(&mut aad, &record.transaction_id);
    aad
}

#[cfg(test)]
mod tests {
    use super::*;

    const PAYLOAD: &[u8] = b"{\"secret\":\"swordfish\"}";

    fn record(message: u128, transaction_id: &'static str) -> Record {
        Record {
            lifetime: None,
            message_id: Uuid::from_u128(message),
            transaction_id: Bytes::from_static(transaction_id.as_bytes()),
            created_us: 7,
            trace_id: None,
            producer: None,
            encrypted: false,
            payload: Bytes::from_static(PAYLOAD),
        }
    }

    fn stored(partition_id: i64, offset: i64) -> AssociatedData<'static> {
        AssociatedData::stored(partition_id, offset)
    }

    fn spooled(number: u64, queue: &str) -> AssociatedData<'_> {
        AssociatedData::Spooled {
            identity: Uuid::from_u128(9),
            number,
            tenant: TenantId::DEFAULT,
            names: [queue, "p"],
        }
    }

    #[test]
    fn round_trips_and_hides_plaintext() {
        let cipher = PayloadCipher::new(&[7; 32]);
        for location in [stored(1, 2), spooled(0, "q")] {
            let plain = record(1, "t");
            let ciphertext = cipher.encrypt(location, plain.clone());
            assert!(ciphertext.encrypted);
            assert_eq!(ciphertext.payload.len(), PAYLOAD.len() + 33);
            let contains =
                |part: &[u8]| ciphertext.payload.windows(part.len()).any(|some| some == part);
            assert!(!contains(b"sword") && !contains(b"secret"));
            assert_ne!(ciphertext.payload, cipher.encrypt(location, plain.clone()).payload);
            assert_eq!(cipher.decrypt(location, ciphertext), Ok(plain));
        }
    }

    #[test]
    fn plaintext_must_be_json() {
        let cipher = PayloadCipher::new(&[7; 32]);
        let ciphertext = cipher.encrypt(stored(1, 2), record(1, "t"));
        let unmarked = Record { encrypted: false, ..ciphertext.clone() };
        // A payload that was encrypted twice.
        let twice = cipher.encrypt(stored(1, 2), unmarked.clone());
        let with = |payload: &'static [u8]| Record {
            payload: Bytes::from_static(payload),
            ..record(1, "t")
        };
        for corrupt in [unmarked, twice, with(b""), with(b"{\"a\":"), with(b"\"\xff\"")] {
            let decrypted = cipher.decrypt(stored(1, 2), corrupt);
            assert_eq!(decrypted, Err(PayloadError::Corrupt));
        }
    }

    #[test]
    fn rejects_moved_ciphertext() {
        let cipher = PayloadCipher::new(&[7; 32]);
        let ciphertext = cipher.encrypt(stored(1, 2), record(1, "t"));
        let decrypt_error = |location, record| cipher.decrypt(location, record).unwrap_err();
        for location in [stored(1, 3), stored(2, 2), spooled(2, "q")] {
            assert_eq!(decrypt_error(location, ciphertext.clone()), PayloadError::Corrupt);
        }
        for other in [record(2, "t"), record(1, "u"), record(1, "")] {
            let swapped = Record { encrypted: true, payload: ciphertext.payload.clone(), ..other };
            assert_eq!(decrypt_error(stored(1, 2), swapped), PayloadError::Corrupt);
        }
        let ciphertext = cipher.encrypt(spooled(5, "q"), record(1, "t"));
        for location in [spooled(6, "q"), spooled(5, "r"), stored(5, 5)] {
            assert_eq!(decrypt_error(location, ciphertext.clone()), PayloadError::Corrupt);
        }
    }

    #[test]
    fn detects_bit_flips_and_truncation() {
        let cipher = PayloadCipher::new(&[7; 32]);
        let ciphertext = cipher.encrypt(stored(1, 2), record(1, "t"));
        let decrypted = |payload: Vec<u8>| {
            let record = Record { payload: payload.into(), ..ciphertext.clone() };
            cipher.decrypt(stored(1, 2), record)
        };
        for at in 0..ciphertext.payload.len() {
            let mut bytes = ciphertext.payload.to_vec();
            bytes[at] ^= 1;
            let in_fingerprint = (1..=FINGERPRINT_BYTES).contains(&at);
            let expected =
                if in_fingerprint { PayloadError::WrongKey } else { PayloadError::Corrupt };
            assert_eq!(decrypted(bytes), Err(expected), "byte {at}");
            let truncated = ciphertext.payload[..at].to_vec();
            assert_eq!(decrypted(truncated), Err(PayloadError::Corrupt), "cut at {at}");
        }
    }

    #[test]
    fn reports_missing_or_wrong_key() {
        let ciphertext = PayloadCipher::new(&[7; 32]).encrypt(stored(1, 2), record(1, "t"));
        let decrypt = |cipher: &PayloadCipher| cipher.decrypt(stored(1, 2), ciphertext.clone());
        assert_eq!(decrypt(&PayloadCipher::new(&[8; 32])), Err(PayloadError::WrongKey));
        assert_eq!(decrypt(&PayloadCipher::default()), Err(PayloadError::WrongKey));
        for cipher in [PayloadCipher::new(&[8; 32]), PayloadCipher::default()] {
            let cipher = cipher.with_old_keys([[9; 32], [7; 32]].iter());
            assert_eq!(decrypt(&cipher), Ok(record(1, "t")));
        }
        // Without a key nothing is encrypted, and plaintext is readable with any key.
        let plain = PayloadCipher::default().encrypt(stored(1, 2), record(1, "t"));
        assert_eq!(plain, record(1, "t"));
        assert_eq!(PayloadCipher::new(&[7; 32]).decrypt(stored(9, 9), plain.clone()), Ok(plain));
    }

    #[test]
    fn debug_output_hides_key() {
        let shown = format!("{:?} {:?}", PayloadCipher::new(&[7; 32]), PayloadCipher::default());
        assert_eq!(shown, "PayloadCipher(redacted) PayloadCipher(no key)");
    }
}
