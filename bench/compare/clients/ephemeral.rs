//! The Rust client of the part `libraries`. ../library_turns.py describes the argument and the output.

use std::sync::Arc;
use std::time::{Duration, Instant};

use queen_rpc::{Client, EphemeralQueues, Options, PopOptions, PushOptions};
use queen_rpc::{QueueMessage, WorkOptions};
use redis::aio::MultiplexedConnection;
use redis::io::tcp::TcpSettings;
use redis::{AsyncConnectionConfig, IntoConnectionInfo};
use serde::Serialize;
use tokio::io::{AsyncBufReadExt, BufReader, stdin};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::{Job, Payload, Result};

const GROUP: &str = "workers";
const SERVICE: &str = "echo";
const TIMEOUT: Duration = Duration::from_secs(10);

/// The numbers of untimed and timed operations.
#[derive(Clone, Copy)]
struct Turn {
    warmup: u64,
    count: u64,
}

#[derive(Default, Serialize)]
struct Measured {
    seconds: f64,
    sum: u64,
    latencies_ns: Vec<u128>,
}

/// Measures a turn for each line of the standard input.
async fn take_turns(mut measure: impl AsyncFnMut(Turn) -> Result<Measured>) -> Result<()> {
    println!("ready");
    let mut lines = BufReader::new(stdin()).lines();
    while let Some(line) = lines.next_line().await? {
        let (warmup, count) = line.split_once(' ').ok_or("expected two numbers")?;
        let measured = measure(Turn { warmup: warmup.parse()?, count: count.parse()? }).await?;
        println!("{}", serde_json::to_string(&measured)?);
    }
    Ok(())
}

fn payload_of(job: &Job) -> Result<Arc<Payload>> {
    Ok(Arc::new(job.payload.clone().ok_or("expected a payload")?))
}

/// One connection, on which the crate pipelines the commands of all tasks.
async fn connect_to_valkey(url: &str) -> Result<MultiplexedConnection> {
    let tcp = TcpSettings::default().set_nodelay(true);
    let client = redis::Client::open(url.into_connection_info()?.set_tcp_settings(tcp))?;
    // By default, each command has a timer, and only 50 of them share a write.
    let config =
        AsyncConnectionConfig::new().set_response_timeout(None).set_pipeline_buffer_size(1024);
    Ok(client.get_multiplexed_async_connection_with_config(&config).await?)
}

#[derive(Clone)]
enum Producer {
    Queen(EphemeralQueues),
    Valkey(MultiplexedConnection),
}

impl Producer {
    async fn push_repeatedly(
        mut self,
        queue: String,
        payload: Arc<Payload>,
        times: u64,
    ) -> Result<()> {
        for _ in 0..times {
            match &mut self {
                Producer::Queen(queues) => {
                    queues.push(&queue, &*payload, PushOptions::default()).await?;
                }
                Producer::Valkey(valkey) => {
                    let json = payload.encode();
                    let mut command = redis::Cmd::with_capacity(3, 5 + queue.len() + json.len());
                    command.arg("RPUSH").arg(&queue).arg(json).query_async::<u64>(valkey).await?;
                }
            }
        }
        Ok(())
    }
}

pub(crate) async fn push(job: &Job) -> Result<()> {
    let producer = if job.url.starts_with("redis:") {
        Producer::Valkey(connect_to_valkey(&job.url).await?)
    } else {
        Producer::Queen(Client::new(&[&job.url], Options::default())?.ephemeral())
    };
    let payload = payload_of(job)?;
    let push_all = async |count: u64| -> Result<()> {
        let times = count / u64::from(job.count);
        let queues = job.queues.iter().cycle().take(job.count as usize).cloned();
        let tasks =
            queues.map(|queue| producer.clone().push_repeatedly(queue, payload.clone(), times));
        JoinSet::from_iter(tasks).join_all().await.into_iter().collect()
    };
    take_turns(async |turn| {
        push_all(turn.warmup).await?;
        let started = Instant::now();
        push_all(turn.count).await?;
        Ok(Measured { seconds: started.elapsed().as_secs_f64(), ..Measured::default() })
    })
    .await
}

/// Counts the messages of one turn, and times those after the warm-up.
#[derive(Default)]
struct Tally {
    remaining: u64,
    timed: u64,
    sum: u64,
    started: Option<Instant>,
    seconds: f64,
}

impl Tally {
    fn new(Turn { warmup, count }: Turn) -> Tally {
        Tally { remaining: warmup + count, timed: count, ..Tally::default() }
    }

    fn add(&mut self, payload: &Payload) {
        self.sum += payload.number;
        self.remaining -= 1;
        if self.remaining == self.timed {
            self.started = Some(Instant::now());
        } else if let (0, Some(started)) = (self.remaining, self.started) {
            self.seconds = started.elapsed().as_secs_f64();
        }
    }

    fn measured(&self) -> Measured {
        Measured { seconds: self.seconds, sum: self.sum, ..Measured::default() }
    }
}

/// The workers receive messages while the harness fills the queues, so they wait for a turn.
async fn handle(tally: watch::Sender<Tally>, job: QueueMessage<Payload>) -> Result<()> {
    loop {
        let mut is_counted = false;
        tally.send_if_modified(|tally| {
            is_counted = tally.remaining > 0;
            if is_counted {
                tally.add(&job.payload);
            }
            is_counted && tally.remaining == 0
        });
        if is_counted {
            return Ok(());
        }
        tally.subscribe().wait_for(|tally| tally.remaining > 0).await?;
    }
}

pub(crate) async fn work(job: &Job) -> Result<()> {
    let queues = Client::new(&[&job.url], Options::default())?.ephemeral();
    let tally = watch::Sender::new(Tally::default());
    let options = WorkOptions { group: Some(GROUP.into()), ..(job.count as usize).into() };
    let mut workers = Vec::new();
    for queue in &job.queues {
        let tally = tally.clone();
        let handler = move |job| handle(tally.clone(), job);
        workers.push(queues.work(queue, handler, options.clone()).await?);
    }
    take_turns(async |turn| {
        tally.send_replace(Tally::new(turn));
        Ok(tally.subscribe().wait_for(|tally| tally.remaining == 0).await?.measured())
    })
    .await
}

/// The id of an entry, and the name and the value of its only field.
type StreamEntry = (Vec<u8>, (redis::Value, Vec<u8>));

pub(crate) async fn read_streams(job: &Job) -> Result<()> {
    let mut valkey = connect_to_valkey(&job.url).await?;
    let mut read = redis::cmd("XREADGROUP");
    read.arg(&["GROUP", GROUP, "worker", "COUNT"]).arg(job.count).arg("STREAMS").arg(&job.queues);
    read.arg(vec![">"; job.queues.len()]);
    take_turns(async |turn| {
        let mut tally = Tally::new(turn);
        while tally.remaining > 0 {
            let streams: Option<Vec<(Vec<u8>, Vec<StreamEntry>)>> =
                read.query_async(&mut valkey).await?;
            let mut acks = redis::pipe();
            for (stream, entries) in streams.ok_or("the streams are empty")? {
                acks.cmd("XACK").arg(stream).arg(GROUP);
                for (id, (_, payload)) in entries {
                    tally.add(&serde_json::from_slice(&payload)?);
                    acks.arg(id);
                }
            }
            acks.exec_async(&mut valkey).await?;
        }
        Ok(tally.measured())
    })
    .await
}

/// What runs beside the calls.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Transfer {
    Pushes,
    Pops,
}

pub(crate) async fn calls(job: &Job, transfer: Option<Transfer>) -> Result<()> {
    let client = Client::new(&[&job.url], Options::default())?;
    let echo = async |payload: Payload| Ok::<_, String>(payload);
    let _service = client.serve(SERVICE, echo, 1).await?;
    let payload = payload_of(job)?;
    let call = async || -> Result<u128> {
        let sent = Instant::now();
        let reply: Payload = client.request(SERVICE, &*payload, TIMEOUT).await?;
        if reply.number != payload.number {
            return Err("a reply differs from its request".into());
        }
        Ok(sent.elapsed().as_nanos())
    };
    let large: Arc<str> = "x".repeat(job.large_bytes).into();
    let run = async |count: u64| -> Result<Measured> {
        let (mut measured, started) = (Measured::default(), Instant::now());
        let Some(transfer) = transfer else {
            for _ in 0..count {
                measured.latencies_ns.push(call().await?);
            }
            measured.seconds = started.elapsed().as_secs_f64();
            return Ok(measured);
        };
        let (queues, queue) = (client.ephemeral(), job.queues[0].clone());
        let transfers = tokio::spawn(transfer.repeat(queues, queue, large.clone(), count));
        while !transfers.is_finished() {
            measured.latencies_ns.push(call().await?);
        }
        measured.seconds = transfers.await??.as_secs_f64();
        Ok(measured)
    };
    take_turns(async |turn| {
        run(turn.warmup).await?;
        run(turn.count).await
    })
    .await
}

impl Transfer {
    /// Returns the time that it took.
    async fn repeat(
        self,
        queues: EphemeralQueues,
        queue: String,
        large: Arc<str>,
        times: u64,
    ) -> Result<Duration> {
        let started = Instant::now();
        for _ in 0..times {
            if self == Transfer::Pushes {
                queues.push(&queue, &*large, PushOptions::default()).await?;
                continue;
            }
            let options = PopOptions { auto_ack: true, ..PopOptions::default() };
            let messages = queues.pop(&queue, options).await?;
            if messages.first().ok_or("the queue is empty")?.decode::<String>()?.len()
                != large.len()
            {
                return Err("a message has the wrong size".into());
            }
        }
        Ok(started.elapsed())
    }
}
