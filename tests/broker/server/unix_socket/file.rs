//! The socket's file: its mode, and when it is replaced or removed.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, symlink};
use std::os::unix::net::{UnixDatagram, UnixListener};
use std::path::Path;

use socket2::{Domain, SockAddr, Socket, Type};

use super::*;
use crate::support::Session;
use crate::support::broker::EXIT_ADDRESS_IN_USE;
use crate::support::session::calls::Frame;

const EXIT_CANNOT_LISTEN: i32 = 68;
const EXIT_CONFIGURATION: i32 = 78;

#[track_caller]
fn assert_refused(path: &Path, status: i32, cause: &str) {
    let builder = BrokerBuilder::any().set("QUEEN_SOCKET", path.display());
    let failure = builder.start_expecting_failure(0);
    assert_eq!(failure.status.and_then(|it| it.code()), Some(status), "{}", failure.output);
    let message = failure.output.rsplit("queen: ").next().unwrap();
    assert!(message.contains("QUEEN_SOCKET") && message.contains(cause), "{message}");
}

/// Also checks that the file is left as it was.
#[track_caller]
fn assert_kept(path: &Path, status: i32, cause: &str) {
    let identity = || fs::symlink_metadata(path).map(|it| (it.ino(), it.mode())).unwrap();
    let before = identity();
    assert_refused(path, status, cause);
    assert_eq!(identity(), before);
}

/// Until it listens, this refuses connections like the socket of a killed process.
fn bound_socket(path: &Path) -> Socket {
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None).unwrap();
    socket.bind(&SockAddr::unix(path).unwrap()).unwrap();
    socket
}

fn mode(socket: &SocketPath) -> u32 {
    fs::metadata(socket.path()).unwrap().mode() & 0o7777
}

fn file_count(socket: &SocketPath) -> usize {
    fs::read_dir(socket.dir()).unwrap().count()
}

#[test]
fn mode_does_not_depend_on_the_umask() {
    for umask in ["000", "077"] {
        let script = format!(r#"umask {umask}; exec "$0""#);
        let (socket, _broker) = start(BrokerBuilder::any().wrapped_in(&["sh", "-c", &script]));
        assert_eq!(mode(&socket), 0o660, "{umask}");
    }
}

#[test]
#[ignore = "needs strace"]
fn mode_is_never_wider() {
    // Skipping chmod(2) leaves the mode with which the file was created.
    let calls = "?chmod,fchmodat";
    let script =
        format!(r#"umask 0; exec strace -Dfqq -e {calls} -e inject={calls}:retval=0 "$0""#);
    let (socket, broker) = start(BrokerBuilder::any().wrapped_in(&["sh", "-c", &script]));
    broker.wait_for_log("(INJECTED)");
    assert_eq!(mode(&socket), 0o660);
}

#[test]
fn socket_of_a_killed_broker_is_replaced_and_a_stop_removes_it() {
    each_driver(|builder| {
        let (socket, killed) = start(builder);
        killed.kill();
        assert!(socket.path().exists());
        let broker = killed.restart();
        assert_serves(&socket);
        broker.terminate();
        assert_eq!(file_count(&socket), 0);
    });
}

#[test]
fn stop_keeps_a_socket_that_has_replaced_its_own() {
    let (socket, first) = start(BrokerBuilder::any());
    fs::remove_file(socket.path()).unwrap();
    let _second = BrokerBuilder::any().on_socket(&socket).start();
    first.terminate();
    assert_serves(&socket);
}

#[test]
fn socket_of_a_draining_broker_is_kept_until_its_calls_end() {
    let (socket, broker) = start(BrokerBuilder::any());
    let [mut worker, mut caller] = [(); 2].map(|()| Session::connect(socket.client(), json!({})));
    worker.serve("quotes", json!({}));
    let id = caller.call(Frame::call("quotes", 1).with_timeout_ms(60_000));
    let call = worker.next_call();
    broker.send_sigterm();
    broker.wait_for_log("for the calls in progress");
    assert_serves(&socket);
    worker.send_data([call.echo()]);
    assert_eq!(caller.reply(id), 1);
    drop((worker, caller));
    assert!(broker.wait_for_exit().success());
    assert_eq!(file_count(&socket), 0);
}

#[test]
fn live_socket_is_kept() {
    let (socket, _broker) = start(BrokerBuilder::any());
    assert_kept(socket.path(), EXIT_ADDRESS_IN_USE, "in use");
    assert_serves(&socket);
    assert_eq!(file_count(&socket), 1);
}

#[test]
fn socket_with_a_full_backlog_is_kept() {
    let socket = SocketPath::default();
    let listener = bound_socket(socket.path());
    listener.listen(0).unwrap();
    let connect = || {
        let client = Socket::new(Domain::UNIX, Type::STREAM.nonblocking(), None)?;
        client.connect(&SockAddr::unix(socket.path())?)
    };
    eventually("the backlog is full", || {
        connect().is_err_and(|error| error.kind() == ErrorKind::WouldBlock)
    });
    assert_kept(socket.path(), EXIT_ADDRESS_IN_USE, "in use");
}

#[test]
fn socket_of_a_broker_that_is_about_to_listen_is_kept() {
    let socket = SocketPath::default();
    let lock = File::create(socket.dir().join("queen.sock.queen-lock")).unwrap();
    lock.lock().unwrap();
    let _bound = bound_socket(socket.path());
    assert_kept(socket.path(), EXIT_ADDRESS_IN_USE, "in use");

    // A broker that is killed at that point leaves both files.
    lock.unlock().unwrap();
    let _broker = BrokerBuilder::any().on_socket(&socket).start();
    assert_serves(&socket);
    assert_eq!(file_count(&socket), 1);
}

#[test]
fn one_of_several_simultaneous_brokers_gets_a_stale_socket() {
    let socket = SocketPath::default();
    let _stale = bound_socket(socket.path());
    let builder = BrokerBuilder::any().on_socket(&socket);
    let mut brokers = Vec::from_iter((0..4).map(|_| builder.spawn_on(0)));
    eventually("the other brokers exit", || {
        brokers.retain(Broker::is_running);
        brokers.len() <= 1
    });
    brokers[0].wait_for_log("queen is listening");
    assert_serves(&socket);
}

#[test]
fn other_files_are_kept() {
    let socket = SocketPath::default();
    let path = |name| socket.dir().join(name);
    fs::write(path("file"), "").unwrap();
    fs::write(path("file.lock"), "").unwrap();
    fs::create_dir(path("directory")).unwrap();
    drop(UnixListener::bind(path("stale")).unwrap());
    symlink("stale", path("link")).unwrap();
    symlink("nothing", path("dangling")).unwrap();
    for name in ["file", "directory", "link", "dangling"] {
        assert_kept(&path(name), EXIT_CANNOT_LISTEN, "not a socket");
    }
    let _datagrams = UnixDatagram::bind(path("datagrams")).unwrap();
    assert_kept(&path("datagrams"), EXIT_CANNOT_LISTEN, "datagrams");

    fs::write(path("a.queen-lock"), "data").unwrap();
    assert_refused(&path("a"), EXIT_CANNOT_LISTEN, "a.queen-lock belongs to another program");
    symlink("nothing", path("b.queen-lock")).unwrap();
    assert_refused(&path("b"), EXIT_CANNOT_LISTEN, "b.queen-lock");
    assert_eq!(file_count(&socket), 9);
}

#[test]
fn invalid_paths_are_explained() {
    let socket = SocketPath::default();
    let missing = socket.dir().join("missing/queen.sock");
    assert_refused(&missing, EXIT_CANNOT_LISTEN, "directory does not exist");
    let with_length = |bytes| format!("{:x<bytes$}", socket.path().to_str().unwrap());
    let directory = format!("{}/", socket.dir().display());
    for path in ["queen.sock", "@queen", &socket.url(), &directory, &with_length(108)] {
        assert_refused(path.as_ref(), EXIT_CONFIGURATION, "absolute file path of at most 107");
    }
    let _broker = BrokerBuilder::any().set("QUEEN_SOCKET", with_length(107)).start();
    Client::try_connect_unix(with_length(107).as_ref()).unwrap().get("/livez").expect(200);
}
