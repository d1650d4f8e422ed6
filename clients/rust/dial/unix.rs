//! The Unix socket of a broker, which a URL such as `unix:///run/queen/queen.sock` names.

use std::ffi::OsString;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStringExt;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;
use std::{error, fmt};

use percent_encoding::percent_decode_str;
use socket2::{Domain, SockAddr, Socket, Type};

/// The value of the `Host` header in a request over a Unix socket.
pub const HOST: &str = "localhost";

/// An absolute path.
#[derive(Clone, Debug)]
pub struct SocketPath(PathBuf);

/// A URL has the scheme `unix`, but not the right form.
#[derive(Debug)]
pub struct SocketUrlError;

impl fmt::Display for SocketUrlError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(
            "expected unix:// and an absolute path without a query or fragment, such as \
             unix:///run/queen/queen.sock",
        )
    }
}

impl error::Error for SocketUrlError {}

impl fmt::Display for SocketPath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.display().fmt(formatter)
    }
}

impl SocketPath {
    /// Returns the percent-decoded path of a URL, or `None` if its scheme is not `unix`.
    ///
    /// # Errors
    /// The URL has a host, a relative path, a query, a fragment or a NUL, or is only a path.
    pub fn from_url(url: &str) -> Result<Option<SocketPath>, SocketUrlError> {
        if url.starts_with('/') {
            return Err(SocketUrlError);
        }
        let Some((_, rest)) = url.split_once(':').filter(|it| it.0.eq_ignore_ascii_case("unix"))
        else {
            return Ok(None);
        };
        let encoded = rest.strip_prefix("//").ok_or(SocketUrlError)?;
        let path = Vec::from_iter(percent_decode_str(encoded));
        if !encoded.starts_with('/') || encoded.contains(['?', '#']) || path.contains(&0) {
            return Err(SocketUrlError);
        }
        Ok(Some(SocketPath(OsString::from_vec(path).into())))
    }

    /// Returns a non-blocking stream. It never waits, because such a connection succeeds or fails
    /// at once.
    ///
    /// # Errors
    /// The message has the cause, without the path.
    pub fn connect(&self) -> io::Result<UnixStream> {
        let address = SockAddr::unix(&self.0).map_err(|error| {
            io::Error::new(error.kind(), "the path is too long for a Unix socket")
        })?;
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.connect(&address).map_err(explain)?;
        Ok(socket.into())
    }
}

fn explain(error: io::Error) -> io::Error {
    let cause = match error.kind() {
        ErrorKind::NotFound | ErrorKind::NotADirectory => {
            "no such file; check the broker's QUEEN_SOCKET"
        }
        ErrorKind::ConnectionRefused => "nobody is listening",
        ErrorKind::PermissionDenied => {
            "permission denied; check the group and mode of the socket and its directories"
        }
        ErrorKind::WouldBlock => "the broker's listen backlog is full",
        _ => return error,
    };
    io::Error::new(error.kind(), cause)
}
