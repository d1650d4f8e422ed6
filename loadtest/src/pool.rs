//! Non-blocking connections on one epoll instance. Splits the incoming bytes into responses and
//! leaves their interpretation to the workload.

use std::io::{self, ErrorKind, Read, Write};
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, OwnedFd};
use std::time::Duration;

use mio::net::TcpStream;
use mio::unix::SourceFd;
use mio::{Events, Interest, Poll, Token};
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};

use crate::LoadError;
use crate::protocol::Protocol;

const EVENTS_MAX: usize = 1_024;

const READ_BYTES: usize = 64 * 1024;

const TIMER: Token = Token(usize::MAX);

#[derive(Debug)]
pub struct ConnectionPool {
    poll: Poll,
    events: Events,
    connections: Vec<Connection>,
    /// Provides microsecond timeouts; epoll's own resolution is one millisecond.
    timer: OwnedFd,
    scratch: Vec<u8>,
}

#[derive(Debug)]
struct Connection {
    stream: TcpStream,
    /// The incomplete response left over from the previous read.
    incoming: Vec<u8>,
    outgoing: Vec<u8>,
    sent: usize,
}

impl ConnectionPool {
    /// Opens one connection per address.
    pub fn connect(addresses: impl Iterator<Item = SocketAddr>) -> io::Result<ConnectionPool> {
        let poll = Poll::new()?;
        let mut connections = Vec::new();
        for (index, address) in addresses.enumerate() {
            let stream = std::net::TcpStream::connect(address)?;
            stream.set_nodelay(true)?;
            stream.set_nonblocking(true)?;
            let mut stream = TcpStream::from_std(stream);
            let interest = Interest::READABLE | Interest::WRITABLE;
            poll.registry().register(&mut stream, Token(index), interest)?;
            connections.push(Connection {
                stream,
                incoming: Vec::new(),
                outgoing: Vec::new(),
                sent: 0,
            });
        }
        let timer = timerfd_create(TimerfdClockId::Monotonic, TimerfdFlags::CLOEXEC)?;
        poll.registry().register(&mut SourceFd(&timer.as_raw_fd()), TIMER, Interest::READABLE)?;
        Ok(ConnectionPool {
            poll,
            events: Events::with_capacity(EVENTS_MAX),
            connections,
            timer,
            scratch: vec![0; READ_BYTES],
        })
    }

    /// Returns the send buffer of a connection. Append requests, then call [`Self::flush`].
    pub fn outgoing(&mut self, index: usize) -> &mut Vec<u8> {
        &mut self.connections[index].outgoing
    }

    /// Writes until the socket would block. [`Self::poll`] sends the remainder later.
    pub fn flush(&mut self, index: usize) -> io::Result<()> {
        self.connections[index].flush()
    }

    /// Waits up to `timeout` for I/O and calls `on_response` with the connection index of each
    /// complete response. Requests that the callback appends to its buffer are sent. Returns the
    /// number of responses.
    pub fn poll<P: Protocol>(
        &mut self,
        timeout: Duration,
        on_response: &mut impl FnMut(usize, P::Response<'_>, &mut Vec<u8>) -> Result<(), LoadError>,
    ) -> Result<usize, LoadError> {
        if !timeout.is_zero() {
            self.set_timer(timeout)?;
        }
        match self.poll.poll(&mut self.events, Some(timeout)) {
            Err(error) if error.kind() == ErrorKind::Interrupted => return Ok(0),
            outcome => outcome?,
        }
        let mut count = 0;
        for event in &self.events {
            // No need to read the timer: rearming it clears its readiness.
            if event.token() == TIMER {
                continue;
            }
            let index = event.token().0;
            let connection = &mut self.connections[index];
            if event.is_readable() || event.is_error() {
                count += connection.read(index, &mut self.scratch, on_response)?;
            }
            connection.flush()?;
        }
        Ok(count)
    }

    fn set_timer(&self, timeout: Duration) -> io::Result<()> {
        let at = Timespec::try_from(timeout).map_err(io::Error::other)?;
        let once = Itimerspec { it_interval: Timespec::default(), it_value: at };
        timerfd_settime(&self.timer, TimerfdTimerFlags::empty(), &once)?;
        Ok(())
    }
}

impl Connection {
    fn flush(&mut self) -> io::Result<()> {
        while self.sent < self.outgoing.len() {
            match self.stream.write(&self.outgoing[self.sent..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => self.sent += count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(()),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.outgoing.clear();
        self.sent = 0;
        Ok(())
    }

    fn read<P: Protocol>(
        &mut self,
        index: usize,
        scratch: &mut [u8],
        on_response: &mut impl FnMut(usize, P::Response<'_>, &mut Vec<u8>) -> Result<(), LoadError>,
    ) -> Result<usize, LoadError> {
        let mut responses = 0;
        loop {
            let count = match self.stream.read(scratch) {
                Ok(0) => return Err(LoadError::Closed),
                Ok(count) => count,
                Err(error) if error.kind() == ErrorKind::WouldBlock => return Ok(responses),
                Err(error) if error.kind() == ErrorKind::Interrupted => continue,
                Err(error) => return Err(error.into()),
            };
            let handle =
                |response: P::Response<'_>, out: &mut Vec<u8>| on_response(index, response, out);
            responses += if self.incoming.is_empty() {
                let (used, responses) =
                    parse_responses::<P>(&scratch[..count], &mut self.outgoing, handle)?;
                self.incoming.extend_from_slice(&scratch[used..count]);
                responses
            } else {
                self.incoming.extend_from_slice(&scratch[..count]);
                let (used, responses) =
                    parse_responses::<P>(&self.incoming, &mut self.outgoing, handle)?;
                self.incoming.drain(..used);
                responses
            };
            // A short read means the socket is drained; new data triggers another event (epoll(7)).
            if count < scratch.len() {
                return Ok(responses);
            }
        }
    }
}

/// Passes each complete response to `handle`. Returns the bytes consumed and the response count.
fn parse_responses<P: Protocol>(
    bytes: &[u8],
    outgoing: &mut Vec<u8>,
    mut handle: impl FnMut(P::Response<'_>, &mut Vec<u8>) -> Result<(), LoadError>,
) -> Result<(usize, usize), LoadError> {
    let mut used = 0;
    let mut responses = 0;
    while used < bytes.len() {
        let Some((response, length)) = P::read(&bytes[used..])? else {
            break;
        };
        used += length;
        responses += 1;
        handle(response, outgoing)?;
    }
    Ok((used, responses))
}
