//! Measures the *turns* of a thread: the runs of tasks between two polls for I/O. New input waits for
//! the end of the current turn.
//!
//! The runtime has no hook for this. However, it polls its main future only after the ready tasks, so
//! the first task of a turn wakes that future, which then sees the turn's end. It also does so after
//! twice as many tasks as were ready at first, so a long chain of tasks counts as several turns.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use queen_types::MonoTime;

use super::{now, spawn};

thread_local! {
    /// The waker of the main future, between two turns.
    static OBSERVER: Cell<Option<Waker>> = const { Cell::new(None) };
    static STARTED_AT: Cell<Option<MonoTime>> = const { Cell::new(None) };
}

pin_project_lite::pin_project! {
    pub(super) struct Measured<F> {
        #[pin]
        pub(super) task: F,
    }
}

impl<F: Future> Future for Measured<F> {
    type Output = F::Output;

    #[inline]
    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        if STARTED_AT.get().is_none()
            && let Some(observer) = OBSERVER.take()
        {
            STARTED_AT.set(Some(now()));
            observer.wake();
        }
        self.project().task.poll(context)
    }
}

/// Returns when this turn began, or the current time if turns are not measured. It saves reading the
/// clock for a timeout that is much longer than a turn.
#[inline]
pub fn turn_start() -> MonoTime {
    STARTED_AT.get().unwrap_or_else(now)
}

/// Runs `task` to its end, and meanwhile passes the length of each turn in microseconds to `record`.
/// Must be awaited by the main future of [`run`](super::run).
pub async fn measure_turns(task: impl Future + 'static, record: impl Fn(u64)) {
    let has_ended = Rc::new(Cell::new(false));
    let flag = Rc::clone(&has_ended);
    spawn(async move {
        task.await;
        flag.set(true);
    });
    poll_fn(|context| {
        if let Some(start) = STARTED_AT.take() {
            record(now().as_us() - start.as_us());
        }
        if has_ended.get() {
            return Poll::Ready(());
        }
        OBSERVER.set(Some(context.waker().clone()));
        Poll::Pending
    })
    .await;
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;
    use crate::{IoChoice, run, yield_now};

    #[test]
    fn turn_spans_all_tasks_that_are_ready_together() {
        let lengths_us = RefCell::new(Vec::new());
        let main = async {
            for _ in 0..3 {
                spawn(async {
                    let end = now().after_ms(10);
                    while now() < end {}
                });
            }
            measure_turns(yield_now(), |length_us| lengths_us.borrow_mut().push(length_us)).await;
        };
        run(IoChoice::Auto, |_| main).unwrap();
        let lengths_us = lengths_us.into_inner();
        assert!(lengths_us.len() > 1 && lengths_us[0] >= 30_000, "{lengths_us:?}");
    }

    #[test]
    fn turn_start_follows_the_clock_between_turns() {
        let check = || async {
            for _ in 0..3 {
                let end = now().after_ms(2);
                crate::sleep_until(end).await;
                assert!(end <= turn_start() && turn_start() <= now());
            }
        };
        let main = async {
            measure_turns(check(), drop).await;
            check().await;
        };
        run(IoChoice::Auto, |_| main).unwrap();
    }
}
