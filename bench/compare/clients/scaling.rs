//! Load generators that each share a CPU with a shard. To leave most of it to the shard, a push
//! costs them only one write of a prebuilt request and one blocking read.

use std::collections::HashMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use rustix::thread::{CpuSet, sched_setaffinity};
use serde::Deserialize;
use tokio::task::spawn_blocking;

use crate::{Payload, Result, finish, spawn_or_exit};

#[derive(Deserialize)]
pub(crate) struct Generator {
    cpu: usize,
    /// The broker and the shard that run on this CPU.
    address: String,
    shard: usize,
    /// Each has its own connection to that shard, with one push in progress.
    queues: Vec<String>,
}

struct Connection {
    socket: BufReader<TcpStream>,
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

fn push_request(queue: &str) -> Result<String> {
    let payload = serde_json::to_string(&Payload::new(0))?;
    let body = format!(r#"{{"queue":"{queue}","messages":[{{"payload":{payload}}}]}}"#);
    let head = "POST /api/v1/ephemeral/push HTTP/1.1\r\nhost: localhost";
    Ok(format!("{head}\r\ncontent-length: {}\r\n\r\n{body}", body.len()))
}

/// Uses the connections in turn, so that slow ones have the same share of the pushes as fast ones.
fn push_repeatedly(cpu: usize, mut connections: Vec<Connection>) -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(cpu);
    sched_setaffinity(None, &cpus)?;
    connections.iter_mut().try_for_each(Connection::send)?;
    loop {
        for connection in &mut connections {
            let body = connection.receive()?;
            if !body.starts_with(br#"{"pushed":1,"#) {
                return Err(String::from_utf8_lossy(body).into());
            }
            connection.send()?;
        }
    }
}

/// Runs each generator on a thread. A failed push ends the process.
pub(crate) async fn push(generators: &[Generator]) -> Result<()> {
    let mut unused = HashMap::<(&str, usize), Vec<Connection>>::new();
    let mut loads = Vec::new();
    for Generator { cpu, address, shard, queues } in generators {
        let key = (address.as_str(), *shard);
        while unused.entry(key).or_default().len() < queues.len() {
            let (connection, chosen) = Connection::open(address)?;
            unused.entry((address.as_str(), chosen)).or_default().push(connection);
        }
        let mut connections = Vec::from_iter(unused.entry(key).or_default().drain(..queues.len()));
        for (connection, queue) in connections.iter_mut().zip(queues) {
            connection.request = push_request(queue)?;
        }
        loads.push((*cpu, connections));
    }
    for (cpu, connections) in loads {
        let thread = spawn_blocking(move || push_repeatedly(cpu, connections));
        spawn_or_exit(async move { thread.await? });
    }
    finish("ready").await
}
