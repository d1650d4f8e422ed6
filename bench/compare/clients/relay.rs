//! The least that a broker has to do: copy bytes between one caller and one worker.
//!
//! Each message is a line of JSON. A client starts with an empty line, and the worker connects first.

use std::future::pending;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};

use crate::{Payload, Result, finish, spawn_or_exit};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Wait {
    Blocking,
    BusyPolling,
}

/// Skips connections that only check whether the port is open.
fn accept(listener: &TcpListener, wait: Wait) -> io::Result<TcpStream> {
    loop {
        let (mut socket, _) = listener.accept()?;
        if socket.read_exact(&mut [0]).is_ok() {
            socket.set_nodelay(true)?;
            socket.set_nonblocking(wait == Wait::BusyPolling)?;
            return Ok(socket);
        }
    }
}

/// Returns false if `source` has closed.
fn copy_line(mut source: &TcpStream, mut target: &TcpStream, buffer: &mut [u8]) -> Result<bool> {
    loop {
        match source.read(buffer) {
            Ok(0) => return Ok(false),
            Ok(length) => {
                target.write_all(&buffer[..length])?;
                if buffer[length - 1] == b'\n' {
                    return Ok(true);
                }
            }
            Err(error) if error.kind() == ErrorKind::WouldBlock => {}
            Err(error) => return Err(error.into()),
        }
    }
}

/// Blocks the runtime, which has no other task.
pub(crate) async fn run(address: &str, wait: Wait) -> Result<()> {
    let listener = TcpListener::bind(address)?;
    let worker = accept(&listener, wait)?;
    let caller = accept(&listener, wait)?;
    let mut buffer = [0; 4096];
    while copy_line(&caller, &worker, &mut buffer)? && copy_line(&worker, &caller, &mut buffer)? {}
    // Closing the worker's socket would make the worker fail.
    pending().await
}

pub(crate) struct Client {
    socket: BufReader<tokio::net::TcpStream>,
    line: Vec<u8>,
}

impl Client {
    pub(crate) async fn open(address: &str) -> Result<Client> {
        let mut socket = tokio::net::TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        socket.write_all(b"\n").await?;
        Ok(Client { socket: BufReader::new(socket), line: Vec::new() })
    }

    async fn send(&mut self, payload: &Payload) -> Result<()> {
        let mut line = payload.encode();
        line.push(b'\n');
        Ok(self.socket.write_all(&line).await?)
    }

    async fn receive(&mut self) -> Result<Payload> {
        self.line.clear();
        self.socket.read_until(b'\n', &mut self.line).await?;
        Ok(serde_json::from_slice(&self.line)?)
    }

    pub(crate) async fn call(&mut self, number: u64) -> Result<()> {
        self.send(&Payload::new(number)).await?;
        self.receive().await?.check(number)
    }
}

pub(crate) async fn echo(address: &str) -> Result<()> {
    let mut client = Client::open(address).await?;
    spawn_or_exit(async move {
        loop {
            let payload = client.receive().await?;
            client.send(&payload).await?;
        }
    });
    finish("ready").await
}
