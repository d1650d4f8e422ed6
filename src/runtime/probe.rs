//! The check of io_uring that both runtimes use.

use std::io;

/// Checks that io_uring is usable: a container may permit setup but block submission.
pub(super) fn probe_operations(flags: &io_uring::Builder) -> io::Result<()> {
    use io_uring::opcode;

    let ring: io_uring::IoUring = flags.build(8)?;
    let mut probe = io_uring::Probe::new();
    ring.submitter().register_probe(&mut probe)?;
    ring.submit()?;
    let needed =
        [opcode::Recv::CODE, opcode::Send::CODE, opcode::PollAdd::CODE, opcode::Close::CODE];
    if needed.iter().all(|operation| probe.is_supported(*operation)) {
        Ok(())
    } else {
        Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "a required io_uring operation is not supported",
        ))
    }
}
