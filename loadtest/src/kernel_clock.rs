//! Kernel receive timestamps. On loopback they are taken during the sender's write, so they exclude
//! any scheduling delay of the generator.

use std::io::{self, IoSliceMut};
use std::net::TcpStream;
use std::os::fd::AsRawFd;
use std::time::{Duration, SystemTime};

use nix::sys::socket::{
    ControlMessageOwned, MsgFlags, recvmsg, setsockopt, sockopt::ReceiveTimestampns,
};
use nix::sys::time::TimeSpec;

/// A reading of the real-time clock, which `SO_TIMESTAMPNS` uses (socket(7)).
#[derive(Clone, Copy, Debug)]
pub struct KernelTime(Duration);

impl KernelTime {
    pub fn now() -> KernelTime {
        let since_epoch = SystemTime::UNIX_EPOCH.elapsed();
        KernelTime(since_epoch.expect("the clock is past 1970"))
    }

    /// Returns the time since `earlier`, or zero if the clock was set back.
    pub fn since(self, earlier: KernelTime) -> Duration {
        self.0.saturating_sub(earlier.0)
    }
}

pub fn enable_timestamps(stream: &TcpStream) -> io::Result<()> {
    Ok(setsockopt(stream, ReceiveTimestampns, &true)?)
}

/// Reads from the socket. Returns the byte count and the arrival time of the last byte.
pub fn receive(stream: &impl AsRawFd, bytes: &mut [u8]) -> io::Result<(usize, Option<KernelTime>)> {
    let mut control = nix::cmsg_space!(TimeSpec);
    let mut parts = [IoSliceMut::new(bytes)];
    let message =
        recvmsg::<()>(stream.as_raw_fd(), &mut parts, Some(&mut control), MsgFlags::empty())?;
    let arrived_at = message.cmsgs()?.find_map(|part| match part {
        ControlMessageOwned::ScmTimestampns(time) => Some(KernelTime(Duration::from(time))),
        _ => None,
    });
    Ok((message.bytes, arrived_at))
}

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::net::TcpListener;
    use std::time::Instant;

    use super::*;

    #[test]
    fn timestamp_excludes_read_delay() {
        let wait = Duration::from_millis(100);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (mut sender, _) = listener.accept().unwrap();
        enable_timestamps(&receiver).unwrap();
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            sender.write_all(b"packet").unwrap();
            let sent = KernelTime::now();
            while KernelTime::now().since(sent) < wait {
                std::thread::yield_now();
            }
            let (count, arrived) = receive(&receiver, &mut [0; 100]).unwrap();
            assert_eq!(count, 6);
            // The kernel enables timestamping asynchronously, so the first packets may have none.
            if let Some(arrived) = arrived {
                assert!(arrived.since(sent) < wait, "{:?}", arrived.since(sent));
                return;
            }
            assert!(Instant::now() < deadline, "no timestamp received");
        }
    }
}
