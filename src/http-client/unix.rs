//! Unix sockets for ureq, which has only TCP.

use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use ureq::Error;
use ureq::config::Config;
use ureq::http::Uri;
use ureq::unversioned::resolver::{ResolvedSocketAddrs, Resolver};
use ureq::unversioned::transport::{
    Buffers, ConnectionDetails, Connector, LazyBuffers, NextTimeout, Transport,
};

use queen_dial::unix::SocketPath;

/// Looks up no name.
#[derive(Debug)]
pub(super) struct NoResolver;

impl Resolver for NoResolver {
    fn resolve(&self, _: &Uri, _: &Config, _: NextTimeout) -> Result<ResolvedSocketAddrs, Error> {
        Ok(self.empty())
    }
}

#[derive(Debug)]
pub(super) struct UnixConnector(pub(super) SocketPath);

impl Connector for UnixConnector {
    type Out = UnixTransport;

    fn connect(
        &self,
        details: &ConnectionDetails<'_>,
        _: Option<()>,
    ) -> Result<Option<UnixTransport>, Error> {
        let stream = self.0.connect()?;
        stream.set_nonblocking(false)?;
        let limits = details.config;
        let buffers = LazyBuffers::new(limits.input_buffer_size(), limits.output_buffer_size());
        Ok(Some(UnixTransport { stream, buffers }))
    }
}

#[derive(Debug)]
pub(super) struct UnixTransport {
    stream: UnixStream,
    buffers: LazyBuffers,
}

/// Calls `operation` with the time that is left, and again if a signal interrupts it.
fn within<T>(
    timeout: NextTimeout,
    mut operation: impl FnMut(Option<Duration>) -> io::Result<T>,
) -> Result<T, Error> {
    let deadline = timeout.not_zero().map(|_| Instant::now() + *timeout.after);
    loop {
        let left = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left == Some(Duration::ZERO) {
            return Err(Error::Timeout(timeout.reason));
        }
        match operation(left) {
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) if error.kind() == ErrorKind::WouldBlock => {
                return Err(Error::Timeout(timeout.reason));
            }
            result => return Ok(result?),
        }
    }
}

impl Transport for UnixTransport {
    fn buffers(&mut self) -> &mut dyn Buffers {
        &mut self.buffers
    }

    fn transmit_output(&mut self, amount: usize, timeout: NextTimeout) -> Result<(), Error> {
        within(timeout, |left| {
            self.stream.set_write_timeout(left)?;
            match self.stream.write_all(&self.buffers.output()[..amount]) {
                // The server may have rejected the request early. The next read returns its
                // response, or reports that there is none.
                Err(error)
                    if matches!(
                        error.kind(),
                        ErrorKind::BrokenPipe | ErrorKind::ConnectionReset
                    ) =>
                {
                    Ok(())
                }
                result => result,
            }
        })
    }

    fn await_input(&mut self, timeout: NextTimeout) -> Result<bool, Error> {
        let received = within(timeout, |left| {
            self.stream.set_read_timeout(left)?;
            self.stream.read(self.buffers.input_append_buf())
        })?;
        self.buffers.input_appended(received);
        Ok(received > 0)
    }

    /// An idle connection has no input, unless the server has closed it.
    fn is_open(&mut self) -> bool {
        self.stream.set_nonblocking(true).is_ok()
            && self.stream.read(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
            && self.stream.set_nonblocking(false).is_ok()
    }
}
