//! The blocking HTTP client of the command line and of key set downloads.

mod proxy;
mod transport;
mod unix;

use std::time::Duration;

use ureq::config::Config;
use ureq::http::{Request, Response, Uri};
use ureq::unversioned::resolver::DefaultResolver;
use ureq::unversioned::transport::{ConnectProxyConnector, Connector};
use ureq::{Agent, AsSendBody, Body, Proxy};

use proxy::SelectedProxy;
use queen_dial::unix::SocketPath;
use transport::{RetryingConnector, TlsConnector};
use unix::{NoResolver, UnixConnector};

/// A client for one server. It trusts the system's certificates, or those in `SSL_CERT_FILE`, and
/// selects a proxy as curl does. It follows no redirects, and returns responses of any status.
#[derive(Debug)]
pub struct HttpClient {
    agent: Agent,
    /// The error is reported by the first request, because some commands send none.
    proxy: Result<Option<SelectedProxy>, String>,
}

fn config(proxy: Option<Proxy>, timeout: Duration) -> Config {
    Agent::config_builder()
        .proxy(proxy)
        .http_status_as_error(false)
        .max_redirects(0)
        .timeout_global(Some(timeout))
        .build()
}

impl HttpClient {
    pub fn new(url: &str, timeout: Duration) -> HttpClient {
        let url: Uri = url.parse().unwrap_or_default();
        let proxy = proxy::select(&url, |name| std::env::var(name).ok());
        let selected = proxy.as_ref().ok().and_then(Option::as_ref);
        let config = config(selected.map(|selected| selected.proxy.clone()), timeout);
        let connector =
            ().chain(ConnectProxyConnector::default())
                .chain(RetryingConnector::default())
                .chain(TlsConnector::default());
        let agent = Agent::with_parts(config, connector, DefaultResolver::default());
        HttpClient { agent, proxy }
    }

    /// Returns a client that sends every request to a Unix socket, without a proxy or TLS.
    pub fn for_socket(path: SocketPath, timeout: Duration) -> HttpClient {
        let agent = Agent::with_parts(config(None, timeout), UnixConnector(path), NoResolver);
        HttpClient { agent, proxy: Ok(None) }
    }

    /// # Errors
    /// No response has arrived. The message names the proxy, and contains no credentials.
    pub fn send(&self, request: Request<impl AsSendBody>) -> Result<Response<Body>, String> {
        let proxy = self.proxy.as_ref().map_err(String::clone)?;
        self.agent.run(request).map_err(|error| match (error, proxy) {
            // This error quotes the URL, which may contain a password.
            (ureq::Error::BadUri(_), _) => "the URL must begin with http:// or https://".to_owned(),
            (error, Some(proxy)) => format!("{error}, through {proxy}"),
            (ureq::Error::Io(error), None) => error.to_string(),
            (error, None) => error.to_string(),
        })
    }

    /// Sends a `GET` request, like [`Self::send`].
    pub fn get(&self, url: &str) -> Result<Response<Body>, String> {
        let request =
            Request::get(url).body(()).map_err(|error| format!("invalid URL: {error}"))?;
        self.send(request)
    }
}
