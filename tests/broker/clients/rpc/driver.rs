//! Controls a client in any language, so that each test covers all libraries.
//!
//! A driver reads lines of `[[tag, command], ...]`, starts the commands of a line together, and
//! writes `[tag, outcome]` for each. Its handler echoes the payload, except that it fails on "fail",
//! fails without a usable message on "panic", and waits for a `release` command on "block". Where
//! the language allows it, a driver empties an array payload as soon as it has made the request.
//! The `busy` command blocks the client's event loop for a number of milliseconds.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::process::{self, Child, Stdio};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::Duration;

use queen_rpc::{Client, Error, Options, Service, Subscription};
use serde::Serialize;
use serde_json::{Value, json};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::sync::{Mutex, Semaphore};
use tokio::task::JoinHandle;

use crate::clients::scripts::{node, python, script_dir};
use crate::support::poll::sleep;

pub(super) const DEADLINE: Duration = Duration::from_secs(60);
pub(super) const LANGUAGES: [Language; 3] = [Language::Rust, Language::Python, Language::Node];

#[derive(Clone, Copy, Debug)]
pub(super) enum Language {
    Rust,
    Python,
    Node,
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
}

pub(super) fn command(op: &'static str, queue: &str, data: impl Serialize) -> Command {
    // Longer than DEADLINE, so a call that can only end by timing out fails the test.
    Command { op, queue: queue.to_owned(), data: json!(data), timeout_ms: 120_000 }
}

impl Command {
    pub(super) fn timeout_ms(self, timeout_ms: u64) -> Command {
        Command { timeout_ms, ..self }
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
        let (sender, outcomes) = mpsc::channel();
        let spawn = |interpreter, script| {
            let mut child = process::Command::new(interpreter)
                .arg(script_dir().join(script))
                .arg(options.to_string())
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

struct RustDriver {
    client: Client,
    /// Closed by `release`.
    blocked: Arc<Semaphore>,
    service: Mutex<Option<Service>>,
    subscription: Mutex<Option<Subscription>>,
}

#[tokio::main(flavor = "current_thread")]
async fn run_rust(
    settings: &Value,
    mut lines: UnboundedReceiver<Line>,
    outcomes: &mpsc::Sender<(u64, Outcome)>,
) {
    let urls: Vec<String> = serde_json::from_value(settings["urls"].clone()).unwrap();
    let options = Options {
        token: settings["token"].as_str().map(Into::into),
        tenant: settings["tenant"].as_str().map(Into::into),
        ca_pem: settings["ca"].as_str().map(Into::into),
        max_pending: settings["maxPending"].as_u64().unwrap_or(1024) as usize,
        partitions: settings["partitions"].as_u64().unwrap_or(1) as u32,
        publish_timeout: DEADLINE,
    };
    let driver = Arc::new(RustDriver {
        client: Client::new(&urls, options).unwrap(),
        blocked: Arc::new(Semaphore::new(0)),
        service: Mutex::default(),
        subscription: Mutex::default(),
    });
    let mut tasks = Vec::<JoinHandle<()>>::new();
    while let Some(line) = lines.recv().await {
        for (tag, command) in line {
            if command.op == "cancel" {
                tasks[command.data.as_u64().unwrap() as usize].abort();
            }
            let (driver, outcomes) = (Arc::clone(&driver), outcomes.clone());
            tasks.push(tokio::spawn(async move {
                let _ = outcomes.send((tag, driver.execute(command).await.map_err(describe)));
            }));
        }
    }
}

impl RustDriver {
    async fn execute(&self, command: Command) -> Result<Value, Error> {
        let (client, queue, data) = (&self.client, &command.queue, &command.data);
        let timeout = Duration::from_millis(command.timeout_ms);
        match command.op {
            "request" => return client.request(queue, data, timeout).await,
            "publish" => client.publish(queue, data, DEADLINE).await?,
            "serve" => {
                let blocked = Arc::clone(&self.blocked);
                let handler = move |data| handle(data, Arc::clone(&blocked));
                let service = client.serve(queue, handler, data.as_u64().unwrap() as usize);
                *self.service.lock().await = Some(service.await?);
            }
            "subscribe" => *self.subscription.lock().await = Some(client.subscribe(queue).await?),
            "next" => {
                let mut subscription = self.subscription.lock().await;
                return subscription.as_mut().unwrap().next().await;
            }
            "close" => match self.subscription.lock().await.take() {
                Some(subscription) => subscription.close().await,
                None => self.service.lock().await.take().unwrap().close().await,
            },
            "release" => self.blocked.close(),
            "busy" => sleep(Duration::from_millis(data.as_u64().unwrap())),
            "token" => client.set_token(data.as_str().unwrap())?,
            op => assert_eq!(op, "cancel"),
        }
        Ok(Value::Null)
    }
}

async fn handle(data: Value, blocked: Arc<Semaphore>) -> Result<Value, &'static str> {
    match data.as_str() {
        Some("fail") => return Err("out of stock"),
        Some("block") => drop(blocked.acquire().await),
        text => assert_ne!(text, Some("panic")),
    }
    Ok(data)
}

fn describe(error: Error) -> (String, String) {
    let code = match &error {
        Error::Handler(text) => return ("handler_error".to_owned(), text.clone()),
        Error::Timeout => "timeout",
        Error::OutcomeUnknown(_) => "outcome_unknown",
        Error::Unavailable(_) => "unavailable",
        Error::Rejected { code, .. } => code,
        _ => "invalid",
    };
    (code.to_owned(), error.to_string())
}
