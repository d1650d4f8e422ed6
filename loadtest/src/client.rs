//! A blocking client with pipelining, for setup requests and memory measurements.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use queen_runtime::BlockingStream;

use crate::LoadError;
use crate::protocol::{Http, Protocol};

const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Matches the broker's pipelining limit.
const PIPELINE_DEPTH: usize = 64;

const READ_BYTES: usize = 64 * 1024;

#[derive(Debug)]
pub struct BlockingClient {
    stream: BlockingStream,
    /// Encoded requests for the next [`Self::send`].
    pub requests: Vec<u8>,
    received: Vec<u8>,
    /// Length of the parsed prefix of `received`.
    consumed: usize,
}

impl BlockingClient {
    pub fn open(address: SocketAddr) -> Result<BlockingClient, LoadError> {
        let stream = TcpStream::connect(address)?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        Ok(BlockingClient {
            stream: BlockingStream { socket: stream, tls: None },
            requests: Vec::new(),
            received: Vec::new(),
            consumed: 0,
        })
    }

    /// Connects with a full TLS handshake, and accepts any certificate.
    pub fn open_tls(address: SocketAddr) -> Result<BlockingClient, LoadError> {
        let mut client = BlockingClient::open(address)?;
        client.stream.tls = Some(queen_types::tls::unverified_session(address.ip())?);
        Ok(client)
    }

    pub fn send(&mut self) -> Result<(), LoadError> {
        self.stream.write_all(&self.requests)?;
        self.requests.clear();
        Ok(())
    }

    /// Reads the next response and passes it to `inspect`.
    pub fn next_response<P: Protocol, T>(
        &mut self,
        inspect: impl FnOnce(&P::Response<'_>) -> T,
    ) -> Result<T, LoadError> {
        loop {
            if let Some((response, length)) = P::read(&self.received[self.consumed..])? {
                let result = inspect(&response);
                self.consumed += length;
                return Ok(result);
            }
            self.receive()?;
        }
    }

    /// Reads the next HTTP response and passes its body to `inspect`. A status of 400 or above is
    /// [`LoadError::Rejected`].
    pub fn body<T>(&mut self, inspect: impl FnOnce(&[u8]) -> T) -> Result<T, LoadError> {
        self.next_response::<Http, _>(|response| match response.status {
            ..400 => Ok(inspect(&response.body)),
            _ => Err(Http::to_error(response).into()),
        })?
    }

    fn receive(&mut self) -> Result<(), LoadError> {
        self.received.drain(..self.consumed);
        self.consumed = 0;
        // Read on the stack: a buffer this large for each of thousands of clients would waste
        // memory.
        let mut buffer = [0; READ_BYTES];
        let count = self.stream.read(&mut buffer)?;
        if count == 0 {
            return Err(LoadError::Closed);
        }
        self.received.extend_from_slice(&buffer[..count]);
        Ok(())
    }

    /// Pipelines `count` requests. `write` encodes a request given its index, and `inspect`
    /// receives each response body.
    pub fn run(
        &mut self,
        count: usize,
        mut write: impl FnMut(usize, &mut Vec<u8>),
        mut inspect: impl FnMut(&[u8]),
    ) -> Result<(), LoadError> {
        let mut started = 0;
        while started < count {
            let batch = PIPELINE_DEPTH.min(count - started);
            for number in started..started + batch {
                write(number, &mut self.requests);
            }
            self.send()?;
            for _ in 0..batch {
                self.body(&mut inspect)?;
            }
            started += batch;
        }
        Ok(())
    }
}
