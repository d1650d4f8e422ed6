//! The keys that verify tokens: one fixed key, or a JSON Web Key Set (RFC 7517) that a background
//! thread reloads.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use arc_swap::{ArcSwap, ArcSwapOption};
use jsonwebtoken::jwk::Jwk;
use jsonwebtoken::{Algorithm, DecodingKey};
use serde::Deserialize;
use serde_json::{Value, json};

use super::verification_key::check_key;
use queen_types::LastingError;

/// Limits the reloads that tokens with made-up key ids can cause.
const RELOAD_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// The keys in use at one time, each with its optional id.
#[derive(Debug)]
pub struct Keys(Vec<(Option<String>, DecodingKey)>);

impl Keys {
    /// Parses a key set, skipping the keys that do not suit `algorithm`.
    ///
    /// # Errors
    /// The document is not a JSON object with a `keys` array.
    pub fn parse(document: &[u8], algorithm: Algorithm) -> io::Result<Keys> {
        Keys::parse_with_reasons(document, algorithm).map(|(keys, _)| keys)
    }

    /// Also returns the reason for each key that is skipped.
    fn parse_with_reasons(
        document: &[u8],
        algorithm: Algorithm,
    ) -> io::Result<(Keys, Vec<String>)> {
        #[derive(Deserialize)]
        struct KeySet {
            keys: Vec<Value>,
        }

        let KeySet { keys } = serde_json::from_str(queen_wire::text::decode(document)?)?;
        let mut usable = Vec::new();
        let mut reasons = Vec::new();
        for key in keys {
            let id = key["kid"].as_str().map(str::to_owned);
            let describe = |reason: &str| format!("kid {}: {reason}", key["kid"]);
            // Sets often have keys for other purposes, so those cause no warning.
            if let Some(field) = excluding_field(&key, algorithm) {
                reasons.push(describe(&format!("its {field} is {}", key[field])));
                continue;
            }
            match decode(key.clone(), algorithm) {
                Ok(decoded) => usable.push((id, decoded)),
                Err(reason) => {
                    let reason = describe(&reason);
                    tracing::warn!(
                        reason,
                        "skipping a JWKS key that is not valid for {algorithm:?}"
                    );
                    reasons.push(reason);
                }
            }
        }
        Ok((Keys(usable), reasons))
    }

    /// Selects the key for a token's `kid`. Only one is tried, so that a forged token costs one
    /// verification. If the set has a single key, the key or the token may omit the id.
    pub(super) fn find(&self, id: Option<&str>) -> Option<&DecodingKey> {
        match &self.0[..] {
            [(only, key)] if only.is_none() || id.is_none() => Some(key),
            keys => keys.iter().find_map(|(other, key)| (other.as_deref() == id).then_some(key)),
        }
    }
}

/// Returns the field that forbids verifying `algorithm` with this key (RFC 7517 section 4), if any.
fn excluding_field(key: &Value, algorithm: Algorithm) -> Option<&'static str> {
    let operations = key["key_ops"].as_array();
    let fields = [
        ("use", key["use"] == "sig"),
        ("key_ops", operations.is_some_and(|operations| operations.contains(&json!("verify")))),
        ("alg", key["alg"] == json!(algorithm)),
    ];
    fields.into_iter().find(|&(field, allows)| !allows && !key[field].is_null()).map(|row| row.0)
}

fn decode(mut key: Value, algorithm: Algorithm) -> Result<DecodingKey, String> {
    // RFC 7518 requires base64url without padding, but some providers publish ordinary base64.
    for field in ["n", "e", "x", "y"] {
        if let Some(Value::String(text)) = key.get_mut(field) {
            *text = text.trim_end_matches('=').replace('+', "-").replace('/', "_");
        }
    }
    let jwk = Jwk::deserialize(&key)
        .map_err(|_| "a field is missing or malformed, or its kty or crv is not supported")?;
    let key = DecodingKey::from_jwk(&jwk).map_err(|err| format!("it cannot be decoded: {err}"))?;
    check_key(algorithm, &key)?;
    Ok(key)
}

/// The current keys, shared by all cores.
#[derive(Debug)]
pub struct KeyStore {
    keys: ArcSwap<Keys>,
    /// Incremented after `keys` changes.
    version: AtomicU64,
    reloads_requested: AtomicU64,
    /// The value of `reloads_requested` at the start of the last finished reload.
    reloads_served: AtomicU64,
    reloader: OnceLock<Thread>,
    reload_error: ArcSwapOption<LastingError>,
}

impl KeyStore {
    fn new(keys: Keys) -> Arc<KeyStore> {
        Arc::new(KeyStore {
            keys: ArcSwap::from_pointee(keys),
            version: AtomicU64::new(0),
            reloads_requested: AtomicU64::new(0),
            reloads_served: AtomicU64::new(0),
            reloader: OnceLock::new(),
            reload_error: ArcSwapOption::empty(),
        })
    }

    pub fn fixed(key: DecodingKey) -> Arc<KeyStore> {
        KeyStore::new(Keys(vec![(None, key)]))
    }

    /// Loads a key set with `fetch`, and starts a thread that reloads it every `interval`.
    ///
    /// # Errors
    /// The set cannot be read, or has no key for `algorithm`.
    pub fn watch(
        fetch: impl Fn() -> io::Result<Vec<u8>> + Send + 'static,
        algorithm: Algorithm,
        interval: Duration,
    ) -> io::Result<Arc<KeyStore>> {
        let mut document = fetch()?;
        let (keys, mut reasons) = Keys::parse_with_reasons(&document, algorithm)?;
        if keys.0.is_empty() {
            reasons.insert(0, format!("no signing key for JWT_ALGORITHM={algorithm:?}"));
            return Err(io::Error::other(reasons.join("; ")));
        }
        let store = KeyStore::new(keys);
        let shared = Arc::clone(&store);
        let reloader = thread::Builder::new().name("jwks".into()).spawn(move || {
            loop {
                let requested = shared.wait_until_due(interval);
                let reloaded =
                    fetch().and_then(|latest| shared.install(latest, algorithm, &mut document));
                let error = reloaded.err().map(|err| {
                    let text =
                        format!("failed to reload JWT_JWKS_URL, keeping the current keys: {err}");
                    tracing::warn!("{text}");
                    Arc::new(LastingError::new(shared.reload_error.load().as_deref(), text))
                });
                shared.reload_error.store(error);
                shared.reloads_served.store(requested, Ordering::SeqCst);
            }
        })?;
        store.reloader.get_or_init(|| reloader.thread().clone());
        Ok(store)
    }

    /// Why the key set cannot be reloaded, if that has lasted. Removed keys stay valid meanwhile.
    pub(super) fn failure(&self) -> Option<String> {
        self.reload_error.load().as_ref()?.reason(Instant::now())
    }

    pub(super) fn current(&self) -> Arc<Keys> {
        self.keys.load_full()
    }

    pub(super) fn version(&self) -> u64 {
        self.version.load(Ordering::SeqCst)
    }

    /// Asks for an early reload. The returned function tells whether it has finished.
    pub(super) fn request_reload(self: Arc<Self>) -> impl Fn() -> bool {
        let request = self.reloads_requested.fetch_add(1, Ordering::SeqCst) + 1;
        if let Some(reloader) = self.reloader.get() {
            reloader.unpark();
        }
        move || self.reloads_served.load(Ordering::SeqCst) >= request
    }

    /// Blocks until the next periodic or requested reload is due. Returns the number of reload
    /// requests so far.
    fn wait_until_due(&self, interval: Duration) -> u64 {
        let started = Instant::now();
        let has_failed = self.reload_error.load().is_some();
        let interval =
            if has_failed { interval.min(LastingError::RETRY_INTERVAL) } else { interval };
        loop {
            let requested = self.reloads_requested.load(Ordering::SeqCst);
            let is_requested = requested > self.reloads_served.load(Ordering::SeqCst);
            let delay = if is_requested { RELOAD_INTERVAL_MIN } else { interval };
            match delay.checked_sub(started.elapsed()) {
                Some(remaining) => thread::park_timeout(remaining),
                None => return requested,
            }
        }
    }

    /// Installs a key set if it differs from `previous`. An empty set is installed too, which
    /// revokes all keys.
    fn install(
        &self,
        document: Vec<u8>,
        algorithm: Algorithm,
        previous: &mut Vec<u8>,
    ) -> io::Result<()> {
        if document != *previous {
            let keys = Keys::parse(&document, algorithm)?;
            tracing::info!(keys = keys.0.len(), "reloaded JWT_JWKS_URL");
            self.keys.store(Arc::new(keys));
            self.version.fetch_add(1, Ordering::SeqCst);
            *previous = document;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use base64::Engine;
    use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

    use super::*;

    fn rsa(prefix: &[u8], field: &str, value: Value) -> Value {
        let modulus = URL_SAFE_NO_PAD.encode([prefix, &[0xff; 255]].concat());
        let mut key = json!({"kty": "RSA", "n": modulus, "e": "AQAB"});
        key[field] = value;
        key
    }

    fn parse(algorithm: Algorithm, key: &Value) -> (Keys, Vec<String>) {
        let document = json!({"keys": [key]}).to_string();
        Keys::parse_with_reasons(document.as_bytes(), algorithm).unwrap()
    }

    #[test]
    fn suitable_keys_are_loaded() {
        for key in [
            rsa(&[0x80], "alg", json!("RS256")),
            rsa(&[0x80], "key_ops", json!(["sign", "verify"])),
            rsa(&[0, 0x80], "kid", json!("leading zero")),
            rsa(&[], "n", json!(STANDARD.encode([0xff; 256]))),
        ] {
            assert_eq!(parse(Algorithm::RS256, &key).0.0.len(), 1, "{key}");
        }
    }

    #[test]
    fn unsuitable_keys_are_skipped_with_the_reason() {
        for (algorithm, key, reason) in [
            (Algorithm::RS256, rsa(&[0x80], "alg", json!("PS256")), "its alg"),
            (Algorithm::RS256, rsa(&[0x80], "use", json!("enc")), "its use"),
            (Algorithm::RS256, rsa(&[0x80], "key_ops", json!(["encrypt"])), "its key_ops"),
            (Algorithm::RS256, rsa(&[0x80], "key_ops", json!([])), "its key_ops"),
            (Algorithm::RS256, rsa(&[0x80], "n", json!("not base64!")), "cannot be decoded"),
            (Algorithm::RS256, rsa(&[0x80], "e", json!("BA")), "exponent"),
            (Algorithm::RS256, rsa(&[0x7f], "kid", json!("2047 bits")), "2048 to 8192 bits"),
            (Algorithm::RS256, rsa(&[0, 0, 0], "kid", json!("padded")), "2048 to 8192 bits"),
            (Algorithm::RS256, json!({"kty": "oct", "k": "AQAB"}), "type"),
            (Algorithm::EdDSA, json!({"kty": "OKP", "crv": "Ed25519", "x": "AQAB"}), "kid null"),
            (Algorithm::EdDSA, json!(7), "malformed"),
        ] {
            let (keys, reasons) = parse(algorithm, &key);
            assert!(keys.0.is_empty() && reasons[0].contains(reason), "{key}: {reasons:?}");
        }
    }
}
