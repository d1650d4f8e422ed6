//! Load generators that each share a CPU with a shard. To leave most of it to the shard, a push
//! costs them only one write of a prebuilt request and one blocking read. An ack copies the
//! ids from the response to its pop, without decoding that.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use rustix::thread::{CpuSet, sched_setaffinity};
use serde::Deserialize;
use tokio::task::spawn_blocking;

use crate::{Payload, Result, finish, spawn_or_exit};

#[derive(Clone, Deserialize)]
pub(crate) struct Generator {
    cpu: usize,
    /// The broker and the shard that run on this CPU.
    address: String,
    shard: usize,
    /// Each has its own connection to that shard.
    queues: Vec<String>,
    /// The pushes that a connection sends in one write.
    pipeline: usize,
    /// If not 0, a push has this many messages, and a pop and an ack of them follow it.
    acked_batch: usize,
}

struct Connection {
    socket: BufReader<TcpStream>,
    queue: String,
    request: String,
    response: Vec<u8>,
}

impl Connection {
    /// Also returns the shard that the broker has chosen, which is the one that counts the
    /// connection's requests. The broker must have no other traffic.
    fn open(address: &str) -> Result<(Connection, usize)> {
        let socket = TcpStream::connect(address)?;
        socket.set_nodelay(true)?;
        let mut connection = Connection {
            socket: BufReader::new(socket),
            queue: String::new(),
            request: "GET /metrics/prometheus HTTP/1.1\r\nhost: localhost\r\n\r\n".to_owned(),
            response: Vec::new(),
        };
        let before = connection.request_counters()?;
        let after = connection.request_counters()?;
        let shard = before.iter().zip(&after).position(|(before, after)| before != after);
        Ok((connection, shard.ok_or("no shard has counted the request")?))
    }

    fn request_counters(&mut self) -> Result<Vec<String>> {
        self.send()?;
        let lines = str::from_utf8(self.receive()?)?.lines();
        let counters = lines.filter(|line| line.starts_with("queen_core_requests_total{"));
        Ok(counters.map(str::to_owned).collect())
    }

    fn send(&mut self) -> Result<()> {
        Ok(self.socket.get_mut().write_all(self.request.as_bytes())?)
    }

    fn receive_pushed(&mut self) -> Result<()> {
        let body = self.receive()?;
        if !body.starts_with(br#"{"pushed":"#) {
            return Err(String::from_utf8_lossy(body).into());
        }
        Ok(())
    }

    /// Returns the body of the next response.
    fn receive(&mut self) -> Result<&[u8]> {
        let mut length = 0;
        loop {
            self.response.clear();
            if self.socket.read_until(b'\n', &mut self.response)? == 0 {
                return Err("the broker closed the connection".into());
            }
            if self.response == b"\r\n" {
                break;
            }
            if let Some((name, value)) = self.response.split_at_checked("content-length:".len())
                && name.eq_ignore_ascii_case(b"content-length:")
            {
                length = str::from_utf8(value)?.trim().parse()?;
            }
        }
        self.response.resize(length, 0);
        self.socket.read_exact(&mut self.response)?;
        Ok(&self.response)
    }
}

fn post(route: &str, body: &str) -> String {
    let head = format!("POST /api/v1/ephemeral/{route} HTTP/1.1\r\nhost: localhost");
    format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

fn push_request(queue: &str, messages: usize) -> Result<String> {
    let message = format!(r#"{{"payload":{}}}"#, serde_json::to_string(&Payload::new(0))?);
    let messages = vec![message; messages].join(",");
    Ok(post("push", &format!(r#"{{"queue":"{queue}","messages":[{messages}]}}"#)))
}

/// Uses the connections in turn, so that slow ones have the same share of the requests as fast ones.
fn push_repeatedly(generator: &Generator, mut connections: Vec<Connection>) -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(generator.cpu);
    sched_setaffinity(None, &cpus)?;
    connections.iter_mut().try_for_each(Connection::send)?;
    loop {
        if generator.acked_batch > 0 {
            pop_and_ack(&mut connections, generator.acked_batch)?;
            continue;
        }
        for connection in &mut connections {
            (0..generator.pipeline).try_for_each(|_| connection.receive_pushed())?;
            connection.send()?;
        }
    }
}

/// Pops and acks the batch that each connection has pushed, and pushes the next.
fn pop_and_ack(connections: &mut [Connection], batch: usize) -> Result<()> {
    for connection in &mut *connections {
        connection.receive_pushed()?;
        let target = format!("/api/v1/ephemeral/pop?queue={}&batch={batch}", connection.queue);
        let pop = format!("GET {target} HTTP/1.1\r\nhost: localhost\r\n\r\n");
        connection.socket.get_mut().write_all(pop.as_bytes())?;
    }
    for connection in &mut *connections {
        let mut body = format!(r#"{{"queue":"{}","acks":["#, connection.queue);
        for rest in str::from_utf8(connection.receive()?)?.split(r#"{"id":"e:"#).skip(1) {
            body.extend([r#"{"id":"e:"#, rest.split('"').next().unwrap_or(""), r#""},"#]);
        }
        let ack = post("ack", &format!("{}]}}", body.trim_end_matches(',')));
        connection.socket.get_mut().write_all(ack.as_bytes())?;
    }
    for connection in connections {
        let results = str::from_utf8(connection.receive()?)?;
        if results.matches(r#""acked""#).count() != batch {
            return Err(results.into());
        }
        connection.send()?;
    }
    Ok(())
}

/// Runs each generator on a thread. A failed request ends the process.
pub(crate) async fn push(generators: &[Generator]) -> Result<()> {
    let mut unused = HashMap::<(&str, usize), Vec<Connection>>::new();
    let mut loads = Vec::new();
    for generator in generators {
        let Generator { address, shard, queues, pipeline, acked_batch, .. } = generator;
        let key = (address.as_str(), *shard);
        while unused.entry(key).or_default().len() < queues.len() {
            let (connection, chosen) = Connection::open(address)?;
            unused.entry((address.as_str(), chosen)).or_default().push(connection);
        }
        let mut connections = Vec::from_iter(unused.entry(key).or_default().drain(..queues.len()));
        for (connection, queue) in connections.iter_mut().zip(queues) {
            connection.queue = queue.clone();
            connection.request = push_request(queue, (*acked_batch).max(1))?.repeat(*pipeline);
        }
        loads.push((generator.clone(), connections));
    }
    for (generator, connections) in loads {
        let thread = spawn_blocking(move || push_repeatedly(&generator, connections));
        spawn_or_exit(async move { thread.await? });
    }
    finish("ready").await
}
