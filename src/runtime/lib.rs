//! Abstraction over the async runtime: sockets with owned buffers, timers and task spawning.
//!
//! Each call of `run` starts a single-threaded runtime: monoio on io_uring or epoll, or glommio with
//! the `glommio` feature. Wakers must not cross threads; use a [`Notifier`] to wake another thread.

mod clock;
mod driver;
#[cfg(feature = "glommio")]
mod glommio;
mod hangup;
mod listener;
mod notify;
mod offload;
pub mod poll_io;
mod probe;
mod readiness;
mod stream;
mod timer;
mod tls;
mod turn_length;
mod turns;
mod wake;
mod yield_now;

pub use clock::now;
pub use driver::{Driver, DriverSelection, RuntimeError, run, spawn};
pub use hangup::HangupWatcher;
pub use listener::Listener;
pub use notify::Notify;
pub use offload::OffloadThread;
pub use poll_io::poll_io;
pub use queen_types::IoChoice;
pub use stream::{PeerState, Stream};
pub use timer::{sleep, sleep_until};
pub use tls::{AcceptError, BlockingStream, ChannelBinding, TlsStream};
pub use turn_length::{measure_turns, turn_start};
pub use turns::TurnQueue;
pub use wake::{Notifier, WakeReader, WakeReceiver};
pub use yield_now::yield_now;
