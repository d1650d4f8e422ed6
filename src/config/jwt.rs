//! JWT authentication settings and validation of the verification key. `load` calls
//! `Loader::jwt`, and the server passes the result to `queen_auth`.

use std::time::Duration;

use super::parse::{Loader, group_names};
use super::secret::{Secret, padding_warning};
use super::settings::JwtArgs;
use queen_auth::{Algorithm, AlgorithmFamily, DecodingKey, TokenSettings, parse_key};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JwtConfig {
    pub tokens: TokenSettings,
    keys: JwtKeys<Secret>,
}

/// Where the keys for verifying signatures come from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwtKeys<Key> {
    /// A single key, from `JWT_SECRET` or `JWT_PUBLIC_KEY`.
    Fixed(Key),
    /// A JSON Web Key Set at a URL or path.
    Set { location: String, refresh: Duration },
}

impl JwtConfig {
    pub fn keys(&self) -> JwtKeys<DecodingKey> {
        match self.keys.clone() {
            JwtKeys::Fixed(key) => JwtKeys::Fixed(
                parse_key(self.tokens.algorithm, key.expose())
                    .expect("the key was validated at startup"),
            ),
            JwtKeys::Set { location, refresh } => JwtKeys::Set { location, refresh },
        }
    }
}

/// The settings that turn authentication on, unless `JWT_ENABLED` is set.
const KEY_SETTINGS: [&str; 3] = ["JWT_JWKS_URL", "JWT_PUBLIC_KEY", "JWT_SECRET"];

/// For the startup log and for errors about the keys, if `JWT_ENABLED` is not set.
pub const IMPLICIT_JWT_HINT: &str =
    "authentication is on because a key is set; to run without it, set JWT_ENABLED=off";

impl Loader {
    pub(super) fn has_authentication(&self, args: &JwtArgs) -> bool {
        args.jwt_enabled.unwrap_or_else(|| KEY_SETTINGS.iter().any(|name| self.is_set(name)))
    }

    /// Returns `None` if authentication is disabled or the key is missing.
    pub(super) fn jwt(&mut self, args: &JwtArgs, tenancy: bool) -> Option<JwtConfig> {
        if !self.has_authentication(args) {
            let names = group_names::<JwtArgs>();
            let unused = names.iter().map(String::as_str).filter(|&name| name != "JWT_ENABLED");
            self.warn_ignored("authentication is off", &Vec::from_iter(unused));
            return None;
        }
        let errors_before = self.errors.len();
        let config = self.enabled_jwt(args, tenancy);
        let has_errors = self.errors.len() > errors_before || self.has_invalid::<JwtArgs>();
        if has_errors && !self.is_set("JWT_ENABLED") {
            self.errors.push(IMPLICIT_JWT_HINT.into());
        }
        config
    }

    fn enabled_jwt(&mut self, args: &JwtArgs, tenancy: bool) -> Option<JwtConfig> {
        if !tenancy {
            self.ignore_invalid("QUEEN_TENANCY_HEADER is off", &["JWT_TRUST_TENANT_HEADER"]);
        }
        let algorithm = match args.jwt_algorithm.as_str() {
            _ if args.jwt_jwks_url.is_some() && !self.is_set("JWT_ALGORITHM") => Algorithm::RS256,
            "eddsa" => Algorithm::EdDSA,
            name => name.to_ascii_uppercase().parse().expect("listed in ALGORITHMS"),
        };
        let tokens = TokenSettings {
            algorithm,
            issuer: args.jwt_issuer.clone(),
            audience: args.jwt_audience.clone(),
            clock_skew: Duration::from_secs(args.jwt_clock_skew),
            skip_paths: self.skip_paths(args.jwt_skip_paths.as_deref().unwrap_or_default()),
            role_claims: [args.jwt_roles_claim.clone(), args.jwt_roles_array_claim.clone()],
            tenant_claim: args.jwt_tenant_claim.clone(),
            has_tenancy: tenancy,
            requires_tenant: tenancy && !args.jwt_trust_tenant_header,
        };
        let keys = self.jwt_keys(args, algorithm)?;
        Some(JwtConfig { tokens, keys })
    }

    fn jwt_keys(&mut self, args: &JwtArgs, algorithm: Algorithm) -> Option<JwtKeys<Secret>> {
        let Some(location) = args.jwt_jwks_url.clone() else {
            self.warn_ignored("JWT_JWKS_URL is unset", &["JWT_JWKS_REFRESH_S"]);
            return self.jwt_key(args, algorithm).map(JwtKeys::Fixed);
        };
        self.warn_ignored("JWT_JWKS_URL is set", &["JWT_SECRET", "JWT_PUBLIC_KEY"]);
        if algorithm.family() == AlgorithmFamily::Hmac {
            self.errors
                .push("JWT_JWKS_URL needs an asymmetric JWT_ALGORITHM, such as rs256".into());
        }
        if location.starts_with("http:") {
            self.warnings
                .push("JWT_JWKS_URL is not HTTPS, so the keys can be replaced in transit".into());
        }
        Some(JwtKeys::Set { location, refresh: Duration::from_secs(args.jwt_jwks_refresh_s) })
    }

    fn jwt_key(&mut self, args: &JwtArgs, algorithm: Algorithm) -> Option<Secret> {
        let (key, name, unused) = match algorithm.family() {
            AlgorithmFamily::Hmac => (args.jwt_secret.clone(), "JWT_SECRET", "JWT_PUBLIC_KEY"),
            _ => (args.jwt_public_key.clone(), "JWT_PUBLIC_KEY", "JWT_SECRET"),
        };
        self.warn_ignored(&format!("JWT_ALGORITHM is {algorithm:?}"), &[unused]);
        self.warnings.extend(key.as_ref().and_then(|key| padding_warning(name, key.expose())));
        let bytes = key.as_ref().map_or(0, |key| key.expose().len());
        if key.as_ref().is_none_or(|key| parse_key(algorithm, key.expose()).is_none()) {
            let detail = match algorithm.family() {
                AlgorithmFamily::Rsa => " of 2048 to 8192 bits",
                AlgorithmFamily::Ec => " in uncompressed form",
                _ => "",
            };
            let text =
                format!("{name} must be a valid key{detail} for JWT_ALGORITHM={algorithm:?}");
            self.errors.push(text);
        } else if let Some(minimum) = hash_bytes(algorithm).filter(|minimum| bytes < *minimum) {
            self.warnings.push(format!(
                "JWT_SECRET has {bytes} bytes; {algorithm:?} needs at least {minimum} to resist \
                 brute-force attacks (RFC 7518 section 3.2)"
            ));
        }
        key
    }

    fn skip_paths(&mut self, text: &str) -> Vec<String> {
        let paths = text.split(',').map(str::trim).filter(|path| !path.is_empty());
        let paths: Vec<String> = paths.map(str::to_owned).collect();
        let is_exact = |path: &&String| path.starts_with('/') && !path.contains(['*', '?', ' ']);
        if let Some(path) = paths.iter().find(|path| !is_exact(path)) {
            self.errors.push(format!(
                "JWT_SKIP_PATHS: {path:?} must be an exact path such as /api/v1/status, not a pattern"
            ));
        }
        paths
    }
}

/// Digest size of an HMAC algorithm.
fn hash_bytes(algorithm: Algorithm) -> Option<usize> {
    match algorithm {
        Algorithm::HS256 => Some(32),
        Algorithm::HS384 => Some(48),
        Algorithm::HS512 => Some(64),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::load::tests::{errors, load};

    const ED_KEY: &str = "-----BEGIN PUBLIC KEY-----\n\
        MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=\n-----END PUBLIC KEY-----\n";

    const P_256: &str = "\
        -----BEGIN PUBLIC KEY-----\n\
        MFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEp8l0pgp4n61/HlS85m5k2Z1YUCw/\n\
        /NFOImc0TBpsxSQIohfr1i8gPteBkbH7eFzLuhwxvurBl8p8DxT302UXQQ==\n\
        -----END PUBLIC KEY-----\n";

    /// 2,040 bits.
    const SHORT_RSA: &str = "\
        -----BEGIN PUBLIC KEY-----\n\
        MIIBITANBgkqhkiG9w0BAQEFAAOCAQ4AMIIBCQKCAQAAtyfGyVzoUW7YFMHJWCbS\n\
        i+SpkWsNRdg6FbFw2k/o3isjNVukdxzn5hp7t6Y5lgOvgT2X/glTFeVmWXeWseBn\n\
        XK5QDEYbOxO02NCcKSEQgFLECyykYsFLIlfozUFVrzBNQuYOp0YbftaXb46/JHSg\n\
        taUdVAq0w2l8huLyAIwhsKXRgyyoSswAkxOGBRgn/ibzemUs32xQJsitMn2VHODe\n\
        SwzMDTDZRYgavo6+fBqeSXeAOdxIqzheRhKjKiqhp5v7+iVW1OUHAHMmftj+1Ot1\n\
        NavO3won0DZ9JJ/5J1GWF5gznkbp2MkMjtks9Bwy6ebJLCSqqjWiG8TrFw+CpEHl\n\
        AgMBAAE=\n\
        -----END PUBLIC KEY-----\n";

    fn jwt(environment: &[(&str, &str)]) -> Option<JwtConfig> {
        load(&[], environment).unwrap().jwt
    }

    #[test]
    fn any_key_enables_authentication() {
        assert_eq!(jwt(&[("JWT_SECRET", " "), ("JWT_ISSUER", "us")]), None);
        assert!(jwt(&[("JWT_SECRET", "hunter2")]).is_some());
        assert!(jwt(&[("JWT_JWKS_URL", "https://id.example")]).is_some());
        assert!(jwt(&[("JWT_PUBLIC_KEY", ED_KEY), ("JWT_ALGORITHM", "eddsa")]).is_some());
        for invalid in [("JWT_ISSUER", "us"), ("JWT_ALGORITHM", "?")] {
            let errors = errors(&[], &[("JWT_PUBLIC_KEY", ED_KEY), invalid]);
            assert!(errors.last().unwrap().ends_with("set JWT_ENABLED=off"), "{errors:?}");
        }
    }

    #[test]
    fn explicit_off_overrides_a_key() {
        let config = load(&[], &[("JWT_SECRET", "hunter2"), ("JWT_ENABLED", "off")]).unwrap();
        assert_eq!(config.jwt, None);
        assert_eq!(config.warnings.len(), 1);
        assert!(config.warnings[0].ends_with("JWT_SECRET is ignored"));
        assert!(!config.warnings[0].contains("hunter2"));
    }

    #[test]
    fn reads_all_settings() {
        let on = ("JWT_ENABLED", "on");
        let JwtConfig { tokens, keys } = jwt(&[on, ("JWT_SECRET", " a secret ")]).unwrap();
        assert_eq!(tokens.algorithm, Algorithm::HS256);
        assert_matches!(&keys, JwtKeys::Fixed(key) if key.expose() == " a secret ");
        assert_eq!(tokens.clock_skew, Duration::from_secs(30));
        assert_eq!(tokens.role_claims, ["role", "roles"]);
        assert!(
            tokens.skip_paths.is_empty() && tokens.issuer.is_none() && tokens.audience.is_none()
        );
        let one_line = ED_KEY.replace('\n', "\\n");
        for key in [ED_KEY, &one_line] {
            let config = jwt(&[
                on,
                ("JWT_ALGORITHM", "EdDSA"),
                ("JWT_PUBLIC_KEY", key),
                ("JWT_ISSUER", "us"),
                ("JWT_AUDIENCE", "them"),
                ("JWT_CLOCK_SKEW", "0"),
                ("JWT_SKIP_PATHS", " /a ,,/b"),
                ("JWT_ROLES_CLAIM", "r"),
                ("JWT_ROLES_ARRAY_CLAIM", "rs"),
            ]);
            let config = config.unwrap();
            config.keys();
            let tokens = config.tokens;
            assert_eq!(tokens.algorithm, Algorithm::EdDSA);
            assert_eq!(tokens.issuer.as_deref(), Some("us"));
            assert_eq!(tokens.audience.as_deref(), Some("them"));
            assert_eq!(tokens.clock_skew, Duration::ZERO);
            assert_eq!(tokens.skip_paths, ["/a", "/b"]);
            assert_eq!(tokens.role_claims, ["r", "rs"]);
        }
    }

    #[test]
    fn invalid_key_is_rejected_and_redacted() {
        for algorithm_name in crate::settings::ALGORITHMS {
            let name =
                if algorithm_name.starts_with("hs") { "JWT_SECRET" } else { "JWT_PUBLIC_KEY" };
            let environment = [("JWT_ENABLED", "1"), ("JWT_ALGORITHM", algorithm_name)];
            let missing = errors(&[], &environment);
            assert_eq!(missing.len(), 1, "{algorithm_name}: {missing:?}");
            assert!(missing[0].starts_with(name), "{missing:?}");
            if name == "JWT_PUBLIC_KEY" {
                let [on, algorithm] = environment;
                let malformed = errors(&[], &[on, algorithm, (name, "hunter2")]);
                assert_eq!(malformed, missing);
            }
        }
        let other = errors(&[], &[("JWT_ENABLED", "1"), ("JWT_ALGORITHM", "none")]);
        assert!(other[0].starts_with("JWT_ALGORITHM must be one of hs256"), "{other:?}");
        let short = "-----BEGIN PUBLIC KEY-----\nMCEwBQYDK2VwAxgAGb9ECWmEzf6FQbrBZ9w7lshQhqowtg==\n\
            -----END PUBLIC KEY-----";
        // Wrong key type, wrong curve, private key and short keys.
        let private = ED_KEY.replace("PUBLIC", "PRIVATE");
        for (algorithm_name, key) in [
            ("rs256", ED_KEY),
            ("ps512", SHORT_RSA),
            ("es384", ED_KEY),
            ("es384", P_256),
            ("eddsa", P_256),
            ("eddsa", private.as_str()),
            ("eddsa", short),
        ] {
            let environment =
                [("JWT_ENABLED", "1"), ("JWT_ALGORITHM", algorithm_name), ("JWT_PUBLIC_KEY", key)];
            assert_eq!(errors(&[], &environment).len(), 1, "{algorithm_name}");
        }
        let paths = [
            ("JWT_ENABLED", "1"),
            ("JWT_SECRET", "hunter2"),
            ("JWT_SKIP_PATHS", "/api/v1/status,/api/*"),
        ];
        let errors = errors(&[], &paths);
        assert!(errors[0].contains("\"/api/*\" must be an exact path"), "{errors:?}");
    }
}
