//! Controls a client in any language, so that each test covers all libraries.
//!
//! A driver reads lines of `[[tag, command], ...]`, starts the commands of a line together, and
//! writes `[tag, outcome]` for each. `RustDriver::execute` defines the commands, and `handle` the
//! handler. The handler "stubborn" ignores its cancellation, which in Rust only a blocking one can.
//! Where the language allows it, a driver empties an array payload as soon as it has made
//! the request.
//!
//! `{"$bytes": [1, 2]}` stands for bytes, and "$nan" and "$infinity" for those numbers. A value
//! that a library cannot send or receive intact has the error code "invalid". The connection
//! callbacks fail after they have recorded their event. A gap is the error "gap", and "$end" is the
//! end of a subscription or watch. A member event is `[type, member or members]`. URLs are tried in
//! order, unless the option `shuffleUrls` is set.

use std::assert_matches;
use std::collections::HashMap;
use std::future::pending;
use std::io::{self, BufRead, BufReader, Write};
use std::path::PathBuf;
use std::process::{self, Child, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use futures_util::{Stream, stream};
use queen_rpc::{
    Callback, Client, Error, Event, HandlerError, Headers, MemberEvent, MemberWatch, Message,
    Options, Payload, Reply, Request, RequestOptions, ServeOptions, Service, Subscription,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json, value::to_raw_value};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::clients::scripts::{node, python, script_dir};
use crate::support::poll::{eventually_within, sleep};

pub(super) const DEADLINE: Duration = Duration::from_secs(60);
pub(super) const LANGUAGES: [Language; 3] = [Language::Rust, Language::Python, Language::Node];

#[derive(Clone, Copy, Debug)]
pub(super) enum Language {
    Rust,
    Python,
    Node,
}

impl Language {
    /// `None` for Rust.
    pub(super) fn interpreter(self) -> Option<PathBuf> {
        match self {
            Language::Rust => None,
            Language::Python => Some(python()),
            Language::Node => Some(node()),
        }
    }
}

/// A value, or an error's code and message.
pub(super) type Outcome = Result<Value, (String, String)>;
type Line = Vec<(u64, Command)>;

#[derive(Clone, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Command {
    op: &'static str,
    queue: String,
    data: Value,
    timeout_ms: u64,
    headers: Option<Headers>,
    wait_for_responder: bool,
    label: Value,
    blocking: bool,
    abandon_after_ms: Option<u64>,
}

pub(super) fn command(op: &'static str, queue: &str, data: impl Serialize) -> Command {
    Command {
        op,
        queue: queue.to_owned(),
        data: json!(data),
        // Longer than DEADLINE, so a call that can only end by timing out fails the test.
        timeout_ms: 120_000,
        headers: None,
        wait_for_responder: false,
        label: Value::Null,
        blocking: false,
        abandon_after_ms: None,
    }
}

impl Command {
    pub(super) fn timeout_ms(self, timeout_ms: u64) -> Command {
        Command { timeout_ms, ..self }
    }

    /// The outcome then has the reply's `data` and `headers`.
    pub(super) fn headers(self, headers: Value) -> Command {
        Command { headers: serde_json::from_value(headers).unwrap(), ..self }
    }

    pub(super) fn blocking(self, blocking: bool) -> Command {
        Command { blocking, ..self }
    }

    pub(super) fn abandon_after_ms(self, limit_ms: u64) -> Command {
        Command { abandon_after_ms: Some(limit_ms), ..self }
    }

    pub(super) fn label(self, label: impl Serialize) -> Command {
        Command { label: json!(label), ..self }
    }

    pub(super) fn wait_for_responder(self) -> Command {
        Command { wait_for_responder: true, ..self }
    }
}

enum Backend {
    Thread(UnboundedSender<Line>),
    Process(Child),
}

pub(super) struct Driver {
    backend: Backend,
    outcomes: mpsc::Receiver<(u64, Outcome)>,
    finished: HashMap<u64, Outcome>,
    next_tag: u64,
}

impl Driver {
    pub(super) fn new(language: Language, options: Value) -> Driver {
        Driver::with_variables(language, options, &[])
    }

    /// The environment variables do not apply to Rust, which runs in this process.
    pub(super) fn with_variables(
        language: Language,
        options: Value,
        variables: &[(&str, &str)],
    ) -> Driver {
        let (sender, outcomes) = mpsc::channel();
        let spawn = |interpreter, script| {
            let mut child = process::Command::new(interpreter)
                .arg(script_dir().join(script))
                .arg(options.to_string())
                .envs(variables.iter().copied())
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .expect("`bash tests/all.sh` installs the interpreters and libraries");
            let (stdout, sender) = (child.stdout.take().unwrap(), sender.clone());
            thread::spawn(move || {
                for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                    let _ = sender.send(serde_json::from_str(&line).unwrap());
                }
            });
            Backend::Process(child)
        };
        let backend = match language {
            Language::Python => spawn(python(), "rpc/driver.py"),
            Language::Node => spawn(node(), "rpc/driver.mjs"),
            Language::Rust => {
                let (input, lines) = unbounded_channel();
                thread::spawn(move || run_rust(&options, lines, &sender));
                Backend::Thread(input)
            }
        };
        Driver { backend, outcomes, finished: HashMap::new(), next_tag: 0 }
    }

    pub(super) fn start_all(&mut self, commands: impl IntoIterator<Item = Command>) -> Vec<u64> {
        let line: Line = (self.next_tag..).zip(commands).collect();
        let tags = line.iter().map(|(tag, _)| *tag).collect();
        self.next_tag += line.len() as u64;
        match &self.backend {
            Backend::Thread(input) => input.send(line).unwrap(),
            Backend::Process(child) => {
                let text = serde_json::to_string(&line).unwrap();
                writeln!(child.stdin.as_ref().unwrap(), "{text}").unwrap();
            }
        }
        tags
    }

    pub(super) fn start(&mut self, command: Command) -> u64 {
        self.start_all([command])[0]
    }

    #[track_caller]
    pub(super) fn outcome(&mut self, tag: u64) -> Outcome {
        while !self.finished.contains_key(&tag) {
            let (tag, outcome) = self.outcomes.recv_timeout(DEADLINE).expect("an outcome");
            self.finished.insert(tag, outcome);
        }
        self.finished.remove(&tag).unwrap()
    }

    pub(super) fn has_finished(&mut self, tag: u64) -> bool {
        self.finished.extend(self.outcomes.try_iter());
        self.finished.contains_key(&tag)
    }

    /// Returns the value of a command, or its error code.
    #[track_caller]
    pub(super) fn wait(&mut self, tag: u64) -> Value {
        self.outcome(tag).unwrap_or_else(|(code, _)| code.into())
    }

    #[track_caller]
    pub(super) fn call(&mut self, command: Command) -> Value {
        let tag = self.start(command);
        self.wait(tag)
    }

    /// Runs a command that must succeed.
    #[track_caller]
    pub(super) fn run(&mut self, op: &'static str, queue: &str, data: impl Serialize) -> Value {
        let tag = self.start(command(op, queue, data));
        self.outcome(tag).unwrap()
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        if let Backend::Process(child) = &mut self.backend {
            let _ = child.kill().and_then(|()| child.wait());
        }
    }
}

/// Connection changes, the progress of handlers that wait, started jobs, and log entries.
#[derive(Clone, Default)]
struct Events(Arc<std::sync::Mutex<Vec<String>>>);

impl Events {
    fn record(&self, event: &str) {
        self.0.lock().unwrap().push(event.to_owned());
    }

    fn callback(&self, event: &'static str) -> Option<Callback> {
        let events = self.clone();
        Some(Arc::new(move || {
            events.record(event);
            std::panic::resume_unwind(Box::new(event));
        }))
    }
}

impl Write for Events {
    fn write(&mut self, entry: &[u8]) -> io::Result<usize> {
        self.record(&format!("log: {}", String::from_utf8_lossy(entry)));
        Ok(entry.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct RecordCancellation<'a>(&'a Events);

impl Drop for RecordCancellation<'_> {
    fn drop(&mut self) {
        self.0.record("cancelled");
    }
}

/// The payload for the handler of `serveStream`. That yields `[index, padding]` and records "part"
/// `count` times, and records "ended" however it ends.
#[derive(Deserialize)]
struct Plan {
    count: u32,
    #[serde(default)]
    padding: usize,
    /// "fail", "hang", or "linger", with which the cleanup of a generator waits for `release`.
    #[serde(default)]
    then: String,
}

struct Generator {
    plan: Plan,
    events: Events,
}

impl Generator {
    fn into_stream(self) -> impl Stream<Item = Result<Value, &'static str>> {
        stream::unfold((self, 0), |(this, index)| async move {
            let part = match &*this.plan.then {
                _ if index < this.plan.count => {
                    this.events.record("part");
                    Ok(json!([index, "é".repeat(this.plan.padding)]))
                }
                "fail" => Err("out of stock"),
                "hang" => pending().await,
                _ => return None,
            };
            Some((part, (this, index + 1)))
        })
    }
}

impl Drop for Generator {
    fn drop(&mut self) {
        self.events.record("ended");
    }
}

struct RustDriver {
    client: Client,
    events: Events,
    /// Closed by `release`.
    blocked: Semaphore,
    /// The last one is the target of `close`.
    services: Mutex<Vec<Service>>,
    subscriptions: Mutex<HashMap<String, Arc<Mutex<Subscription>>>>,
    watch: Mutex<Option<MemberWatch>>,
}

#[tokio::main(flavor = "current_thread")]
async fn run_rust(
    settings: &Value,
    mut lines: UnboundedReceiver<Line>,
    outcomes: &mpsc::Sender<(u64, Outcome)>,
) {
    let urls: Vec<String> = serde_json::from_value(settings["urls"].clone()).unwrap();
    let events = Events::default();
    let log = events.clone();
    let logger = tracing_subscriber::fmt().with_writer(move || log.clone()).finish();
    let _logger = tracing::subscriber::set_default(logger);
    let options = Options {
        token: settings["token"].as_str().map(Into::into),
        token_source: None,
        tenant: settings["tenant"].as_str().map(Into::into),
        name: settings["name"].as_str().map(Into::into),
        ca_pem: settings["ca"].as_str().map(Into::into),
        shuffle_urls: settings["shuffleUrls"] == true,
        publish_timeout: DEADLINE,
        on_connected: events.callback("connected"),
        on_disconnected: events.callback("disconnected"),
    };
    let new_driver = || {
        Arc::new(RustDriver {
            client: Client::new(&urls, options.clone()).unwrap(),
            events: events.clone(),
            blocked: Semaphore::new(0),
            services: Mutex::default(),
            subscriptions: Mutex::default(),
            watch: Mutex::default(),
        })
    };
    let mut driver = new_driver();
    let mut tasks = Vec::<JoinHandle<()>>::new();
    while let Some(line) = lines.recv().await {
        for (tag, command) in line {
            if command.op == "cancel" {
                tasks[command.data.as_u64().unwrap() as usize].abort();
            } else if command.op == "closeClient" {
                // A client closes when it and its calls have been dropped.
                tasks.iter().for_each(JoinHandle::abort);
                driver.services.lock().await.clear();
                driver = new_driver();
            }
            let (driver, outcomes) = (Arc::clone(&driver), outcomes.clone());
            tasks.push(tokio::spawn(async move {
                let _ = outcomes.send((tag, driver.execute(command).await.map_err(describe)));
            }));
        }
    }
}

impl RustDriver {
    async fn execute(self: &Arc<Self>, command: Command) -> Result<Value, Error> {
        let (client, queue, data) = (&self.client, &command.queue, &command.data);
        let timeout = Duration::from_millis(command.timeout_ms);
        match command.op {
            "request" => return self.request(&command).await,
            "requestInteger" => {
                let reply: Value = client.request(queue, data, options_of(&command)).await?;
                return Ok(reply.to_string().into());
            }
            "publish" if data == "$nan" => client.publish(queue, nested_nan(), DEADLINE).await?,
            "publish" => client.publish(queue, data, DEADLINE).await?,
            "requestMany" => return Ok(self.request_many(&command).await),
            "requestFirst" => {
                let mut replies = client.request_many(queue, data, options_of(&command)).await?;
                return replies.next().await.unwrap();
            }
            "requestStream" => return Ok(self.request_stream(&command).await),
            "serveStream" => {
                let events = self.events.clone();
                let handler = move |plan| Generator { plan, events: events.clone() }.into_stream();
                let service = client.serve_stream(queue, handler, data.as_u64().unwrap() as usize);
                self.services.lock().await.push(service.await?);
            }
            "serve" | "serveBroadcast" => self.serve(&command).await?,
            "subscribe" | "subscribeWithSubject" => {
                let subscription = client.subscribe_with_label(queue, &command.label).await?;
                let subscription = Arc::new(Mutex::new(subscription));
                self.subscriptions.lock().await.insert(queue.clone(), subscription);
            }
            "next" | "nextWithSubject" => {
                let subscription = self.subscription(queue).await.unwrap();
                return match subscription.lock().await.next().await.transpose()? {
                    Some(Event::Message(Message { payload, subject, .. })) => match command.op {
                        "next" => Ok(payload),
                        _ => Ok(json!({"payload": payload, "subject": subject})),
                    },
                    Some(Event::Gap) => {
                        Err(Error::Rejected { status: 0, code: "gap".into(), message: "".into() })
                    }
                    None => Ok("$end".into()),
                };
            }
            "close" => match self.subscription(queue).await {
                Some(subscription) => subscription.lock().await.close().await,
                None => self.services.lock().await.pop().unwrap().close_within(timeout).await,
            },
            "watch" => *self.watch.lock().await = Some(client.watch_members(queue).await?),
            "nextEvent" | "watched" | "closeWatch" => {
                let mut watch = self.watch.lock().await;
                return use_watch(watch.as_mut().unwrap(), command.op).await;
            }
            "members" => return Ok(json!(client.members(queue).await?)),
            "countMembers" => return Ok(client.members(queue).await?.len().into()),
            "events" => return Ok(json!(*self.events.0.lock().unwrap())),
            "release" => self.blocked.close(),
            // Blocks the event loop.
            "busy" => sleep(Duration::from_millis(data.as_u64().unwrap())),
            "token" => client.set_token(data.as_str().unwrap())?,
            op => assert_matches!(op, "cancel" | "closeClient"),
        }
        Ok(Value::Null)
    }

    async fn subscription(&self, queue: &str) -> Option<Arc<Mutex<Subscription>>> {
        self.subscriptions.lock().await.get(queue).cloned()
    }

    /// A broadcast worker with a label handles that label instead of the payload.
    async fn serve(self: &Arc<Self>, command: &Command) -> Result<(), Error> {
        let Command { op, queue, data, label, .. } = command.clone();
        let broadcast = op == "serveBroadcast";
        let replacement = (broadcast && !label.is_null()).then(|| to_payload(&label));
        let driver = Arc::clone(self);
        let mut options =
            ServeOptions { broadcast, label, ..(data.as_u64().unwrap() as usize).into() };
        if let Some(limit_ms) = command.abandon_after_ms {
            options.abandon_after = Duration::from_millis(limit_ms);
        }
        let service = if command.blocking {
            let handler = move |request| driver.handle_blocking(request);
            self.client.serve_blocking(&queue, handler, options).await?
        } else {
            let handler = move |mut request: Request<Payload>| {
                request.payload = replacement.clone().unwrap_or(request.payload);
                Arc::clone(&driver).handle(request)
            };
            self.client.serve(&queue, handler, options).await?
        };
        self.services.lock().await.push(service);
        Ok(())
    }

    /// Returns the replies in order of arrival, and the error that ended the call.
    async fn request_many(&self, command: &Command) -> Value {
        let mut replies = Vec::new();
        let gathered = async {
            let payload = to_payload(&command.data);
            let mut call =
                self.client.request_many(&command.queue, payload, options_of(command)).await?;
            while let Some(reply) = call.next().await {
                replies.push(match reply {
                    Err(Error::Handler(error)) => json!({"$error": error.message}),
                    Err(error @ Error::WorkerLost) => json!({"$error": error.to_string()}),
                    reply => to_value(&reply?),
                });
            }
            Ok(())
        };
        let (error, missing) = match gathered.await {
            Ok(()) => (None, None),
            Err(Error::MissingReplies { missing }) => (Some("timeout".to_owned()), Some(missing)),
            Err(error) => (Some(describe(error).0), None),
        };
        json!({"replies": replies, "error": error, "missing": missing})
    }

    /// Returns the parts, and the error that followed them. After the first part, the label "leave"
    /// leaves the loop, and "pause" waits for `release`.
    async fn request_stream(&self, command: &Command) -> Value {
        let mut parts = Vec::new();
        let received = async {
            let payload = to_payload(&command.data);
            let mut stream =
                self.client.request_stream(&command.queue, payload, options_of(command)).await?;
            while let Some(part) = stream.next().await {
                parts.push(to_value(&part?));
                if command.label == "leave" {
                    break;
                } else if command.label == "pause" {
                    self.events.record("paused");
                    drop(self.blocked.acquire().await);
                }
            }
            Ok(())
        };
        let error = received.await.err().map(|error| describe(error).0);
        json!({"parts": parts, "error": error})
    }

    async fn request(&self, command: &Command) -> Result<Value, Error> {
        let Command { queue, data, .. } = command;
        let options = options_of(command);
        let reply: Result<Reply<Payload>, Error> = match data.as_str() {
            Some("$nan") => self.client.request(queue, nested_nan(), options).await,
            Some("$infinity") => self.client.request(queue, f32::INFINITY, options).await,
            _ => self.client.request(queue, to_payload(data), options).await,
        };
        match reply {
            Ok(Reply { payload, headers }) if command.headers.is_some() => {
                Ok(json!({"data": to_value(&payload), "headers": headers}))
            }
            Err(Error::Handler(HandlerError { code: Some(code), message, data })) => {
                Ok(json!({"handlerCode": code, "message": message, "data": data}))
            }
            reply => Ok(to_value(&reply?.payload)),
        }
    }

    /// Echoes the payload and the headers, unless the payload names another behaviour.
    async fn handle(
        self: Arc<Self>,
        request: Request<Payload>,
    ) -> Result<Reply<Payload>, HandlerError> {
        let Request { mut payload, headers, deadline, subject, .. } = request;
        let data = to_value(&payload);
        if let Some(job) = data.get("job") {
            self.events.record(&format!("job {job}"));
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        if let Some(service) = data["calls"].as_str() {
            let _: Value = self.client.request(service, 1, RequestOptions::default()).await?;
            let _: Value = self.client.request(service, 2, Duration::from_secs(600)).await?;
            self.client.publish("progress", 3, DEADLINE).await?;
        }
        match data.as_str() {
            Some("fail") => return Err("out of stock".into()),
            Some("reject") => {
                return Err(HandlerError::new("sold_out", "no tea", json!({"left": 0})));
            }
            // In the other languages, an error without a usable message.
            Some("panic") => panic!("as requested"),
            // An encoded payload cannot hold NaN, so `values` tests a typed handler.
            Some("nan") => return Err("not a number".into()),
            Some("block") => {
                self.events.record("blocked");
                drop(self.blocked.acquire().await);
            }
            Some("hang") => {
                self.events.record("started");
                let _cancellation = RecordCancellation(&self.events);
                pending::<()>().await;
            }
            Some("deadline") => {
                payload = to_payload(&json!((deadline - Instant::now()).as_millis() as u64));
            }
            Some("subject") => payload = to_payload(&json!(subject)),
            Some("close") => self.services.lock().await.pop().unwrap().close().await,
            _ => {}
        }
        let headers = headers.into_iter().map(|(name, value)| (format!("echo-{name}"), value));
        Ok(Reply { payload, headers: headers.collect() })
    }

    fn handle_blocking(&self, request: Request<Value>) -> Result<Value, &'static str> {
        if request.payload == "fail" {
            return Err("out of stock");
        }
        if request.payload == "stubborn" {
            self.events.record("started");
            let is_released = || self.blocked.is_closed();
            eventually_within(DEADLINE, "it is told", || request.is_cancelled() || is_released());
            if request.is_cancelled() {
                self.events.record("cancelled");
            }
            eventually_within(DEADLINE, "it is released", is_released);
        }
        Ok(request.payload)
    }
}

async fn use_watch(watch: &mut MemberWatch, op: &str) -> Result<Value, Error> {
    Ok(match op {
        "watched" => json!(Vec::from_iter(watch.members())),
        "closeWatch" => {
            watch.close().await;
            Value::Null
        }
        _ => match watch.next().await.transpose()? {
            Some(MemberEvent::List(members)) => json!(["list", members]),
            Some(MemberEvent::Joined(member)) => json!(["joined", member]),
            Some(MemberEvent::Left(member)) => json!(["left", member]),
            None => "$end".into(),
        },
    })
}

fn options_of(command: &Command) -> RequestOptions {
    RequestOptions {
        timeout: Some(Duration::from_millis(command.timeout_ms)),
        headers: command.headers.clone().unwrap_or_default(),
        wait_for_responder: command.wait_for_responder,
        ..RequestOptions::default()
    }
}

fn nested_nan() -> HashMap<&'static str, [f64; 1]> {
    HashMap::from([("a", [f64::NAN])])
}

fn to_payload(data: &Value) -> Payload {
    match data.get("$bytes") {
        Some(bytes) => Payload::Bytes(serde_json::from_value(bytes.clone()).unwrap()),
        None => Payload::Json(to_raw_value(data).unwrap()),
    }
}

fn to_value(payload: &Payload) -> Value {
    match payload {
        Payload::Json(json) => serde_json::from_str(json.get()).unwrap_or_default(),
        Payload::Bytes(bytes) => json!({"$bytes": bytes}),
    }
}

fn describe(error: Error) -> (String, String) {
    let message = match &error {
        Error::Handler(error) => error.message.clone(),
        Error::Rejected { code, .. } if code == "service_overloaded" => panic!("it has a variant"),
        error => error.to_string(),
    };
    (error.code().to_owned(), message)
}
