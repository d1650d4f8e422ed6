//! A TCP proxy to PostgreSQL's Unix socket that simulates network latency.
//!
//! The whole round-trip delay is applied to the responses. Reading continues during the delay, so
//! pipelined statements pay it once, as on a real network.

use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use queen_loadtest::interrupt::Interrupt;

const CHUNK_BYTES: usize = 64 * 1024;
const CHUNKS_IN_FLIGHT_MAX: usize = 1_024;

/// Starts a proxy that listens on the returned address until the process exits.
pub(crate) fn start(socket: PathBuf, round_trip: Duration) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            if let Err(error) = relay(client, &socket, round_trip) {
                eprintln!("delay proxy: {error}");
            }
        }
    });
    Ok(address)
}

/// Spawns the threads of one connection. An I/O error on either side closes the other.
fn relay(mut client: TcpStream, socket: &Path, delay: Duration) -> io::Result<()> {
    client.set_nodelay(true)?;
    let mut server = UnixStream::connect(socket)?;
    let mut from_client = client.try_clone()?;
    let mut to_server = server.try_clone()?;
    thread::spawn(move || {
        let _ = io::copy(&mut from_client, &mut to_server);
        let _ = to_server.shutdown(Shutdown::Both);
    });
    let (sender, receiver) = mpsc::sync_channel(CHUNKS_IN_FLIGHT_MAX);
    thread::spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(count @ 1..) = server.read(&mut buffer) {
            let due = Instant::now() + delay;
            if sender.send((due, buffer[..count].to_vec())).is_err() {
                break;
            }
        }
    });
    thread::spawn(move || {
        // Ignore signals: the broker still needs its database while it shuts down.
        let timer = Interrupt::default();
        for (due, chunk) in receiver {
            if timer.wait_until(due).is_err() || client.write_all(&chunk).is_err() {
                break;
            }
        }
        let _ = client.shutdown(Shutdown::Both);
    });
    Ok(())
}
