//! The choice of an I/O driver, which the configuration passes to the runtime.

/// The configured driver preference (`QUEEN_IO`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum IoChoice {
    /// io_uring if the kernel and container allow it, otherwise epoll.
    #[default]
    Auto,
    /// io_uring, with no fallback.
    Uring,
    Epoll,
    /// Requires the `glommio` feature.
    Glommio,
}
