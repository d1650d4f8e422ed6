//! Readiness probe, like `pg_isready`.

use std::path::Path;
use std::time::Duration;

use tokio_postgres::error::SqlState;
use tokio_postgres::{Config, Error, NoTls};

use super::{DATABASE, USER};

const TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ProbeResult {
    /// The server is serving clients, although its connection slots may be full.
    Ready,
    /// The server is starting, recovering or shutting down.
    NotReady,
    /// A permanent error, as SQLSTATE and message.
    Rejected(String),
    /// Nothing is listening, the server hangs, or its response is incomplete.
    NoResponse,
}

pub(super) fn probe(socket_dir: &Path, port: u16) -> ProbeResult {
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else {
        return ProbeResult::NoResponse;
    };
    let attempt = async { tokio::time::timeout(TIMEOUT, log_in(socket_dir, port)).await };
    match runtime.block_on(attempt) {
        Ok(Ok(())) => ProbeResult::Ready,
        Ok(Err(err)) => classify(&err),
        Err(_) => ProbeResult::NoResponse,
    }
}

async fn log_in(socket_dir: &Path, port: u16) -> Result<(), Error> {
    let mut config = Config::new();
    config.host_path(socket_dir).port(port).user(USER).dbname(DATABASE);
    let (client, connection) = config.connect(NoTls).await?;
    // Best-effort `Terminate`, so that the server does not log an unexpected disconnect.
    drop(client);
    let _ = connection.await;
    Ok(())
}

fn classify(err: &Error) -> ProbeResult {
    let Some(err) = err.as_db_error() else {
        return ProbeResult::NoResponse;
    };
    match *err.code() {
        SqlState::CANNOT_CONNECT_NOW => ProbeResult::NotReady,
        SqlState::TOO_MANY_CONNECTIONS => ProbeResult::Ready,
        _ => ProbeResult::Rejected(format!("{} {}", err.code().code(), err.message())),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{self, Write};
    use std::os::unix::net::UnixListener;
    use std::path::PathBuf;

    use socket2::{Domain, SockAddr, Socket, Type};

    use super::*;
    use crate::embedded::PORT;
    use crate::embedded::socket_dir::socket_path;

    fn new_dir() -> PathBuf {
        let dir = std::env::temp_dir().join(format!("probe-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir(&dir).unwrap();
        dir
    }

    /// Classifies the error of a server that refuses the login with this SQLSTATE.
    fn refusal(code: &str) -> ProbeResult {
        let dir = new_dir();
        let listener = UnixListener::bind(socket_path(&dir, PORT)).unwrap();
        let body = format!("SFATAL\0C{code}\0Mno entry\0\0");
        std::thread::spawn(move || {
            let (mut socket, _) = listener.accept()?;
            socket.write_all(&[b'E', 0, 0, 0, body.len() as u8 + 4])?;
            socket.write_all(body.as_bytes())?;
            io::copy(&mut socket, &mut io::sink())
        });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let err = runtime.block_on(log_in(&dir, PORT)).unwrap_err();
        std::fs::remove_dir_all(dir).unwrap();
        classify(&err)
    }

    #[test]
    fn classifies_errors_by_sqlstate() {
        assert_eq!(refusal("57P03"), ProbeResult::NotReady);
        assert_eq!(refusal("53300"), ProbeResult::Ready);
        assert_eq!(refusal("28000"), ProbeResult::Rejected("28000 no entry".to_owned()));
    }

    #[test]
    fn missing_or_hung_server_times_out() {
        let dir = new_dir();
        assert_eq!(probe(&dir, PORT), ProbeResult::NoResponse);
        let address = SockAddr::unix(socket_path(&dir, PORT)).unwrap();
        let listener = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
        listener.bind(&address).unwrap();
        listener.listen(1).unwrap();
        assert_eq!(probe(&dir, PORT), ProbeResult::NoResponse);
        // Fill the accept backlog.
        let mut backlog = Vec::new();
        loop {
            let socket = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
            socket.set_nonblocking(true).unwrap();
            if socket.connect(&address).is_err() {
                break;
            }
            backlog.push(socket);
            assert!(backlog.len() < 100);
        }
        assert_eq!(probe(&dir, PORT), ProbeResult::NoResponse);
        drop((backlog, listener));
        std::fs::remove_dir_all(dir).unwrap();
    }
}
