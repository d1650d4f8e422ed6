//! Reads the JSON Web Key Set that `JWT_JWKS_URL` names.

use std::fs::File;
use std::io::{self, Read};
use std::time::Duration;

use queen_http_client::HttpClient;

const DOCUMENT_BYTES_MAX: u64 = 1 << 20;
/// A lookup takes 10 s if two name servers are silent.
const FETCH_TIMEOUT: Duration = Duration::from_secs(20);

/// Returns the file that `location` names, if it is not the URL of a server.
pub(super) fn path(location: &str) -> Option<&str> {
    location.strip_prefix("file://").or((!location.contains("://")).then_some(location))
}

/// `location` is a URL or a path.
pub(super) fn fetch(location: &str) -> io::Result<Vec<u8>> {
    let reader: Box<dyn Read> = match path(location) {
        Some(path) => Box::new(File::open(path)?),
        None => {
            let response =
                HttpClient::new(location, FETCH_TIMEOUT).get(location).map_err(io::Error::other)?;
            if response.status() != 200 {
                return Err(io::Error::other(format!("status {}", response.status())));
            }
            Box::new(response.into_body().into_reader())
        }
    };
    let mut document = Vec::new();
    if reader.take(DOCUMENT_BYTES_MAX + 1).read_to_end(&mut document)? as u64 > DOCUMENT_BYTES_MAX {
        return Err(io::Error::other("the key set is larger than 1 MiB"));
    }
    Ok(document)
}
