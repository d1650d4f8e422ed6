//! A minimal queue client for queen's HTTP API, NATS and Redis. It can pipeline its commands, and
//! does not decode payloads.

use std::io::Write;
use std::sync::atomic::{AtomicU64, Ordering};

use memchr::memmem;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::Result;
use crate::batches::Batch;

const GROUP: &str = "workers";
static NEXT_ID: AtomicU64 = AtomicU64::new(0);

/// Where messages are kept. The scheme of the URL selects it.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Store {
    Ephemeral,
    Durable,
    RedisList,
    RedisStream {
        /// Whether each push trims the stream to about the default length of an ephemeral queue.
        is_capped: bool,
    },
    /// A subject, which stores nothing.
    Nats,
    JetStream {
        storage: &'static str,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Pop {
    /// Waits for one message, which needs no ack.
    Wait,
    /// Takes this many stored messages, which need no ack.
    AutoAck(usize),
    /// Takes this many stored messages, and sends their acks with the next command.
    Leased(usize),
}

#[derive(Deserialize)]
struct Popped<'a> {
    #[serde(borrow)]
    messages: [Message<'a>; 1],
}

#[derive(Deserialize)]
struct Message<'a> {
    #[serde(borrow)]
    payload: &'a RawValue,
}

#[derive(Deserialize)]
struct PoppedDurable<'a> {
    #[serde(borrow)]
    messages: Vec<DurableAck<'a>>,
}

/// The fields of a durable message that its ack repeats.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct DurableAck<'a> {
    transaction_id: &'a str,
    partition_id: &'a str,
    lease_id: &'a str,
}

/// Finds the ids in the response to an ephemeral pop. A JSON parser would also parse the payloads,
/// which the clients of the other servers skip. No payload has an `id` that is a string.
fn message_ids(body: &[u8]) -> Result<Vec<&str>> {
    const PREFIX: &str = r#"{"id":""#;
    let read_id = |position| {
        let rest = &body[position + PREFIX.len()..];
        let length = memchr::memchr(b'"', rest).ok_or("an id is cut short")?;
        Ok(str::from_utf8(&rest[..length])?)
    };
    memmem::find_iter(body, PREFIX).map(read_id).collect()
}

/// The additions of a push to the fields of [`QueueClient`].
pub(crate) struct EncodedPush {
    output: Vec<u8>,
    unconfirmed: Vec<(&'static str, usize)>,
}

pub(crate) struct QueueClient {
    store: Store,
    socket: BufReader<TcpStream>,
    output: Vec<u8>,
    /// For each command in progress: a text that its response must contain, and how often.
    unconfirmed: Vec<(&'static str, usize)>,
    /// The line and the body that were read last.
    line: String,
    body: Vec<u8>,
    /// The subject of JetStream's responses.
    inbox: String,
}

impl QueueClient {
    pub(crate) async fn open(url: &str) -> Result<QueueClient> {
        let (scheme, address) = url.split_once("://").ok_or("expected a URL")?;
        let store = match scheme {
            "http" => Store::Ephemeral,
            "durable" => Store::Durable,
            "redis" => Store::RedisList,
            "redis-stream" => Store::RedisStream { is_capped: false },
            "redis-capped-stream" => Store::RedisStream { is_capped: true },
            "nats" => Store::Nats,
            "jetstream-memory" => Store::JetStream { storage: "memory" },
            "jetstream-file" => Store::JetStream { storage: "file" },
            _ => return Err(format!("unsupported URL {url}").into()),
        };
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let mut client = QueueClient {
            store,
            socket: BufReader::with_capacity(64 << 10, socket),
            output: Vec::new(),
            unconfirmed: Vec::new(),
            line: String::new(),
            body: Vec::new(),
            inbox: format!(
                "_INBOX.{}.{}",
                std::process::id(),
                NEXT_ID.fetch_add(1, Ordering::Relaxed)
            ),
        };
        if let Store::Nats | Store::JetStream { .. } = store {
            client.output.extend(b"CONNECT {\"verbose\":false}\r\n");
        }
        if let Store::JetStream { .. } = store {
            write!(&mut client.output, "SUB {} 1\r\n", client.inbox)?;
        }
        Ok(client)
    }

    /// Opens a connection that can wait for the messages of `queue`. In NATS, consumers share
    /// them if they name a queue group.
    pub(crate) async fn consumer(url: &str, queue: &str, group: &str) -> Result<QueueClient> {
        let mut client = QueueClient::open(url).await?;
        if client.store == Store::Nats {
            write!(&mut client.output, "SUB {queue} {group} 1\r\nPING\r\n")?;
            client.unconfirmed.push(("PONG", 1));
        }
        client.confirm().await?;
        Ok(client)
    }

    pub(crate) async fn create_queue(&mut self, queue: &str) -> Result<()> {
        let configuration = format!(r#"{{"queue":"{queue}","options":{{}}}}"#);
        match self.store {
            Store::Ephemeral => self.write_http("POST", "ephemeral/configure", &configuration)?,
            Store::Durable => self.write_http("POST", "configure", &configuration)?,
            Store::JetStream { storage } => {
                let stream = format!(r#"{{"name":"{queue}","storage":"{storage}"}}"#);
                self.write_nats(&format!("$JS.API.STREAM.CREATE.{queue}"), &stream)?;
            }
            Store::RedisList | Store::RedisStream { .. } | Store::Nats => return Ok(()),
        }
        self.confirm_last().await
    }

    pub(crate) async fn delete_queue(&mut self, queue: &str) -> Result<()> {
        match self.store {
            Store::Ephemeral => {
                self.write_http("DELETE", &format!("ephemeral/queue/{queue}"), "")?
            }
            Store::RedisList | Store::RedisStream { .. } => self.write_redis(&["DEL", queue])?,
            Store::JetStream { .. } => {
                self.write_nats(&format!("$JS.API.STREAM.DELETE.{queue}"), "")?;
            }
            store => return Err(format!("cannot delete from {store:?}").into()),
        }
        self.confirm_last().await
    }

    /// Prepares a stream for such pops.
    pub(crate) async fn create_group(&mut self, queue: &str, pop: Pop) -> Result<()> {
        match self.store {
            Store::RedisStream { .. } => {
                self.write_redis(&["XGROUP", "CREATE", queue, GROUP, "0", "MKSTREAM"])?
            }
            Store::JetStream { storage } => {
                let acks = match pop {
                    Pop::Leased(_) => r#""explicit","max_ack_pending":-1"#,
                    Pop::Wait | Pop::AutoAck(_) => r#""none""#,
                };
                let options =
                    format!(r#""ack_policy":{acks},"mem_storage":{}"#, storage == "memory");
                let config = format!(r#"{{"durable_name":"{GROUP}",{options}}}"#);
                let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{queue}.{GROUP}");
                let body = format!(r#"{{"stream_name":"{queue}","config":{config}}}"#);
                self.write_nats(&subject, &body)?;
            }
            _ => return Ok(()),
        }
        self.confirm_last().await
    }

    /// Passes one message through a new queue, which is then empty.
    pub(crate) async fn pass_through(&mut self, queue: &str, payload: &str) -> Result<()> {
        if self.store == Store::Ephemeral {
            self.push(queue, &[payload])?;
            return self.pop(queue, Pop::AutoAck(1)).await.map(drop);
        }
        self.create_queue(queue).await?;
        self.push(queue, &[payload])?;
        self.confirm().await?;
        self.create_group(queue, Pop::Leased(1)).await?;
        self.pop(queue, Pop::Leased(1)).await?;
        if let Store::RedisStream { .. } = self.store {
            self.write_redis(&["XTRIM", queue, "MAXLEN", "0"])?;
        } else {
            self.write_nats(&format!("$JS.API.STREAM.PURGE.{queue}"), "")?;
        }
        self.confirm_last().await
    }

    /// Like `push`, but encodes a batch only once if possible.
    pub(crate) fn push_batch(&mut self, queue: &str, batch: &Batch) -> Result<()> {
        if let Some(encoded) = batch.encoded.get() {
            self.output.extend_from_slice(&encoded.output);
            self.unconfirmed.extend_from_slice(&encoded.unconfirmed);
            return Ok(());
        }
        let (bytes, commands) = (self.output.len(), self.unconfirmed.len());
        self.push(queue, &Vec::from_iter(batch.payloads.iter().map(String::as_str)))?;
        // These pushes contain unique ids, or the connection's inbox.
        if !matches!(self.store, Store::Durable | Store::JetStream { .. }) {
            batch.encoded.get_or_init(|| EncodedPush {
                output: self.output[bytes..].to_vec(),
                unconfirmed: self.unconfirmed[commands..].to_vec(),
            });
        }
        Ok(())
    }

    /// Buffers a push of JSON payloads, until the next `send`, `confirm` or `pop`.
    pub(crate) fn push(&mut self, queue: &str, payloads: &[&str]) -> Result<()> {
        match self.store {
            Store::Ephemeral => {
                let joined = payloads.join(r#"},{"payload":"#);
                let body = format!(r#"{{"queue":"{queue}","messages":[{{"payload":{joined}}}]}}"#);
                self.write_http("POST", "ephemeral/push", &body)?;
                self.unconfirmed.push((r#""pushed""#, 1));
            }
            Store::Durable => {
                let items = Vec::from_iter(payloads.iter().map(|payload| {
                    let id = NEXT_ID.fetch_add(1, Ordering::Relaxed);
                    format!(r#"{{"queue":"{queue}","transactionId":"{id}","payload":{payload}}}"#)
                }));
                self.write_http("POST", "push", &format!(r#"{{"items":[{}]}}"#, items.join(",")))?;
                self.unconfirmed.push((r#""queued""#, payloads.len()));
            }
            Store::RedisList => {
                self.write_redis(&[&["RPUSH", queue][..], payloads].concat())?;
                self.unconfirmed.push((":", 1));
            }
            Store::RedisStream { is_capped } => {
                let cap: &[&str] = if is_capped { &["MAXLEN", "~", "10000"] } else { &[] };
                for &payload in payloads {
                    let command = [&["XADD", queue], cap, &["*", "d", payload]].concat();
                    self.write_redis(&command)?;
                    self.unconfirmed.push(("-", 1));
                }
            }
            Store::Nats => {
                for payload in payloads {
                    write!(&mut self.output, "PUB {queue} {}\r\n{payload}\r\n", payload.len())?;
                }
            }
            Store::JetStream { .. } => {
                for payload in payloads {
                    self.write_nats(queue, payload)?;
                    self.unconfirmed.push((r#""seq""#, 1));
                }
            }
        }
        Ok(())
    }

    /// Calls a service through queen's `request` route, and returns the payload of the reply.
    pub(crate) async fn call(&mut self, service: &str, payload: &str) -> Result<&[u8]> {
        let body = format!(r#"{{"queue":"{service}","payload":{payload}}}"#);
        self.write_http("POST", "ephemeral/request", &body)?;
        self.confirm().await?;
        self.read_http().await?;
        let Message { payload } = serde_json::from_slice(&self.body)?;
        Ok(payload.get().as_bytes())
    }

    /// Returns the payload for [`Pop::Wait`]. Fails if there are too few messages.
    pub(crate) async fn pop(&mut self, queue: &str, pop: Pop) -> Result<&[u8]> {
        match (self.store, pop) {
            (Store::Ephemeral, _) => self.pop_ephemeral(queue, pop).await?,
            (Store::Durable, Pop::Leased(count)) => self.pop_durable(queue, count).await?,
            (Store::RedisList, Pop::Wait) => self.read_array(&["BLPOP", queue, "0"], 2).await?,
            (Store::RedisList, Pop::AutoAck(count)) => {
                self.read_array(&["LPOP", queue, &count.to_string()], count).await?;
            }
            (Store::RedisStream { .. }, Pop::Leased(count)) => {
                self.pop_redis_stream(queue, count).await?
            }
            (Store::Nats, Pop::Wait) => {
                self.confirm().await?;
                self.read_nats().await?;
            }
            (Store::JetStream { .. }, Pop::Leased(count) | Pop::AutoAck(count)) => {
                self.fetch(queue, count, pop).await?
            }
            (store, _) => return Err(format!("{store:?} does not support {pop:?}").into()),
        }
        Ok(&self.body)
    }

    async fn pop_ephemeral(&mut self, queue: &str, pop: Pop) -> Result<()> {
        let (count, options) = match pop {
            Pop::Wait => (1, "&autoAck=true&wait=true&timeout=120000"),
            Pop::AutoAck(count) => (count, "&autoAck=true"),
            Pop::Leased(count) => (count, ""),
        };
        self.write_http("GET", &format!("ephemeral/pop?queue={queue}&batch={count}{options}"), "")?;
        self.confirm().await?;
        self.read_http().await?;
        if let Pop::Wait = pop {
            let Popped { messages: [message] } = serde_json::from_slice(&self.body)?;
            self.body = message.payload.get().into();
            return Ok(());
        }
        let ids = message_ids(&self.body)?;
        if ids.len() != count {
            return Err(format!("popped {} of {count} messages", ids.len()).into());
        }
        if let Pop::Leased(_) = pop {
            let acks = ids.join(r#""},{"id":""#);
            let body = format!(r#"{{"queue":"{queue}","acks":[{{"id":"{acks}"}}]}}"#);
            self.write_http("POST", "ephemeral/ack", &body)?;
            self.unconfirmed.push((r#""acked""#, count));
        }
        Ok(())
    }

    async fn pop_durable(&mut self, queue: &str, count: usize) -> Result<()> {
        self.write_http("GET", &format!("pop/queue/{queue}?batch={count}&wait=true"), "")?;
        self.confirm().await?;
        self.read_http().await?;
        let PoppedDurable { messages } = serde_json::from_slice(&self.body)?;
        let body = format!(r#"{{"acknowledgments":{}}}"#, serde_json::to_string(&messages)?);
        self.write_http("POST", "ack/batch", &body)?;
        self.unconfirmed.push((r#""success":true"#, count));
        Ok(())
    }

    async fn pop_redis_stream(&mut self, queue: &str, count: usize) -> Result<()> {
        let limit = count.to_string();
        let command = ["XREADGROUP", "GROUP", GROUP, GROUP, "COUNT", &limit, "STREAMS", queue, ">"];
        self.write_redis(&command)?;
        self.confirm().await?;
        // The reply is [[queue, [[id, [field, payload]], ...]]].
        self.read_array_length(1).await?;
        self.read_array_length(2).await?;
        self.read_redis().await?;
        self.read_array_length(count).await?;
        let mut ack = ["XACK", queue, GROUP].map(str::to_owned).to_vec();
        for _ in 0..count {
            self.read_array_length(2).await?;
            self.read_redis().await?;
            ack.push(str::from_utf8(&self.body)?.to_owned());
            self.read_array_length(2).await?;
            self.read_redis().await?;
            self.read_redis().await?;
        }
        self.write_redis(&ack)?;
        self.unconfirmed.push((":", 1));
        Ok(())
    }

    async fn fetch(&mut self, queue: &str, count: usize, pop: Pop) -> Result<()> {
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{queue}.{GROUP}");
        self.write_nats(&subject, &format!(r#"{{"batch":{count},"expires":30000000000}}"#))?;
        self.confirm().await?;
        for _ in 0..count {
            self.read_nats().await?;
            let reply_to = self.line.split(' ').find(|word| word.starts_with("$JS.ACK."));
            let reply_to = reply_to.ok_or("the fetch failed")?;
            if let Pop::Leased(_) = pop {
                write!(&mut self.output, "PUB {reply_to} 4\r\n+ACK\r\n")?;
            }
        }
        Ok(())
    }

    pub(crate) async fn send(&mut self) -> Result<()> {
        self.socket.write_all(&self.output).await?;
        self.output.clear();
        Ok(())
    }

    /// Sends the buffered commands, and checks the responses of all commands in progress.
    pub(crate) async fn confirm(&mut self) -> Result<()> {
        self.send().await?;
        for (text, count) in std::mem::take(&mut self.unconfirmed) {
            match self.store {
                Store::Ephemeral | Store::Durable => self.read_http().await?,
                Store::RedisList | Store::RedisStream { .. } => self.read_redis().await?,
                Store::Nats | Store::JetStream { .. } => self.read_nats().await?,
            }
            let occurrences = |text: &str| memmem::find_iter(&self.body, text).count();
            if occurrences(text) < count || occurrences(r#""error":{"#) > 0 {
                return Err(String::from_utf8_lossy(&self.body).into());
            }
        }
        Ok(())
    }

    /// Like `confirm`, and accepts any response to the last command that is not an error.
    async fn confirm_last(&mut self) -> Result<()> {
        self.unconfirmed.push(("", 0));
        self.confirm().await
    }

    fn write_http(&mut self, method: &str, path: &str, body: &str) -> Result<()> {
        let out = &mut self.output;
        write!(out, "{method} /api/v1/{path} HTTP/1.1\r\nhost: localhost\r\n")?;
        Ok(write!(out, "content-length: {}\r\n\r\n{body}", body.len())?)
    }

    fn write_redis(&mut self, arguments: &[impl AsRef<str>]) -> Result<()> {
        write!(&mut self.output, "*{}\r\n", arguments.len())?;
        for argument in arguments.iter().map(AsRef::as_ref) {
            write!(&mut self.output, "${}\r\n{argument}\r\n", argument.len())?;
        }
        Ok(())
    }

    fn write_nats(&mut self, subject: &str, body: &str) -> Result<()> {
        Ok(write!(&mut self.output, "PUB {subject} {} {}\r\n{body}\r\n", self.inbox, body.len())?)
    }

    async fn read_line(&mut self) -> Result<&str> {
        self.line.clear();
        if self.socket.read_line(&mut self.line).await? == 0 {
            return Err("the server closed the connection".into());
        }
        Ok(self.line.trim_end())
    }

    /// Reads `length` bytes, and skips the following `trailer` bytes.
    async fn read_body(&mut self, length: usize, trailer: usize) -> Result<()> {
        self.body.resize(length + trailer, 0);
        self.socket.read_exact(&mut self.body).await?;
        self.body.truncate(length);
        Ok(())
    }

    async fn read_http(&mut self) -> Result<()> {
        let is_success = self.read_line().await?.starts_with("HTTP/1.1 2");
        let mut length = 0;
        while let Some((name, value)) = self.read_line().await?.split_once(": ") {
            if name.eq_ignore_ascii_case("content-length") {
                length = value.trim().parse()?;
            }
        }
        self.read_body(length, 0).await?;
        if is_success { Ok(()) } else { Err(String::from_utf8_lossy(&self.body).into()) }
    }

    /// Reads a bulk string, an integer or a status.
    async fn read_redis(&mut self) -> Result<()> {
        let line = self.read_line().await?;
        if let Some(length) = line.strip_prefix('$') {
            let length = length.parse()?;
            return self.read_body(length, 2).await;
        }
        if !line.starts_with([':', '+']) {
            return Err(line.into());
        }
        self.body = line.into();
        Ok(())
    }

    async fn read_array_length(&mut self, expected: usize) -> Result<()> {
        let line = self.read_line().await?;
        if line.strip_prefix('*').map(str::parse) != Some(Ok(expected)) {
            return Err(format!("expected an array of {expected}, received {line}").into());
        }
        Ok(())
    }

    /// Sends a Redis command that returns `length` strings.
    async fn read_array(&mut self, command: &[&str], length: usize) -> Result<()> {
        self.write_redis(command)?;
        self.confirm().await?;
        self.read_array_length(length).await?;
        for _ in 0..length {
            self.read_redis().await?;
        }
        Ok(())
    }

    /// Reads a message or a `PONG`.
    async fn read_nats(&mut self) -> Result<()> {
        loop {
            match self.read_line().await? {
                "PING" => self.socket.write_all(b"PONG\r\n").await?,
                "PONG" => {
                    self.body = b"PONG".into();
                    return Ok(());
                }
                line if line.starts_with("MSG ") => {
                    let length = line.rsplit(' ').next().unwrap_or_default().parse()?;
                    return self.read_body(length, 2).await;
                }
                line if line.starts_with("INFO ") => {}
                line => return Err(line.into()),
            }
        }
    }
}
