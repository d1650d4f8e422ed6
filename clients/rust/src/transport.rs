//! Connections to one broker, directly or through a proxy.

use std::io;

use tungstenite::http::Uri;

use crate::Error;
use crate::endpoint::{Endpoint, Stream};
use crate::proxy::Proxy;

pub(crate) struct Credentials {
    pub(crate) token: Option<String>,
    pub(crate) tenant: Option<String>,
}

pub(crate) struct Broker {
    pub(crate) url: Uri,
    endpoint: Endpoint,
    pub(crate) proxy: Option<Proxy>,
}

impl Broker {
    pub(crate) fn new(text: &str, ca_pem: Option<&[u8]>) -> Result<Broker, Error> {
        let url: Uri = text.parse().unwrap_or_default();
        let invalid =
            || Error::Invalid(format!("not an http(s) URL: {}", without_credentials(text)));
        let endpoint = Endpoint::new(&url, 80, ca_pem)?.ok_or_else(invalid)?;
        let proxy = Proxy::from_environment(endpoint.tls.is_some(), &endpoint.host)?;
        Ok(Broker { url, endpoint, proxy })
    }

    pub(crate) async fn connect(&self) -> io::Result<Box<dyn Stream>> {
        let Some(proxy) = &self.proxy else {
            return self.endpoint.connect().await;
        };
        self.endpoint.start_tls(proxy.open_tunnel(&self.endpoint).await?).await
    }

    pub(crate) fn session_url(&self) -> String {
        let authority = self.url.authority().map_or("", |authority| authority.as_str());
        let prefix = self.url.path().trim_end_matches('/');
        format!("ws://{authority}{prefix}/api/v1/ephemeral/session")
    }
}

/// Removes any user name and password from a URL, for error messages.
pub(crate) fn without_credentials(url: &str) -> &str {
    url.rsplit_once('@').map_or(url, |(_, rest)| rest)
}
