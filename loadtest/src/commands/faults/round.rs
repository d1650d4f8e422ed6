//! One round of fault injection. The generator, the admin client and the injector run concurrently.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, ScopedJoinHandle};
use std::time::{Duration, Instant};

use queen_loadtest::interrupt::Interrupt;
use queen_loadtest::load::Load;
use queen_loadtest::report::Report;
use queen_loadtest::scenario::{self, CycleAck};
use queen_loadtest::schedule::RunLength;
use queen_loadtest::{LoadError, control};

use super::admin_client::{AdminStats, run_admin_client};
use super::database::{Database, pin_with_low_priority};
use super::fault::Fault;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Declared to verify that database writes work again.
const PROBE_QUEUE: &str = "faults-probe";

#[derive(Clone, Copy, Debug)]
pub(crate) struct Phases {
    pub(crate) warmup: Duration,
    pub(crate) fault: Duration,
    /// How long the measurement continues after the fault.
    pub(crate) tail: Duration,
}

#[derive(Debug)]
pub(crate) struct Round {
    pub(crate) cycles: Report,
    pub(crate) admin: AdminStats,
    pub(crate) health: HealthStats,
}

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HealthStats {
    /// Fraction of health checks during the fault that did not report `healthy`.
    pub(crate) unhealthy: f64,
    /// Time from the end of the fault until the broker was healthy and could declare a queue, or
    /// `None` on timeout.
    pub(crate) recovery_time: Option<Duration>,
}

pub(crate) struct Harness<'a> {
    pub(crate) database: &'a mut Database,
    pub(crate) database_cpu: usize,
    pub(crate) load: &'a Load,
    pub(crate) queues: &'a [String],
    pub(crate) phases: Phases,
    pub(crate) interrupt: &'a Interrupt,
}

impl Harness<'_> {
    /// Runs one round; `None` measures the baseline.
    pub(crate) fn round(&mut self, fault: Option<Fault>) -> Result<Round, LoadError> {
        let stop = AtomicBool::new(false);
        let (address, interrupt) = (self.load.address, self.interrupt);
        let load = Load {
            warmup: self.phases.warmup,
            run_length: RunLength::Time(self.phases.fault + self.phases.tail),
            ..self.load.clone()
        };
        let queues = self.queues;
        let (cycles, health, admin) = thread::scope(|scope| {
            let admin_client = scope.spawn(|| run_admin_client(address, &stop, interrupt));
            let injector = scope.spawn(|| self.inject(fault, &stop));
            let cycles = scenario::cycle_in(&load, queues, CycleAck::Ack);
            if cycles.is_err() {
                stop.store(true, Ordering::Relaxed);
            }
            let health = join(injector);
            stop.store(true, Ordering::Relaxed);
            (cycles, health, join(admin_client))
        });
        let cycles = cycles?;
        let round = Round { health: health?, admin: admin?, cycles: cycles.ensure_success()? };
        if fault.is_none() && round.admin.rejected > 0 {
            return Err(LoadError::other("configure or delete failed in a round without a fault"));
        }
        Ok(round)
    }

    /// Applies the fault, if any, while sampling `/health`, then waits for recovery.
    fn inject(
        &mut self,
        fault: Option<Fault>,
        stop: &AtomicBool,
    ) -> Result<HealthStats, LoadError> {
        pin_with_low_priority(self.database_cpu)?;
        let started = Instant::now() + self.phases.warmup;
        self.interrupt.wait_until(started)?;
        if let Some(fault) = fault {
            fault.begin(self.database)?;
        }
        let until = started + self.phases.fault;
        let (mut checks, mut unhealthy) = (0_u32, 0_u32);
        let mut last_toggle = Instant::now();
        while Instant::now() < until && !stop.load(Ordering::Relaxed) {
            if let Some(fault) = fault {
                fault.sustain(self.database, &mut last_toggle)?;
            }
            checks += 1;
            unhealthy += u32::from(!control::is_healthy(self.load.address)?);
            self.interrupt.wait_until(Instant::now() + POLL_INTERVAL)?;
        }
        if let Some(fault) = fault {
            fault.end(self.database)?;
        }
        Ok(HealthStats {
            unhealthy: f64::from(unhealthy) / f64::from(checks.max(1)),
            recovery_time: self.wait_for_recovery(stop)?,
        })
    }

    fn wait_for_recovery(&self, stop: &AtomicBool) -> Result<Option<Duration>, LoadError> {
        let address = self.load.address;
        let started = Instant::now();
        while started.elapsed() < RECOVERY_TIMEOUT && !stop.load(Ordering::Relaxed) {
            if control::is_healthy(address)?
                && control::configure(address, PROBE_QUEUE, "{}").is_ok()
            {
                return Ok(Some(started.elapsed()));
            }
            self.interrupt.wait_until(Instant::now() + POLL_INTERVAL)?;
        }
        Ok(None)
    }
}

/// Joins a thread and propagates its panic.
pub(crate) fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
