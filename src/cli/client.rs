//! The HTTP client that commands use to call the broker. It maps error statuses to [`CliError`]
//! variants, which determine the exit code.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io::{BufRead, BufReader};
use std::time::Duration;

use percent_encoding::{NON_ALPHANUMERIC, PercentEncode, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_json::value::RawValue;
use ureq::Body;
use ureq::http::Response;

use super::args::Options;
use super::json::{self, Json};
use super::output::{self, Column, Rows};
use super::token_file::TokenFile;
use super::{CliError, CliResult};
use queen_dial::unix::{self, SocketPath};
use queen_http_client::HttpClient;

pub(super) const PAGE_ROWS: usize = 1_000;
/// The request timeout, which exceeds the longest long poll.
const TIMEOUT: Duration = Duration::from_secs(330);
/// Leaves the library time to raise its limits on a slow network.
const REGISTRATION_TIMEOUT: Duration = Duration::from_secs(30);
/// A larger request body is sent only after `100 Continue`. The broker closes the connection when
/// it rejects a request early, and the failed write would hide its response.
const IMMEDIATE_BODY_BYTES_MAX: usize = 1 << 20;

pub(super) struct Client {
    pub options: Options,
    /// The start of the URL of each HTTP request. All go to the first broker of the list.
    base_url: String,
    /// Names that broker in errors, so it has no password.
    server: String,
    http: HttpClient,
}

/// A request that has failed.
pub(super) struct Failure {
    pub error: CliError,
    /// The request had no effect, and can only succeed if it is smaller.
    pub is_too_large: bool,
}

impl<E: Into<CliError>> From<E> for Failure {
    fn from(error: E) -> Failure {
        Failure { error: error.into(), is_too_large: false }
    }
}

/// Escapes a path segment or query value.
pub(super) fn escape(text: &str) -> PercentEncode<'_> {
    utf8_percent_encode(text, NON_ALPHANUMERIC)
}

/// Waits until the library has registered a worker or a subscriber.
pub(super) async fn register<T>(
    registration: impl Future<Output = Result<T, queen_rpc::Error>>,
) -> CliResult<T> {
    let result = tokio::time::timeout(REGISTRATION_TIMEOUT, registration).await;
    Ok(result.map_err(|_| CliError::no_session())??)
}

/// Prints each distinct warning of a response, or of the results in an array, to standard error.
fn print_warnings(response: &str) {
    // Most responses have none, and need not be parsed twice.
    if !response.contains(r#""warnings""#) {
        return;
    }
    let response: &RawValue = serde_json::from_str(response).unwrap_or(RawValue::NULL);
    let results: Vec<&RawValue> = json::decode(response, "").unwrap_or_else(|| vec![response]);
    let warnings =
        results.iter().filter_map(|result| json::decode::<Vec<String>>(result, "/warnings"));
    for warning in BTreeSet::from_iter(warnings.flatten()) {
        output::warn(format!("warning: {warning}"));
    }
}

/// Listings and paths.
impl Client {
    /// Sends a DELETE request and prints `sentence`. The API reports a missing item with status
    /// 200 and `false` in the response field named `flag`. `item` is the noun for the error
    /// message.
    pub(super) fn remove(&self, path: &str, flag: &str, item: &str, sentence: &str) -> CliResult {
        match self.delete(path)? {
            response if json::decode(&response, &format!("/{flag}")) == Some(false) => {
                Err(CliError::NotFound(format!("no such {item}")))
            }
            response => output::result(&self.options, &response, sentence),
        }
    }

    /// Prints the rows in the field `key` of every page of a listing. Each page's `nextAfter` or
    /// `next` is the `after` parameter of the next request. `path` must already contain a `?`.
    pub(super) fn list(&self, path: &str, key: &str, columns: &[Column]) -> CliResult {
        let page = |after: Option<&str>| {
            self.get(
                &after.map_or(path.to_owned(), |after| format!("{path}&after={}", escape(after))),
            )
        };
        self.list_pages(key, columns, page)
    }

    pub(super) fn list_pages(
        &self,
        key: &str,
        columns: &[Column],
        fetch: impl Fn(Option<&str>) -> CliResult<Json>,
    ) -> CliResult {
        let mut rows = Rows::new(&self.options, columns);
        let mut after = None::<String>;
        loop {
            let page = fetch(after.as_deref())?;
            let page = json::Object::new(&page);
            rows.add(page.at(&format!("/{key}")))?;
            after = page.decode("/nextAfter").or_else(|| page.decode("/next"));
            if after.is_some() {
                continue;
            }
            rows.finish()?;
            if page.decode::<u64>("/nextOffset").is_some() {
                return Err(CliError::Failed(
                    "the listing is incomplete: the broker has more rows, but gave no cursor for \
                     them; upgrade the broker"
                        .to_owned(),
                ));
            }
            return Ok(());
        }
    }

    pub(super) fn queue_path(&self, queue: &str) -> String {
        let base = if self.options.ephemeral { "ephemeral/queue" } else { "resources/queues" };
        format!("{base}/{}", escape(queue))
    }

    pub(super) fn group_path(&self, queue: &str, group: &str) -> String {
        let queue = escape(queue);
        let group = escape(group);
        if self.options.ephemeral {
            format!("ephemeral/queues/{queue}/groups/{group}")
        } else {
            format!("consumer-groups/{group}/queues/{queue}")
        }
    }
}

impl Options {
    pub(super) fn urls(&self) -> Vec<&str> {
        self.url.split(',').map(str::trim).filter(|url| !url.is_empty()).collect()
    }

    /// The settings for a client of the Rust library.
    pub(super) fn library_options(&self) -> queen_rpc::Options {
        queen_rpc::Options {
            token: self.token.clone().filter(|_| self.token_file.is_none()),
            token_source: self.token_file.as_ref().map(|file| file.source.clone()),
            tenant: self.tenant.clone(),
            name: Some("queen-cli".to_owned()),
            ..queen_rpc::Options::default()
        }
    }
}

impl Client {
    pub(super) fn new(options: Options) -> Client {
        Client::with_timeout(options, TIMEOUT)
    }

    pub(super) fn with_timeout(options: Options, timeout: Duration) -> Client {
        let url = options.urls().first().copied().unwrap_or_default();
        if let Ok(Some(path)) = SocketPath::from_url(url) {
            let (base_url, server) = (format!("http://{}", unix::HOST), path.to_string());
            return Client {
                http: HttpClient::for_socket(path, timeout),
                base_url,
                server,
                options,
            };
        }
        let base_url = url.trim_end_matches('/').to_owned();
        let server = base_url.rsplit_once('@').map_or(&*base_url, |(_, rest)| rest).to_owned();
        Client { http: HttpClient::new(&base_url, timeout), base_url, server, options }
    }

    /// Runs `command` with a client of the Rust library.
    pub(super) fn with_session(
        &self,
        command: impl AsyncFnOnce(&queen_rpc::Client) -> CliResult,
    ) -> CliResult {
        // The library would wait for an unreachable broker.
        self.get::<Json>("/livez")?;
        self.with_library(command)
    }

    /// Like [`Self::with_session`], but the broker need not be reachable yet.
    pub(super) fn with_library(
        &self,
        command: impl AsyncFnOnce(&queen_rpc::Client) -> CliResult,
    ) -> CliResult {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        let session = queen_rpc::Client::new(&self.options.urls(), self.options.library_options())?;
        runtime.block_on(command(&session))
    }

    pub(super) fn get<T: DeserializeOwned>(&self, path: &str) -> CliResult<T> {
        self.call("GET", path, "")
    }

    pub(super) fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: impl ToString,
    ) -> CliResult<T> {
        self.call("POST", path, body)
    }

    pub(super) fn delete(&self, path: &str) -> CliResult<Json> {
        self.call("DELETE", path, "")
    }

    /// Sends a request and decodes the JSON response. A `path` without a leading slash is relative
    /// to `/api/v1/`. A 204 response is decoded as `{}`.
    pub(super) fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: impl ToString,
    ) -> CliResult<T> {
        self.try_call(method, path, body.to_string()).map_err(|failure| failure.error)
    }

    /// Like [`Self::call`], for a request that can be split.
    pub(super) fn try_call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: String,
    ) -> Result<T, Failure> {
        let mut response = self.open(method, path, body, "*/*")?;
        let response =
            if response.status() == 204 { "{}".to_owned() } else { self.read(&mut response)? };
        print_warnings(&response);
        Ok(serde_json::from_str(&response)?)
    }

    /// Sends a POST request that asks for Server-Sent Events, and returns the lines of the response.
    pub(super) fn post_for_events(
        &self,
        path: &str,
        body: String,
    ) -> CliResult<impl Iterator<Item = CliResult<String>>> {
        let response =
            self.open("POST", path, body, "text/event-stream").map_err(|failure| failure.error)?;
        let lines = BufReader::new(response.into_body().into_reader()).lines();
        Ok(lines.map(|line| line.map_err(|error| self.unreachable(error))))
    }

    fn read(&self, response: &mut Response<Body>) -> CliResult<String> {
        response.body_mut().with_config().read_to_string().map_err(|error| self.unreachable(error))
    }

    fn unreachable(&self, error: impl Display) -> CliError {
        let server = &self.server;
        CliError::Unavailable(format!("no response from {server}: {error}; check QUEEN_URL"))
    }

    /// Returns a successful response, whose body has not been read.
    fn open(
        &self,
        method: &str,
        path: &str,
        body: String,
        accept: &str,
    ) -> Result<Response<Body>, Failure> {
        let url = self.base_url.as_str();
        let prefix = if path.starts_with('/') { "" } else { "/api/v1/" };
        let mut request =
            ureq::http::Request::builder().method(method).uri(format!("{url}{prefix}{path}"));
        request = request.header("accept", accept);
        let from_file = self.options.token_file.as_ref().map(TokenFile::read);
        if let Some(token) = from_file.as_ref().or(self.options.token.as_ref()) {
            request = request.header("authorization", format!("Bearer {token}"));
        }
        if let Some(tenant) = &self.options.tenant {
            request = request.header("x-queen-tenant", tenant.as_bytes());
        }
        if body.len() > IMMEDIATE_BODY_BYTES_MAX {
            request = request.header("expect", "100-continue");
        }
        let request = request
            .body(body)
            .map_err(|error| CliError::Usage(format!("invalid URL, token or tenant: {error}")))?;
        let mut response = self.http.send(request).map_err(|error| self.unreachable(error))?;
        let kind = match response.status().as_u16() {
            200..300 => return Ok(response),
            400 | 413 => CliError::Usage,
            401 | 403 => CliError::Denied,
            404 => CliError::NotFound,
            429 => CliError::Overloaded,
            502..=504 => CliError::Unavailable,
            _ => CliError::Failed,
        };
        let text = self.read(&mut response)?;
        let body = serde_json::from_str(&text).unwrap_or(RawValue::NULL);
        Err(Failure {
            error: broker_error(kind, &text, response.status()),
            is_too_large: response.status() == 413
                || json::decode(body, "/permanent") == Some(true),
        })
    }
}

/// Converts the JSON of an error. `detail` is added to its message.
pub(super) fn broker_error(
    kind: fn(String) -> CliError,
    text: &str,
    detail: impl Display,
) -> CliError {
    // The `data` of this error may be JSON that `Value` rejects.
    let raw = serde_json::from_str(text).unwrap_or(RawValue::NULL);
    if json::decode(raw, "/code") == Some("handler_error") {
        let message = json::at(raw, "/error");
        return CliError::Failed(format!("the responder failed: {message}"));
    }
    let body: Value = serde_json::from_str(text).unwrap_or_default();
    // The 503 of `/health` has only a `reason`.
    let fields = ["detail", "error", "reason"];
    let message = fields.into_iter().find_map(|field| body[field].as_str()).unwrap_or(text);
    kind(format!("{message} ({detail})"))
}
