//! Selects the I/O driver and runs a thread's main future on it.

use std::cell::Cell;
use std::future::Future;
use std::io;
use std::time::Duration;

use monoio::time::TimeDriver;
use monoio::{IoUringDriver, LegacyDriver, Runtime, RuntimeBuilder};

#[cfg(feature = "glommio")]
use super::glommio;
use super::probe::probe_operations;
use super::turn_length::Measured;
use super::{poll_io, yield_now};
use queen_types::IoChoice;

thread_local! {
    static CURRENT: Cell<Option<Driver>> = const { Cell::new(None) };
}

/// The driver in use on a thread.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display(rename_all = "lowercase")]
pub enum Driver {
    #[display("io_uring")]
    Uring,
    Epoll,
    #[cfg(feature = "glommio")]
    Glommio,
}

/// The selected driver and the reason for selecting it, for the startup log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DriverSelection {
    pub driver: Driver,
    pub reason: String,
}

/// Failure to start the runtime.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    #[error("io_uring is unavailable: {0}; set QUEEN_IO to auto or epoll")]
    Uring(#[source] io::Error),
    /// The process is out of descriptors or memory.
    #[error("cannot initialize epoll: {0}")]
    Epoll(#[source] io::Error),
    /// The feature is disabled, the locked-memory limit is too low, or io_uring is unavailable.
    #[error("cannot start glommio: {0}")]
    Glommio(#[source] io::Error),
    /// The process is out of descriptors.
    #[error("cannot start the runtime: {0}")]
    Start(#[source] io::Error),
}

/// Starts a runtime on this thread and runs the future returned by `main` to completion. Tasks
/// still running at that point are dropped or leaked, so `main` should wait for them.
///
/// # Errors
/// The requested driver cannot be initialized.
///
/// # Panics
/// If this thread is already running a runtime.
pub fn run<F: Future>(
    io: IoChoice,
    main: impl FnOnce(&DriverSelection) -> F,
) -> Result<F::Output, RuntimeError> {
    match io {
        IoChoice::Epoll => run_epoll("configured".to_owned(), main),
        IoChoice::Uring => {
            let runtime = build_uring().map_err(RuntimeError::Uring)?;
            run_uring(runtime, "configured", main)
        }
        IoChoice::Glommio => run_glommio(main),
        IoChoice::Auto => match build_uring() {
            Ok(runtime) => run_uring(runtime, "the kernel supports it", main),
            Err(error) => run_epoll(format!("io_uring is unavailable: {error}"), main),
        },
    }
}

fn run_uring<F: Future>(
    mut runtime: Runtime<TimeDriver<IoUringDriver>>,
    reason: &str,
    main: impl FnOnce(&DriverSelection) -> F,
) -> Result<F::Output, RuntimeError> {
    let choice = DriverSelection { driver: Driver::Uring, reason: reason.to_owned() };
    let _guard = DriverGuard::enter(choice.driver);
    runtime.block_on(start(choice, main))
}

fn run_epoll<F: Future>(
    reason: String,
    main: impl FnOnce(&DriverSelection) -> F,
) -> Result<F::Output, RuntimeError> {
    let mut runtime = RuntimeBuilder::<LegacyDriver>::new()
        .enable_timer()
        .build()
        .map_err(RuntimeError::Epoll)?;
    let choice = DriverSelection { driver: Driver::Epoll, reason };
    let _guard = DriverGuard::enter(choice.driver);
    runtime.block_on(start(choice, main))
}

#[cfg(feature = "glommio")]
fn run_glommio<F: Future>(
    main: impl FnOnce(&DriverSelection) -> F,
) -> Result<F::Output, RuntimeError> {
    let executor = glommio::build().map_err(RuntimeError::Glommio)?;
    let choice = DriverSelection { driver: Driver::Glommio, reason: "configured".to_owned() };
    let _guard = DriverGuard::enter(choice.driver);
    executor.run(start(choice, main))
}

#[cfg(not(feature = "glommio"))]
fn run_glommio<F: Future>(
    _: impl FnOnce(&DriverSelection) -> F,
) -> Result<F::Output, RuntimeError> {
    let err = io::Error::new(
        io::ErrorKind::Unsupported,
        "this binary was built without it; rebuild with --features glommio",
    );
    Err(RuntimeError::Glommio(err))
}

async fn start<F: Future>(
    choice: DriverSelection,
    main: impl FnOnce(&DriverSelection) -> F,
) -> Result<F::Output, RuntimeError> {
    yield_now::start().map_err(RuntimeError::Start)?;
    poll_io::start().map_err(RuntimeError::Start)?;
    let output = main(&choice).await;
    poll_io::finish();
    yield_now::finish().await;
    Ok(output)
}

/// Builds an io_uring with the calling thread as its only issuer. The flags (Linux 6.1) defer
/// completion work until the thread enters the kernel, instead of interrupting it.
fn build_uring() -> io::Result<Runtime<TimeDriver<IoUringDriver>>> {
    let mut flags = io_uring::IoUring::builder();
    flags.setup_coop_taskrun().setup_single_issuer().setup_defer_taskrun();
    probe_operations(&flags)?;
    RuntimeBuilder::<IoUringDriver>::new().uring_builder(flags).enable_timer().build()
}

/// Spawns a detached task on this thread.
pub fn spawn(task: impl Future<Output = ()> + 'static) {
    let task = Measured { task };
    match current() {
        Driver::Uring | Driver::Epoll => {
            monoio::spawn(task);
        }
        #[cfg(feature = "glommio")]
        Driver::Glommio => glommio::spawn(task),
    }
}

/// Sleeps for `duration`, which must be within the range of the runtime's timer wheel.
pub(super) async fn sleep(duration: Duration) {
    match current() {
        Driver::Uring | Driver::Epoll => monoio::time::sleep(duration).await,
        #[cfg(feature = "glommio")]
        Driver::Glommio => glommio::sleep(duration).await,
    }
}

pub(super) fn current() -> Driver {
    CURRENT.get().expect("no runtime on this thread")
}

/// False once the runtime has ended.
pub(super) fn is_uring() -> bool {
    CURRENT.get() == Some(Driver::Uring)
}

/// Sets [`CURRENT`] until dropped.
struct DriverGuard;

impl DriverGuard {
    fn enter(driver: Driver) -> DriverGuard {
        CURRENT.set(Some(driver));
        DriverGuard
    }
}

impl Drop for DriverGuard {
    fn drop(&mut self) {
        CURRENT.set(None);
    }
}
