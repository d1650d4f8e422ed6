//! Transactions of an ack, a push, a put, a once marker and a timer, compared with an SQL
//! transaction that writes the same five rows.

use std::collections::VecDeque;
use std::time::Duration;

use memchr::memmem;
use queen_loadtest::LoadError;
use queen_loadtest::load::Load;
use queen_loadtest::protocol::Http;
use queen_loadtest::report::Goal;
use queen_loadtest::response::Response;
use queen_loadtest::run::{Slot, Step, Workload, run};
use queen_loadtest::schedule::RunLength;
use queen_loadtest::wire::{stamped_payload, string_field, string_fields};

use super::baseline::{self, Script};
use super::scenario::{BATCH, Environment, Metric, Params, Sample, Scenario, ScenarioName};
use super::wire::{self, GROUP, PopOptions};
use super::workload::{PushOptions, Spread, push};

const WORKERS: usize = 16;
const INPUT_QUEUE: &str = "payments";
const INPUT_PARTITIONS: usize = 64;

const TABLES: &str = r#"
DROP TABLE IF EXISTS cursors, messages, state, timers;
CREATE TABLE cursors (partition int PRIMARY KEY, position bigint);
INSERT INTO cursors SELECT generate_series(0, 63), 0;
CREATE TABLE messages (partition int, id bigserial, payload bytea, PRIMARY KEY (partition, id));
CREATE TABLE state (
  ns text COLLATE "C", key text COLLATE "C", value text, expiry timestamptz, PRIMARY KEY (ns, key));
CREATE INDEX ON state (expiry);
CREATE TABLE timers (key text COLLATE "C" PRIMARY KEY, payload bytea, due timestamptz);
CREATE INDEX ON timers (due);"#;

pub(crate) fn scenario() -> Scenario {
    let metric = Metric::new(
        "ack + push + put + once marker + timer, 16 workers, pops of 100",
        "transactions/s",
        "`pgbench`, 16 clients, 5 statements",
    );
    Scenario {
        name: ScenarioName::Transaction,
        metrics: vec![metric.stretch_goal(Goal::AtLeast(1.0))],
        measure,
    }
}

fn measure(env: &Environment, params: &Params) -> Result<Vec<Sample>, LoadError> {
    let payload = stamped_payload(params.load.payload_bytes);
    let transaction = &format!(
        "\\set id random(1, 1000000000000000000)
         BEGIN;
         UPDATE cursors SET position = position + 1 WHERE partition = :client_id;
         INSERT INTO messages VALUES (:client_id, DEFAULT, '{payload}');
         INSERT INTO state VALUES ('orders', :id, 'paid', now() + '1 day') ON CONFLICT (ns, key)
           DO UPDATE SET value = excluded.value, expiry = excluded.expiry;
         INSERT INTO state VALUES ('paid', :id, 'true', now() + '1 day');
         INSERT INTO timers VALUES (:id, '{{}}', now() + '1 day');
         COMMIT;\n"
    );
    let script = Script { setup: TABLES, transaction };
    let pgbench = baseline::closed_loop(&env.baseline_db, script, WORKERS, params.duration)?;

    let broker = env.launcher.start_broker("transaction")?;
    let load = Load {
        run_length: RunLength::Operations(INPUT_PARTITIONS as u64),
        warmup: Duration::ZERO,
        ..params.closed_loop(&broker, WORKERS)
    };
    let inputs = PushOptions {
        queue: INPUT_QUEUE,
        batch: BATCH,
        partitions: INPUT_PARTITIONS,
        spread: Spread::PerRequest,
    };
    let mut workers = Workers { payload, pending: Default::default(), committed: 0 };
    // Refilling the input queue is not timed.
    let mut elapsed = Duration::ZERO;
    while elapsed < params.duration {
        push(&load, inputs)?;
        elapsed += run(&load, &mut workers)?.ensure_success()?.elapsed;
    }
    Ok(vec![Sample::new(workers.committed as f64 / elapsed.as_secs_f64(), pgbench.tps)])
}

/// One operation is a pop followed by one transaction per message.
struct Workers {
    payload: String,
    /// Per worker: the transactions still to send, or `None` while popping.
    pending: [Option<VecDeque<Vec<u8>>>; WORKERS],
    committed: u64,
}

impl Workers {
    fn transactions(&self, worker: usize, popped: &[u8]) -> VecDeque<Vec<u8>> {
        let field = |key: &[u8]| string_field(popped, key).unwrap_or_default();
        let lease = field(br#""leaseId":""#);
        let partition = field(br#""partitionId":""#);
        let payload = &self.payload;
        let encode = |id| {
            let body = format!(
                r#"{{"operations":[
{{"type":"ack","transactionId":"{id}","partitionId":"{partition}","consumerGroup":"{GROUP}",
"leaseId":"{lease}","status":"completed"}},
{{"type":"push","items":[
{{"queue":"receipts","partition":"{worker}","transactionId":"{id}","payload":{payload}}}]}}],
"kv":[{{"op":"put","ns":"orders","key":"{id}","value":"paid","ttlSeconds":86400}},
{{"op":"putIfAbsent","ns":"paid","key":"{id}","value":true,"ttlSeconds":86400,"required":true}}],
"timers":[{{"op":"schedule","queue":"reminders","timerKey":"{id}","delayMs":86400000,
"txn":"{id}","payload":"e30="}}]}}"#
            );
            wire::post("transaction", &body)
        };
        string_fields(popped, br#""transactionId":""#).map(encode).collect()
    }
}

impl Workload for Workers {
    type Protocol = Http;

    fn begin(&mut self, _: Slot, _: u64, out: &mut Vec<u8>) {
        let options =
            PopOptions { queue: INPUT_QUEUE, group: GROUP, batch: BATCH as u32, partitions: 1 };
        out.extend(wire::pop(options, Some(10_000)));
    }

    fn on_response(&mut self, slot: usize, response: &Response<'_>, out: &mut Vec<u8>) -> Step {
        if response.status != 200 || memmem::find(&response.body, br#""success":false"#).is_some() {
            return Step::Fatal;
        }
        let pending = self.pending[slot].take();
        self.committed += u64::from(pending.is_some());
        let mut pending = pending.unwrap_or_else(|| self.transactions(slot, &response.body));
        let Some(request) = pending.pop_front() else {
            return Step::Finished(slot);
        };
        out.extend(request);
        self.pending[slot] = Some(pending);
        Step::Continued
    }
}
