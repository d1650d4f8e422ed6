//! Slow name lookups and unreachable addresses for child processes, without root.

use std::net::{SocketAddr, TcpStream};
use std::os::fd::IntoRawFd;
use std::process::{self, Command};
use std::sync::LazyLock;
use std::time::Duration;
use std::{fs, iter};

use socket2::{Domain, Socket, Type};

/// A name whose first address is that of a [`FullListener`], and whose second is 127.0.0.1.
pub const TWO_ADDRESSES: &str = "two.localhost";

/// A name for 127.0.0.1 whose lookup takes `delay_ms`.
pub fn slow_name(delay_ms: u32) -> String {
    format!("slow-{delay_ms}.localhost")
}

/// The value of `LD_PRELOAD` with which a process resolves these names.
pub fn library() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        let path = super::profile_dir().join(format!("test_resolver_{}.so", process::id()));
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/resolver.c");
        let mut compile = Command::new("cc");
        compile.args(["-shared", "-fPIC", source, "-ldl", "-o"]).arg(&path);
        assert!(compile.status().expect("run cc").success());
        // `LD_PRELOAD` cannot name a path with spaces, so name a descriptor that stays open.
        let descriptor = fs::File::open(&path).expect("open").into_raw_fd();
        fs::remove_file(path).expect("remove");
        format!("/proc/{}/fd/{descriptor}", process::id())
    });
    &PATH
}

/// Listens on 127.0.0.2 with a full backlog, so that the kernel drops further handshakes.
pub struct FullListener {
    _listener: Socket,
    _backlog: Vec<TcpStream>,
}

impl FullListener {
    pub fn bind(port: u16) -> FullListener {
        let address = SocketAddr::from(([127, 0, 0, 2], port));
        let listener = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a socket");
        listener.bind(&address.into()).and_then(|()| listener.listen(0)).expect("listen");
        let connect = || TcpStream::connect_timeout(&address, Duration::from_millis(200)).ok();
        FullListener { _backlog: iter::from_fn(connect).collect(), _listener: listener }
    }
}
