//! `QUEEN_TOKEN_FILE`: a bearer token that another program renews.

use std::ffi::OsString;
use std::sync::{Arc, Mutex};
use std::{env, fs};

use queen_rpc::TokenSource;

use super::CliResult;

#[derive(Clone)]
pub(super) struct TokenFile {
    /// Renews the token of a session.
    pub source: TokenSource,
    path: OsString,
    latest: Arc<Mutex<String>>,
}

impl TokenFile {
    /// Fails if the file is empty or cannot be read.
    pub(super) fn from_env() -> CliResult<Option<TokenFile>> {
        let Some(path) = env::var_os("QUEEN_TOKEN_FILE").filter(|path| !path.is_empty()) else {
            return Ok(None);
        };
        Ok(Some(TokenFile { source: TokenSource::from_file(&path)?, path, latest: Arc::default() }))
    }

    /// Returns the token for an HTTP request, or the previous one while the file is being replaced.
    pub(super) fn read(&self) -> String {
        let bytes = fs::read(&self.path).unwrap_or_default();
        let mut latest = self.latest.lock().expect("not poisoned");
        let token = queen_wire::text::decode(&bytes).unwrap_or_default().trim();
        if !token.is_empty() {
            token.clone_into(&mut latest);
        }
        latest.clone()
    }
}
