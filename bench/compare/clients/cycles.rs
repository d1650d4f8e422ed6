//! Clients that repeat a push, or a whole delivery, and wait for each response. pgmq uses prepared
//! statements, and the other servers use [`QueueClient`].

use std::time::Duration;

use tokio::task::JoinSet;
use tokio_postgres::{NoTls, Statement};

use crate::batches::{Batch, Batches};
use crate::queue_client::{Pop, QueueClient};
use crate::queues::QUEUE;
use crate::schedule::{Window, now};
use crate::{Job, Result, finish, spawn_or_exit};

/// The work that a client repeats.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Cycle {
    Push,
    /// The pop needs no ack. Not for durable queues.
    PushPop,
    /// A durable queue needs a single client, because a lease covers a whole partition of queen.
    PushPopAck,
}

struct Pgmq {
    client: tokio_postgres::Client,
    send: Statement,
    send_batch: Statement,
    read: Statement,
    delete: Statement,
}

impl Pgmq {
    async fn open(url: &str) -> Result<Pgmq> {
        let (client, connection) = tokio_postgres::connect(url, NoTls).await?;
        spawn_or_exit(async { Ok(connection.await?) });
        let prepare =
            async |call: &str| client.prepare(&format!("SELECT * FROM pgmq.{call}")).await;
        // The overloads with fewer arguments are slower wrappers of these.
        let send = prepare("send($1, $2::text::jsonb, NULL, now())").await?;
        let send_batch = prepare("send_batch($1, $2::text[]::jsonb[], NULL, now())").await?;
        let read = prepare("read($1, 60, $2)").await?;
        let delete = prepare("delete($1, $2::bigint[])").await?;
        Ok(Pgmq { client, send, send_batch, read, delete })
    }

    async fn run(&self, cycle: Cycle, payloads: &[String]) -> Result<()> {
        let batch = payloads.len();
        let mut count = if batch == 1 {
            self.client.execute(&self.send, &[&QUEUE, &payloads[0]]).await?
        } else {
            self.client.execute(&self.send_batch, &[&QUEUE, &payloads]).await?
        };
        if cycle == Cycle::PushPopAck {
            let rows = self.client.query(&self.read, &[&QUEUE, &(batch as i32)]).await?;
            let ids = Vec::from_iter(rows.iter().map(|row| row.get::<_, i64>(0)));
            count = self.client.execute(&self.delete, &[&QUEUE, &ids]).await?;
        }
        if count != batch as u64 {
            return Err(format!("pgmq handled {count} of {batch} messages").into());
        }
        Ok(())
    }
}

enum Client {
    Broker(QueueClient),
    Pgmq(Pgmq),
}

impl Client {
    async fn open(url: &str) -> Result<Client> {
        if url.starts_with("postgresql:") {
            return Ok(Client::Pgmq(Pgmq::open(url).await?));
        }
        Ok(Client::Broker(QueueClient::open(url).await?))
    }

    async fn create_queue(&mut self, cycle: Cycle, batch: usize) -> Result<()> {
        match self {
            Client::Pgmq(pgmq) => {
                pgmq.client.execute("SELECT pgmq.create($1)", &[&QUEUE]).await?;
            }
            Client::Broker(client) => {
                client.create_queue(QUEUE).await?;
                if cycle == Cycle::PushPopAck {
                    client.create_group(QUEUE, Pop::Leased(batch)).await?;
                }
            }
        }
        Ok(())
    }

    async fn run(&mut self, cycle: Cycle, batch: &Batch) -> Result<()> {
        let client = match self {
            Client::Pgmq(pgmq) => return pgmq.run(cycle, &batch.payloads).await,
            Client::Broker(client) => client,
        };
        client.push_batch(QUEUE, batch)?;
        client.confirm().await?;
        let pop = match cycle {
            Cycle::Push => return Ok(()),
            Cycle::PushPop => Pop::AutoAck(batch.payloads.len()),
            Cycle::PushPopAck => Pop::Leased(batch.payloads.len()),
        };
        client.pop(QUEUE, pop).await?;
        client.confirm().await
    }
}

/// Repeats the cycle on each client, at least once. Returns messages per second.
async fn repeat(
    clients: &mut Vec<Client>,
    cycle: Cycle,
    batches: &'static Batches,
    duration: Duration,
) -> Result<f64> {
    let start = now();
    let run = |mut client: Client| async move {
        let mut messages = 0;
        while messages == 0 || now() < start + duration {
            let batch = batches.next();
            client.run(cycle, batch).await?;
            messages += batch.payloads.len();
        }
        Result::Ok((client, messages))
    };
    let mut total = 0;
    for result in JoinSet::from_iter(clients.drain(..).map(run)).join_all().await {
        let (client, messages) = result?;
        clients.push(client);
        total += messages;
    }
    Ok(total as f64 / (now() - start).as_secs_f64())
}

/// Reports the rate after a warm-up on the same connections.
pub(crate) async fn measure(job: &Job, window: Window, cycle: Cycle) -> Result<()> {
    let mut clients = Vec::new();
    for _ in 0..job.count {
        clients.push(Client::open(&job.url).await?);
    }
    clients[0].create_queue(cycle, job.batch).await?;
    let batches = Batches::generate(job);
    repeat(&mut clients, cycle, batches, window.warmup).await?;
    finish(&repeat(&mut clients, cycle, batches, window.duration).await?.to_string()).await
}
