//! The limit for any HTTP broker: a server that counts the bytes of each request without reading
//! them, and sends the response of a push. Like queen, it has one operation in progress per socket.

use std::mem::take;
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::AsRawFd;

use crate::ring::{Completion, Ring, SOCKETS_MAX};

const RESPONSE: &str = "HTTP/1.1 201 Created\r\ncontent-type: application/json\r\n\
    content-length: 29\r\n\r\n{\"pushed\":1,\"expiresAt\":null}";
const BUFFER_BYTES: usize = 16 << 10;

#[derive(Clone, Default)]
struct Socket {
    /// Here during a send, and otherwise in the ring.
    buffer: Vec<u8>,
    /// Of the request that is incomplete.
    received_bytes: usize,
}

pub fn serve(port: u16, request_bytes: usize) -> ! {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).expect("listen");
    // Accepted sockets inherit it.
    rustix::net::sockopt::set_tcp_nodelay(&listener, true).expect("set TCP_NODELAY");
    let responses = RESPONSE.repeat(BUFFER_BYTES / request_bytes + 1).leak().as_bytes();
    // By descriptor. A server lasts for one round, so it closes none.
    let mut sockets = vec![Socket::default(); SOCKETS_MAX];
    let mut ring = Ring::new().expect("io_uring");
    ring.accept(listener.as_raw_fd());
    let mut completions = Vec::new();
    loop {
        ring.wait(&mut completions);
        for completion in completions.drain(..) {
            match completion {
                Completion::Accepted(descriptor) => {
                    ring.receive(descriptor, vec![0; BUFFER_BYTES]);
                    ring.accept(listener.as_raw_fd());
                }
                Completion::Received(descriptor, buffer, bytes) => {
                    let socket = &mut sockets[descriptor as usize];
                    let requests = (socket.received_bytes + bytes) / request_bytes;
                    socket.received_bytes = (socket.received_bytes + bytes) % request_bytes;
                    if requests == 0 {
                        ring.receive(descriptor, buffer);
                    } else {
                        socket.buffer = buffer;
                        ring.send(descriptor, &responses[..requests * RESPONSE.len()]);
                    }
                }
                Completion::Sent(descriptor) => {
                    ring.receive(descriptor, take(&mut sockets[descriptor as usize].buffer));
                }
                // The client has left.
                Completion::Failed => {}
            }
        }
    }
}
