//! KV get, put and increment, each compared with the equivalent SQL statement.

use std::ops::Range;

use memchr::memmem;
use queen_loadtest::load::Load;
use queen_loadtest::protocol::Http;
use queen_loadtest::report::Goal;
use queen_loadtest::response::Response;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::wire::stamped_payload;
use queen_loadtest::{LoadError, control};

use super::baseline::{self, Script};
use super::scenario::{
    BATCH, Environment, Metric, Params, SINGLE_CLIENTS, Sample, Scenario, ScenarioName,
};
use super::wire;

const KEYS: usize = 10_000;

pub(crate) fn scenario() -> Scenario {
    let metric = |label| {
        Metric::new(label, "operations/s", "`pgbench`, 64 clients, 1 statement")
            .stretch_goal(Goal::AtLeast(1.5))
    };
    Scenario {
        name: ScenarioName::Kv,
        metrics: vec![
            metric("KV get, 64 clients"),
            metric("KV put, 64 clients"),
            metric("KV incr, 64 clients"),
        ],
        measure,
    }
}

fn measure(env: &Environment, params: &Params) -> Result<Vec<Sample>, LoadError> {
    let broker = env.launcher.start_broker("kv")?;
    let load = params.closed_loop(&broker, SINGLE_CLIENTS);
    let payload = stamped_payload(load.payload_bytes);
    let setup = format!(
        "DROP TABLE IF EXISTS kv;
         CREATE TABLE kv (key text COLLATE \"C\" PRIMARY KEY, value text, version bigint);
         INSERT INTO kv SELECT n, '{payload}', 1 FROM generate_series(1, {KEYS}) AS n;
         INSERT INTO kv SELECT -n, '0', 1 FROM generate_series(1, {KEYS}) AS n;
         ANALYZE kv"
    );
    let get = r#""op":"get","ns":"values""#;
    let put = &format!(r#""op":"put","ns":"values","value":{payload},"forever":true"#);
    let incr = r#""op":"incr","ns":"counters","delta":1,"forever":true"#;
    create_keys(&load, put)?;
    create_keys(&load, incr)?;

    let compare = |fields: &str, expected: &'static str, statement: &str| {
        let script = Script {
            setup: &setup,
            transaction: &format!("\\set key random(1, {KEYS})\n{statement};\n"),
        };
        let pgbench =
            baseline::closed_loop(&env.baseline_db, script, SINGLE_CLIENTS, params.duration)?;
        let requests = (0..KEYS).map(|key| request(fields, key..key + 1)).collect();
        let report =
            run(&load, &mut Operations { requests, expected, next: 0 })?.ensure_success()?;
        broker.vacuum_and_checkpoint()?;
        Ok::<_, LoadError>(Sample::new(report.finished_per_s(), pgbench.tps))
    };
    let upsert = |row: &str, value: &str| {
        format!(
            "INSERT INTO kv VALUES ({row}, 1) ON CONFLICT (key)
             DO UPDATE SET value = {value}, version = kv.version + 1 RETURNING value, version"
        )
    };
    let found = r#""found":true"#;
    let applied = r#""applied":true"#;
    Ok(vec![
        compare(get, found, "SELECT value, version FROM kv WHERE key = (:key)::text")?,
        compare(put, applied, &upsert(&format!(":key, '{payload}'"), "excluded.value"))?,
        compare(incr, applied, &upsert("-:key, '1'", "kv.value::numeric + 1"))?,
    ])
}

fn create_keys(load: &Load, fields: &str) -> Result<(), LoadError> {
    for first in (0..KEYS).step_by(BATCH) {
        control::request(load.address, &request(fields, first..first + BATCH))?;
    }
    Ok(())
}

/// Encodes one operation per key. `fields` contains the other JSON fields of each operation.
fn request(fields: &str, keys: Range<usize>) -> Vec<u8> {
    let operations = Vec::from_iter(keys.map(|key| format!(r#"{{{fields},"key":"{key}"}}"#)));
    wire::post("kv", &format!(r#"{{"operations":[{}]}}"#, operations.join(",")))
}

struct Operations {
    /// One per key.
    requests: Vec<Vec<u8>>,
    /// Text that every successful response contains.
    expected: &'static str,
    next: usize,
}

impl Workload for Operations {
    type Protocol = Http;

    fn begin(&mut self, _: Slot, _: u64, out: &mut Vec<u8>) {
        // A large prime stride visits every key without the locality of a sequential scan.
        self.next = (self.next + 6_173) % KEYS;
        out.extend_from_slice(&self.requests[self.next]);
    }

    fn on_response(&mut self, slot: usize, response: &Response<'_>, _: &mut Vec<u8>) -> Step {
        match memmem::find(&response.body, self.expected.as_bytes()) {
            Some(_) => Step::Finished(slot),
            None => Step::Rejected(slot),
        }
    }
}
