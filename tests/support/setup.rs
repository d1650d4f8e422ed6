//! The test matrix: available I/O drivers and shard counts.

use std::io::Write;
use std::sync::OnceLock;
use std::thread;

use super::broker::{Broker, BrokerBuilder, EXIT_DRIVER_UNAVAILABLE, shared};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Driver {
    Uring,
    Epoll,
    #[cfg(feature = "glommio")]
    Glommio,
}

impl Driver {
    const ALL: &[Driver] = &[
        Driver::Uring,
        Driver::Epoll,
        #[cfg(feature = "glommio")]
        Driver::Glommio,
    ];

    /// The value of `QUEEN_IO`.
    pub const fn name(self) -> &'static str {
        match self {
            Driver::Uring => "uring",
            Driver::Epoll => "epoll",
            #[cfg(feature = "glommio")]
            Driver::Glommio => "glommio",
        }
    }

    /// The drivers this machine supports, optionally restricted by `QUEEN_TEST_IO`.
    fn available() -> &'static [Driver] {
        static AVAILABLE: OnceLock<Vec<Driver>> = OnceLock::new();
        AVAILABLE.get_or_init(|| {
            let requested = std::env::var("QUEEN_TEST_IO").ok();
            let wanted =
                |driver: &Driver| requested.as_deref().is_none_or(|io| io == driver.name());
            let wanted = Driver::ALL.iter().copied().filter(wanted);
            let available: Vec<Driver> = wanted.filter(|driver| driver.is_available()).collect();
            assert!(!available.is_empty(), "no driver to test on: {requested:?}");
            available
        })
    }

    /// Probes the driver by starting a broker on it.
    fn is_available(self) -> bool {
        if self == Driver::Epoll {
            return true;
        }
        match BrokerBuilder::new(Setup::single_shard(self)).try_start() {
            Ok(broker) => {
                broker.terminate();
                true
            }
            Err(failure) => {
                assert_eq!(
                    failure.status.and_then(|status| status.code()),
                    Some(EXIT_DRIVER_UNAVAILABLE),
                    "unexpected startup failure on {self:?}:\n{}",
                    failure.output
                );
                // Bypass output capture so that the skip is visible in a passing run.
                let note = format!(
                    "NOTE: skipped the {} driver: unavailable on this machine\n",
                    self.name()
                );
                std::io::stderr().write_all(note.as_bytes()).expect("stderr");
                false
            }
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Setup {
    pub driver: Driver,
    pub shards: u16,
}

impl Setup {
    const fn single_shard(driver: Driver) -> Setup {
        Setup { driver, shards: 1 }
    }

    /// The first driver with two shards. With `QUEEN_TEST_FULL`, every driver with one and two shards
    /// and the first driver with four, except for the modules in `QUEEN_TEST_QUICK`.
    pub fn all() -> &'static [Setup] {
        static ALL: OnceLock<Vec<Setup>> = OnceLock::new();
        let all = ALL.get_or_init(|| {
            let mut all: Vec<Setup> = Driver::available()
                .iter()
                .flat_map(|&driver| [1, 2].map(|shards| Setup { driver, shards }))
                .collect();
            all.push(Setup::with_shards(4));
            all
        });
        let modules = std::env::var("QUEEN_TEST_QUICK").unwrap_or_default();
        let test = thread::current().name().unwrap_or_default().to_owned();
        let is_quick = std::env::var_os("QUEEN_TEST_FULL").is_none()
            || modules.split_whitespace().any(|module| test.starts_with(module));
        if is_quick { &all[1..2] } else { all }
    }

    pub fn each_driver_with(shards: u16) -> Vec<Setup> {
        let drivers = Driver::available().iter();
        drivers.map(|&driver| Setup { driver, shards }).collect()
    }

    /// Uses the first available driver.
    pub fn with_shards(shards: u16) -> Setup {
        let driver = Driver::available()[0];
        Setup { driver, shards }
    }
}

/// Runs `test` concurrently against the shared broker of each setup.
#[track_caller]
pub fn each_setup(test: impl Fn(&Broker) + Sync) {
    each_builder(|builder| test(&shared(builder)));
}

/// Runs `test` concurrently with a builder for each setup.
#[track_caller]
pub fn each_builder(test: impl Fn(BrokerBuilder) + Sync) {
    in_parallel(Setup::all(), |&setup| test(BrokerBuilder::new(setup)));
}

/// Runs `test` on one thread per case and reports which cases failed.
#[track_caller]
pub fn in_parallel<T: Sync + std::fmt::Debug>(cases: &[T], test: impl Fn(&T) + Sync) {
    thread::scope(|scope| {
        let test = &test;
        let runs: Vec<_> =
            cases.iter().map(|case| (case, scope.spawn(move || test(case)))).collect();
        let failed: Vec<&T> = runs
            .into_iter()
            .filter_map(|(case, run)| run.join().is_err().then_some(case))
            .collect();
        assert!(failed.is_empty(), "failed: {failed:?}");
    });
}
