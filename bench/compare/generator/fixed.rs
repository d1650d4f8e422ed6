//! The limit for any HTTP broker: a server that counts the bytes of each request without reading
//! them, and sends the response of a push. Like queen, it has one operation in progress per socket.

use std::io;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsRawFd;
use std::ptr::null_mut;

use io_uring::types::Fd;
use io_uring::{IoUring, opcode};

const RESPONSE: &str = "HTTP/1.1 201 Created\r\ncontent-type: application/json\r\n\
    content-length: 29\r\n\r\n{\"pushed\":1,\"expiresAt\":null}";
const SOCKETS_MAX: usize = 1024;
const BUFFER_BYTES: usize = 16 << 10;

#[derive(Clone, Copy)]
enum Operation {
    Accept,
    Receive,
    Send { bytes: usize },
}

struct Socket {
    operation: Operation,
    buffer: Vec<u8>,
    /// Of the request that is incomplete.
    received_bytes: usize,
}

struct Server {
    ring: IoUring,
    /// By descriptor. A server lasts for one round, so it closes none.
    sockets: Vec<Socket>,
    responses: String,
}

pub fn new_ring() -> io::Result<IoUring> {
    let mut builder = IoUring::builder();
    builder.setup_coop_taskrun().setup_single_issuer().setup_defer_taskrun();
    builder.build(SOCKETS_MAX as u32)
}

pub fn serve(port: u16, request_bytes: usize) -> ! {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("listen");
    // Accepted sockets inherit it.
    rustix::net::sockopt::set_tcp_nodelay(&listener, true).expect("set TCP_NODELAY");
    let new_socket = |_| Socket {
        operation: Operation::Accept,
        buffer: vec![0; BUFFER_BYTES],
        received_bytes: 0,
    };
    let mut server = Server {
        ring: new_ring().expect("io_uring"),
        sockets: (0..SOCKETS_MAX).map(new_socket).collect(),
        responses: RESPONSE.repeat(BUFFER_BYTES / request_bytes + 1),
    };
    server.submit(listener.as_raw_fd() as usize, Operation::Accept);
    let mut completions = Vec::new();
    loop {
        server.ring.submit_and_wait(1).expect("wait");
        completions.extend(server.ring.completion());
        for completion in completions.drain(..) {
            // Otherwise the client has left.
            if let Ok(result @ 1..) = usize::try_from(completion.result()) {
                server.complete(completion.user_data() as usize, result, request_bytes);
            }
        }
    }
}

impl Server {
    fn complete(&mut self, descriptor: usize, result: usize, request_bytes: usize) {
        let socket = &mut self.sockets[descriptor];
        let next = match socket.operation {
            Operation::Accept => {
                self.submit(result, Operation::Receive);
                Operation::Accept
            }
            Operation::Receive => {
                let received_bytes = socket.received_bytes + result;
                socket.received_bytes = received_bytes % request_bytes;
                match received_bytes / request_bytes {
                    0 => Operation::Receive,
                    requests => Operation::Send { bytes: requests * RESPONSE.len() },
                }
            }
            Operation::Send { bytes } => {
                assert_eq!(result, bytes, "a partial send");
                Operation::Receive
            }
        };
        self.submit(descriptor, next);
    }

    #[expect(unsafe_code, reason = "io_uring uses the buffers after the call")]
    fn submit(&mut self, descriptor: usize, operation: Operation) {
        let socket = &mut self.sockets[descriptor];
        socket.operation = operation;
        let fd = Fd(descriptor as i32);
        let entry = match operation {
            Operation::Accept => opcode::Accept::new(fd, null_mut(), null_mut()).build(),
            Operation::Receive => {
                opcode::Recv::new(fd, socket.buffer.as_mut_ptr(), BUFFER_BYTES as u32).build()
            }
            Operation::Send { bytes } => {
                opcode::Send::new(fd, self.responses[..bytes].as_ptr(), bytes as u32).build()
            }
        };
        // SAFETY: the buffers are never moved, freed or accessed here until the process exits.
        let pushed = unsafe { self.ring.submission().push(&entry.user_data(descriptor as u64)) };
        pushed.expect("the ring has an entry for each socket");
    }
}
