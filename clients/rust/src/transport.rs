//! Connections to one broker: directly, through a proxy, or over a Unix socket.

use std::io;

#[cfg(unix)]
use queen_dial::unix::{self, SocketPath};
use tungstenite::http::Uri;

use crate::Error;
use crate::endpoint::{Endpoint, Stream};
use crate::proxy::Proxy;

const SESSION_PATH: &str = "/api/v1/ephemeral/session";

pub(crate) struct Credentials {
    pub(crate) token: Option<String>,
    pub(crate) tenant: Option<String>,
}

pub(crate) struct Broker {
    /// For error messages, so it has no password.
    name: String,
    pub(crate) session_url: String,
    address: Address,
}

enum Address {
    Direct(Endpoint),
    Proxied(Endpoint, Proxy),
    #[cfg(unix)]
    Unix(SocketPath),
}

impl Broker {
    pub(crate) fn new(text: &str, ca_pem: Option<&[u8]>) -> Result<Broker, Error> {
        #[cfg(unix)]
        if let Some(path) = SocketPath::from_url(text).map_err(Error::invalid)? {
            let session_url = format!("ws://{}{SESSION_PATH}", unix::HOST);
            return Ok(Broker {
                name: path.to_string(),
                session_url,
                address: Address::Unix(path),
            });
        }
        let url: Uri = text.parse().unwrap_or_default();
        // A user name and a password may precede the host.
        let name = text.rsplit_once('@').map_or(text, |(_, rest)| rest).to_owned();
        let schemes = if cfg!(unix) { "http(s) or unix" } else { "http(s)" };
        let invalid = || Error::Invalid(format!("not an {schemes} URL: {name}"));
        let endpoint = Endpoint::new(&url, 80, ca_pem)?.ok_or_else(invalid)?;
        let address = match Proxy::from_environment(endpoint.tls.is_some(), &endpoint.host)? {
            Some(proxy) => Address::Proxied(endpoint, proxy),
            None => Address::Direct(endpoint),
        };
        let authority = url.authority().map_or("", |authority| authority.as_str());
        let prefix = url.path().trim_end_matches('/');
        Ok(Broker { name, session_url: format!("ws://{authority}{prefix}{SESSION_PATH}"), address })
    }

    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        match &self.address {
            Address::Direct(endpoint) => endpoint.connect().await,
            Address::Proxied(endpoint, proxy) => {
                endpoint.start_tls(proxy.open_tunnel(endpoint).await?).await
            }
            #[cfg(unix)]
            Address::Unix(path) => Ok(Box::new(tokio::net::UnixStream::from_std(path.connect()?)?)),
        }
    }

    /// Describes a failure to open a session.
    pub(crate) fn describe_failure(&self, cause: &str) -> String {
        let failure = format!("cannot connect to {}: {cause}", self.name);
        match &self.address {
            Address::Proxied(_, proxy) => format!("{failure}, through {proxy}"),
            _ => failure,
        }
    }
}
