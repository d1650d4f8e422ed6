//! Wrappers that keep passwords and keys out of `Debug` output.

use queen_wire::text::without_bom;

/// A sensitive string, readable only through [`Secret::expose`].
#[derive(Clone, PartialEq, Eq, derive_more::From, derive_more::Debug)]
#[debug("<redacted>")]
pub struct Secret(String);

impl Secret {
    pub fn expose(&self) -> &str {
        &self.0
    }
}

/// Returns a warning if the secret in the variable `name` has characters that are hard to see, and
/// that were probably copied from a file with it.
pub fn padding_warning(name: &str, secret: &str) -> Option<String> {
    let problem = if secret.ends_with(['\n', '\r']) {
        "ends in a line break"
    } else if secret.ends_with(char::is_whitespace) {
        "ends in white space"
    } else if secret.starts_with(char::is_whitespace) {
        "begins with white space"
    } else if without_bom(secret) != secret {
        "begins with a byte order mark"
    } else {
        return None;
    };
    Some(format!(
        "{name} {problem}, which is used as part of it; remove that if authentication fails"
    ))
}

/// The AES-256 key for payload encryption at rest.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("<redacted>")]
pub struct EncryptionKey([u8; 32]);

impl EncryptionKey {
    /// Parses exactly 64 hexadecimal digits.
    pub fn parse(text: &str) -> Option<EncryptionKey> {
        if text.len() != 64 || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        let byte =
            |index: usize| u8::from_str_radix(&text[2 * index..][..2], 16).expect("two digits");
        Some(EncryptionKey(std::array::from_fn(byte)))
    }

    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }
}

/// A key that no longer encrypts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OldKey {
    Available(EncryptionKey),
    Lost { fingerprint: u32 },
}

impl OldKey {
    /// Parses a key, or a fingerprint of exactly 8 hexadecimal digits.
    pub fn parse(text: &str) -> Option<OldKey> {
        if text.len() == 8 && text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Some(OldKey::Lost { fingerprint: u32::from_str_radix(text, 16).ok()? });
        }
        EncryptionKey::parse(text).map(OldKey::Available)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_is_parsed_and_redacted() {
        let text = "00ff".repeat(8) + &"A1b2".repeat(8);
        let key = EncryptionKey::parse(&text).unwrap();
        assert_eq!(key.expose()[..4], [0, 255, 0, 255]);
        assert_eq!(key.expose()[30..], [0xa1, 0xb2]);
        assert_eq!(format!("{key:?}"), "<redacted>");
        let long = text.clone() + "0";
        let signed = "+f".repeat(32);
        let wide = "é".repeat(32);
        for malformed in ["", "00", &text[1..], &long, &signed, &wide, &"g".repeat(64)] {
            assert_eq!(EncryptionKey::parse(malformed), None, "{malformed}");
        }
    }

    #[test]
    fn secret_is_redacted() {
        let secret = Secret::from("hunter2".to_owned());
        assert_eq!(format!("{secret:?}"), "<redacted>");
        assert_eq!(secret.expose(), "hunter2");
    }
}
