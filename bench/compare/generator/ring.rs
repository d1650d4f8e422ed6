//! An io_uring that owns the buffers of its operations. With a system call for each operation, the
//! generator would be slower than the servers.

use std::io;
use std::mem::{ManuallyDrop, take};
use std::os::fd::RawFd;
use std::ptr::null_mut;
use std::time::Duration;

use io_uring::squeue::{Entry, Flags};
use io_uring::types::{Fd, SubmitArgs};
use io_uring::{IoUring, opcode};
use rustix::io::Errno;
use rustix::net::RecvFlags;

/// Every descriptor must be below this.
pub const SOCKETS_MAX: usize = 4096;

/// `IORING_RECVSEND_POLL_FIRST`, which skips an attempt to read.
const POLL_FIRST: u16 = 1;

pub enum Completion {
    Accepted(RawFd),
    /// With the buffer, and the number of bytes that were added to it.
    Received(RawFd, Vec<u8>, usize),
    Sent(RawFd),
    /// An operation has failed, or the peer has closed its connection.
    Failed,
}

const ACCEPT: u32 = 0;
const RECEIVE: u32 = 1;
const SEND: u32 = 2;

pub struct Ring {
    ring: IoUring,
    /// Of the receives in progress, by descriptor. Never freed, because those can outlast the ring.
    buffers: ManuallyDrop<Vec<Vec<u8>>>,
}

impl Ring {
    pub fn new() -> io::Result<Ring> {
        let mut builder = IoUring::builder();
        builder.setup_coop_taskrun().setup_single_issuer().setup_defer_taskrun();
        let ring = builder.build(2 * SOCKETS_MAX as u32)?;
        Ok(Ring { ring, buffers: ManuallyDrop::new(vec![Vec::new(); SOCKETS_MAX]) })
    }

    pub fn accept(&mut self, listener: RawFd) {
        let accept = opcode::Accept::new(Fd(listener), null_mut(), null_mut());
        self.push(ACCEPT, listener, accept.build());
    }

    pub fn send(&mut self, socket: RawFd, bytes: &'static [u8]) {
        self.push(SEND, socket, send_all(socket, bytes));
    }

    pub fn receive(&mut self, socket: RawFd, buffer: Vec<u8>) {
        let receive = self.lend(socket, buffer, 0);
        self.push(RECEIVE, socket, receive.build());
    }

    /// Sends `request`, which may be empty, and then receives into `buffer` from `start` on. The send
    /// has a completion only if it fails.
    pub fn exchange(
        &mut self,
        socket: RawFd,
        request: &'static [u8],
        buffer: Vec<u8>,
        start: usize,
    ) {
        if !request.is_empty() {
            self.push(SEND, socket, send_all(socket, request).flags(Flags::SKIP_SUCCESS));
        }
        let receive = self.lend(socket, buffer, start);
        self.push(RECEIVE, socket, receive.ioprio(POLL_FIRST).build());
    }

    /// Submits the new operations, and waits briefly for the first completions.
    pub fn wait(&mut self, completions: &mut Vec<Completion>) {
        let timeout = Duration::from_millis(50).into();
        let arguments = SubmitArgs::new().timespec(&timeout);
        if let Err(err) = self.ring.submitter().submit_with_args(1, &arguments) {
            assert!(matches!(Errno::from_io_error(&err), Some(Errno::TIME | Errno::INTR)), "{err}");
        }
        completions.extend(self.ring.completion().map(|entry| {
            let socket = entry.user_data() as RawFd;
            match ((entry.user_data() >> u32::BITS) as u32, entry.result()) {
                (_, ..=0) => Completion::Failed,
                (ACCEPT, accepted) => Completion::Accepted(accepted),
                (RECEIVE, bytes) => {
                    let buffer = take(&mut self.buffers[socket as usize]);
                    Completion::Received(socket, buffer, bytes as usize)
                }
                _ => Completion::Sent(socket),
            }
        }));
    }

    fn lend(&mut self, socket: RawFd, buffer: Vec<u8>, start: usize) -> opcode::Recv {
        let slot = &mut self.buffers[socket as usize];
        assert!(slot.is_empty(), "a socket has one receive at a time");
        *slot = buffer;
        let spare = &mut slot[start..];
        assert!(!spare.is_empty(), "a response is too long");
        opcode::Recv::new(Fd(socket), spare.as_mut_ptr(), spare.len() as u32)
    }

    #[expect(unsafe_code, reason = "io_uring uses the buffers after the call")]
    fn push(&mut self, operation: u32, socket: RawFd, entry: Entry) {
        let entry = entry.user_data(u64::from(operation) << u32::BITS | socket as u64);
        // SAFETY: a send has static bytes, and a receive's buffer stays in `buffers` until it completes.
        let pushed = unsafe { self.ring.submission().push(&entry) };
        pushed.expect("the ring has two entries for each socket");
    }
}

fn send_all(socket: RawFd, bytes: &'static [u8]) -> Entry {
    // With this flag of `recv`, io_uring continues a partial send.
    let flags = RecvFlags::WAITALL.bits() as i32;
    opcode::Send::new(Fd(socket), bytes.as_ptr(), bytes.len() as u32).flags(flags).build()
}
