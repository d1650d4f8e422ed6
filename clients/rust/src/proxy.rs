//! Tunnels through an HTTP proxy (RFC 9110, section 9.3.6).

use std::{env, fmt, io};

use base64::prelude::{BASE64_STANDARD, Engine};
use percent_encoding::percent_decode_str;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tungstenite::http::Uri;

use crate::Error;
use crate::endpoint::{Endpoint, Stream};
use queen_dial::proxy_rules;

const HEAD_BYTES_MAX: usize = 16 * 1024;

pub(crate) struct Proxy {
    endpoint: Endpoint,
    /// A complete header line, or empty.
    authorization: String,
    variable: &'static str,
}

/// Omits the proxy's credentials.
impl fmt::Display for Proxy {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "the proxy {} ({})", self.endpoint.authority(), self.variable)
    }
}

impl Proxy {
    /// Returns the proxy for a broker, or `None` for a direct connection.
    pub(crate) fn from_environment(is_https: bool, host: &str) -> Result<Option<Proxy>, Error> {
        let Some((variable, value)) =
            proxy_rules::select(is_https, host, |name| env::var(name).ok())
        else {
            return Ok(None);
        };
        let scheme = if value.contains("://") { "" } else { "http://" };
        let url: Uri = format!("{scheme}{value}").parse().unwrap_or_default();
        let endpoint = Endpoint::new(&url, proxy_rules::DEFAULT_PORT, None)?
            .ok_or_else(|| Error::Invalid(proxy_rules::unsupported(variable)))?;
        let credentials = url.authority().and_then(|authority| authority.as_str().rsplit_once('@'));
        let authorization = credentials.map_or_else(String::new, |(credentials, _)| {
            let (user, password) = credentials.split_once(':').unwrap_or((credentials, ""));
            let decoded = Vec::from_iter(percent_decode_str(&format!("{user}:{password}")));
            format!("Proxy-Authorization: Basic {}\r\n", BASE64_STANDARD.encode(decoded))
        });
        Ok(Some(Proxy { endpoint, authorization, variable }))
    }

    pub(crate) async fn open_tunnel(&self, target: &Endpoint) -> io::Result<Box<dyn Stream>> {
        let mut stream = self.endpoint.connect().await?;
        let (target, authorization) = (target.authority(), &self.authorization);
        let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{authorization}\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            if head.len() == HEAD_BYTES_MAX {
                return Err(io::Error::other("the response to CONNECT is too long"));
            }
            head.push(stream.read_u8().await?);
        }
        match String::from_utf8_lossy(&head).split_ascii_whitespace().nth(1).unwrap_or_default() {
            status if status.starts_with('2') => Ok(stream),
            status => Err(io::Error::other(format!("CONNECT failed with status {status}"))),
        }
    }
}
