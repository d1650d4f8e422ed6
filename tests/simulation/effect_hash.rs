//! Hashes the effects of each simulation, to show that a refactoring changes no behavior.
//!
//! With `QUEEN_SIM_HASHES=FILE`, each run of `mesh` or `single_shard` appends a line to that file. It covers
//! the replies and the frames between cores in their order, and each core's next deadline and work so far.
//! Runs finish in any order, so sort the files before comparing them.

use std::cell::RefCell;
use std::fmt::Debug;
use std::fs::File;
use std::hash::{DefaultHasher, Hasher};
use std::io::Write;
use std::sync::LazyLock;

use queen_server::ShardCore;

static FILE: LazyLock<Option<File>> = LazyLock::new(|| {
    let path = std::env::var_os("QUEEN_SIM_HASHES")?;
    Some(File::options().create(true).append(true).open(path).expect("open QUEEN_SIM_HASHES"))
});

thread_local! {
    static CURRENT: RefCell<EffectHash> = RefCell::default();
}

#[derive(Default)]
struct EffectHash {
    hasher: DefaultHasher,
    effects: u64,
}

impl Drop for EffectHash {
    fn drop(&mut self) {
        if let Some(mut file) = FILE.as_ref().filter(|_| self.effects > 0) {
            let line = format!("{:016x} {}\n", self.hasher.finish(), self.effects);
            file.write_all(line.as_bytes()).expect("write to QUEEN_SIM_HASHES");
        }
    }
}

/// Ends this thread's previous run. The last one ends with the thread.
pub(crate) fn start_run() {
    CURRENT.take();
}

pub(crate) fn record(effect: &impl Debug) {
    if FILE.is_some() {
        CURRENT.with_borrow_mut(|hash| {
            hash.hasher.write(format!("{effect:?}").as_bytes());
            hash.effects += 1;
        });
    }
}

pub(crate) fn record_state(core: &ShardCore) {
    let shard = core.shard();
    record(&(shard.next_deadline(), shard.ring_visits(), shard.expiry_steps(), shard.statistics()));
}
