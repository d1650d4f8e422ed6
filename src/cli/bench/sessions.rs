//! The `request`, `fan-out`, `push` and `work` workloads, which use the Rust library.
//!
//! Each sending connection has its own queues. Each of their workers or subscribers has a further
//! connection on the same thread.

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use queen_rpc::{
    Client, Error, Event, PopOptions, PushOptions, QueueMessage, RequestOptions, Service,
    Subscription,
};
use serde_json::value::RawValue;
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinError, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};

use super::delay::HandlerDelay;
use super::measurements::Failure;
use super::worker::{Worker, sleep_towards};
use super::{BenchArgs, QUEUE_EXPIRES_MS, TIMEOUT, Workload};
use crate::args::Options;
use crate::{CliError, CliResult};

/// The row of the report that an operation belongs to, and its latency.
type Timed = Result<(usize, Duration), Failure>;

pub(super) async fn run(
    options: &Options,
    worker: &mut Worker<'_>,
    queues: &[String],
) -> CliResult {
    let mut consumers = Consumers { tasks: JoinSet::new(), stop: watch::Sender::new(()) };
    let result = measure(options, worker, queues, &mut consumers).await;
    // A worker or a subscription that outlived its queue would create it again.
    consumers.stop.send_replace(());
    let _ = timeout(TIMEOUT, consumers.tasks.join_all()).await;
    result
}

async fn measure(
    options: &Options,
    worker: &mut Worker<'_>,
    queues: &[String],
    consumers: &mut Consumers,
) -> CliResult {
    let mut senders = Vec::new();
    for queues in queues.chunks(worker.run.args.queues) {
        worker.run.signals.check()?;
        let sender = Sender::connect(options, worker.run.args, queues, consumers);
        let sender = timeout(TIMEOUT, sender).await.map_err(|_| CliError::no_session())?;
        senders.push(Arc::new(sender?));
    }
    // The sessions must answer the broker's pings while other workers connect.
    let ready = Arc::clone(&worker.run.ready);
    let _ = spawn_blocking(move || ready.wait()).await;
    worker.start();
    send_all(worker, &senders).await;
    worker.stop();
    Ok(())
}

async fn send_all(worker: &mut Worker<'_>, senders: &[Arc<Sender>]) {
    let args = worker.run.args;
    let mut operations = JoinSet::new();
    // One entry for each operation that a sender may still start.
    let mut free =
        VecDeque::from_iter((0..senders.len()).cycle().take(senders.len() * args.in_flight));
    while let Some(due) = worker.next_due() {
        while worker.is_early(due) {
            // Tokio's timers round up to a millisecond, which would count as latency.
            let _ = spawn_blocking(move || sleep_towards(due)).await;
        }
        let index = free.pop_front().expect("the previous iteration waited for a free entry");
        let sender = Arc::clone(&senders[index]);
        let payload = args.payload(worker.measurements.operations);
        let row = usize::from(args.workload.has_handlers() && args.delay.is_slow(payload.get()));
        let due = args.rate.map(|_| due);
        operations.spawn(async move {
            let started = due.unwrap_or_else(Instant::now);
            (index, sender.send(payload).await.map(|()| (row, started.elapsed())))
        });
        while let Some(joined) = operations.try_join_next() {
            free.push_back(record(worker, joined));
        }
        if free.is_empty()
            && let Some(joined) = operations.join_next().await
        {
            free.push_back(record(worker, joined));
        }
    }
    while let Some(joined) = operations.join_next().await {
        record(worker, joined);
    }
}

/// Records a finished operation, and returns the index of its sender.
fn record(worker: &mut Worker<'_>, joined: Result<(usize, Timed), JoinError>) -> usize {
    let (index, outcome) = joined.expect("a panic aborts");
    match outcome {
        Ok((row, latency)) => {
            worker.measurements.latencies_us[row] += latency.as_micros() as u64;
            worker.measurements.messages += 1;
        }
        Err(failure) => worker.measurements.record_error(failure, 1),
    }
    index
}

/// The tasks of workers and subscribers, which close when `stop` changes.
struct Consumers {
    tasks: JoinSet<()>,
    stop: watch::Sender<()>,
}

impl Consumers {
    fn add_worker(&mut self, service: Service) {
        let mut stop = self.stop.subscribe();
        self.tasks.spawn(async move {
            let _ = stop.changed().await;
            service.close().await;
        });
    }

    /// Pops now and then, because pushes alone do not keep a queue from expiring.
    fn keep_in_use(&mut self, client: Client, queue: String) {
        let mut stop = self.stop.subscribe();
        self.tasks.spawn(async move {
            let interval = Duration::from_millis(QUEUE_EXPIRES_MS / 4);
            while timeout(interval, stop.changed()).await.is_err() {
                let _ = pop_one(&client, &queue).await;
            }
        });
    }
}

async fn pop_one(client: &Client, queue: &str) -> Result<(), Error> {
    let options = PopOptions { auto_ack: true, ..PopOptions::default() };
    client.ephemeral().pop(queue, options).await.map(drop)
}

async fn handle(delay: HandlerDelay, payload: Box<RawValue>) -> Result<Box<RawValue>, Error> {
    if let Some(delay) = delay.of(payload.get()) {
        sleep(delay).await;
    }
    Ok(payload)
}

/// The published or pushed payloads in progress. Each subscriber that receives one sends its own
/// index, and a worker sends 0.
#[derive(Clone, Default)]
struct Deliveries(Arc<Mutex<HashMap<String, mpsc::UnboundedSender<usize>>>>);

impl Deliveries {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, mpsc::UnboundedSender<usize>>> {
        self.0.lock().expect("a panic aborts")
    }

    fn record(&self, payload: &RawValue, index: usize) {
        if let Some(sender) = self.lock().get(payload.get()) {
            let _ = sender.send(index);
        }
    }

    async fn handle_job(self, delay: HandlerDelay, job: QueueMessage) -> Result<(), Error> {
        handle(delay, job.payload).await.map(|payload| self.record(&payload, 0))
    }

    async fn report(self, mut feed: Subscription, index: usize, mut stop: watch::Receiver<()>) {
        let receive = async {
            while let Some(event) = feed.next::<Box<RawValue>>().await {
                // After a gap or a damaged payload, the publisher times out.
                if let Ok(Event::Message(payload)) = event {
                    self.record(&payload, index);
                }
            }
        };
        tokio::select! {
            () = receive => {}
            _ = stop.changed() => {}
        }
        feed.close().await;
    }
}

/// One sending connection.
struct Sender {
    workload: Workload,
    client: Client,
    queues: Vec<String>,
    sent: AtomicUsize,
    call_options: RequestOptions,
    routing_keys: Option<usize>,
    /// 0 except for the `fan-out` workload.
    subscribers: usize,
    deliveries: Deliveries,
}

impl Sender {
    async fn connect(
        options: &Options,
        args: &BenchArgs,
        queues: &[String],
        consumers: &mut Consumers,
    ) -> Result<Sender, Error> {
        let library_options =
            queen_rpc::Options { publish_timeout: TIMEOUT, ..options.library_options() };
        let new_client = || Client::new(&options.urls(), library_options.clone());
        let deliveries = Deliveries::default();
        let subscribers = if args.workload == Workload::FanOut { args.subscribers } else { 0 };
        for index in 0..subscribers {
            let subscriber = new_client()?;
            for queue in queues {
                let feed = subscriber.subscribe(queue).await?;
                let stop = consumers.stop.subscribe();
                consumers.tasks.spawn(deliveries.clone().report(feed, index, stop));
            }
        }
        let workers = if args.workload.has_handlers() { args.workers } else { 0 };
        let (delay, slots) = (args.delay, args.slots.unwrap_or(args.in_flight));
        for _ in 0..workers {
            let responder = new_client()?;
            for queue in queues {
                consumers.add_worker(if args.workload == Workload::Work {
                    let deliveries = deliveries.clone();
                    let handler = move |job| deliveries.clone().handle_job(delay, job);
                    responder.ephemeral().work(queue, handler, slots).await?
                } else {
                    responder.serve(queue, move |payload| handle(delay, payload), slots).await?
                });
            }
        }
        let client = new_client()?;
        // Opens the session before the measurement starts.
        match args.workload {
            Workload::Push | Workload::Work => pop_one(&client, &queues[0]).await?,
            _ => _ = client.members(&queues[0]).await?,
        }
        if args.workload == Workload::Push {
            queues.iter().for_each(|queue| consumers.keep_in_use(client.clone(), queue.clone()));
        }
        Ok(Sender {
            workload: args.workload,
            client,
            queues: queues.to_vec(),
            sent: AtomicUsize::new(0),
            call_options: RequestOptions { max_wait: args.max_wait, ..args.timeout.into() },
            routing_keys: args.routing_keys,
            subscribers,
            deliveries,
        })
    }

    async fn send(&self, payload: Box<RawValue>) -> Result<(), Failure> {
        let queue = &self.queues[self.sent.fetch_add(1, Relaxed) % self.queues.len()];
        match self.workload {
            Workload::Request => return self.request(queue, &payload).await,
            Workload::Push => return self.push(queue, &payload).await,
            _ => {}
        }
        let (sender, received) = mpsc::unbounded_channel();
        self.deliveries.lock().insert(payload.get().to_owned(), sender);
        let result = if self.workload == Workload::Work {
            self.push_job(queue, &payload, received).await
        } else {
            self.publish(queue, &payload, received).await
        };
        self.deliveries.lock().remove(payload.get());
        result
    }

    async fn request(&self, queue: &str, payload: &RawValue) -> Result<(), Failure> {
        let routing_key = self.routing_keys.map(|count| fastrand::usize(..count).to_string());
        let options = RequestOptions { routing_key, ..self.call_options.clone() };
        let reply: Box<RawValue> = self.client.request(queue, payload, options).await?;
        if reply.get() != payload.get() {
            return Err(Failure::new("wrong_reply", "a reply differs from its request"));
        }
        Ok(())
    }

    async fn push(&self, queue: &str, payload: &RawValue) -> Result<(), Failure> {
        let options = PushOptions { timeout: TIMEOUT, ..PushOptions::default() };
        Ok(self.client.ephemeral().push(queue, payload, options).await?)
    }

    async fn push_job(
        &self,
        queue: &str,
        payload: &RawValue,
        mut handled: mpsc::UnboundedReceiver<usize>,
    ) -> Result<(), Failure> {
        self.push(queue, payload).await?;
        let handled = timeout(TIMEOUT, handled.recv()).await;
        handled.map(drop).map_err(|_| Failure::new("missed", "no worker has handled a message"))
    }

    async fn publish(
        &self,
        queue: &str,
        payload: &RawValue,
        mut received: mpsc::UnboundedReceiver<usize>,
    ) -> Result<(), Failure> {
        self.client.publish(queue, payload, TIMEOUT).await?;
        let mut has_received = vec![false; self.subscribers];
        for _ in 0..self.subscribers {
            let index = timeout(TIMEOUT, received.recv()).await.ok().flatten();
            let index = index
                .ok_or_else(|| Failure::new("missed", "a subscriber did not receive a message"))?;
            if mem::replace(&mut has_received[index], true) {
                return Err(Failure::new("duplicate", "a subscriber received a message twice"));
            }
        }
        Ok(())
    }
}
