//! The requests of `pop`, which it repeats while the broker or its database is unavailable.

use std::time::{Duration, Instant};

use serde_json::json;

use super::lines::check_open;
use crate::args::{Options, PopArgs};
use crate::client::{Client, escape};
use crate::json::{self, Json};
use crate::messages::{Message, field};
use crate::signals::Signals;
use crate::{CliError, CliResult, lookup, output};

/// The longest long poll. A signal is noticed only between requests.
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long an ack is repeated, as in the libraries.
const ACK_TIMEOUT: Duration = Duration::from_secs(120);
/// The duration of an extended lease. It is renewed after a third of that.
const EXTENSION: Duration = Duration::from_secs(30);

pub(super) struct Consumer<'a> {
    client: Client,
    args: &'a PopArgs,
    signals: &'a Signals,
    /// Until a broker has responded, a failure may be due to a wrong URL.
    has_reached_broker: bool,
    /// Whether the current outage has been reported.
    has_warned: bool,
    /// When the lease of the current batch was last extended.
    extended_at: Option<Instant>,
}

impl<'a> Consumer<'a> {
    pub(super) fn new(options: Options, args: &'a PopArgs, signals: &'a Signals) -> Consumer<'a> {
        Consumer {
            client: Client::new(options),
            args,
            signals,
            has_reached_broker: false,
            has_warned: false,
            extended_at: None,
        }
    }

    /// Pops one batch, which is empty if no message arrives within `--wait`.
    pub(super) fn receive(&mut self, batch: usize) -> CliResult<Vec<Message>> {
        let PopArgs { queue, group, wait, .. } = self.args;
        let signals = self.signals;
        let started = Instant::now();
        self.extended_at = None;
        loop {
            let messages = self.retry(started, *wait, |client| {
                signals.check()?;
                // No message is leased for a reader that has exited.
                check_open(Duration::ZERO)?;
                let left = wait.saturating_sub(started.elapsed());
                client.pop(queue, group, batch, left.min(POLL_TIMEOUT))
            })?;
            if !messages.is_empty() || started.elapsed() >= *wait {
                return Ok(messages);
            }
        }
    }

    pub(super) fn complete(&mut self, messages: &[Message]) -> CliResult {
        if messages.is_empty() {
            return Ok(());
        }
        let PopArgs { queue, group, .. } = self.args;
        self.retry(Instant::now(), ACK_TIMEOUT, |client| {
            client.ack(queue, group, messages, "completed")
        })
    }

    /// If this fails, the messages are delivered again when their lease expires.
    pub(super) fn release(&self, messages: &[Message]) {
        if messages.is_empty() {
            return;
        }
        // In a durable queue, a repeated `retry` says that the message is not to blame.
        let copies = if self.client.options.ephemeral { 1 } else { 2 };
        let acks = messages.iter().flat_map(|message| vec![message.clone(); copies]);
        let _ = self.client.ack(&self.args.queue, &self.args.group, &Vec::from_iter(acks), "retry");
    }

    /// Extends the lease of the batch that `message` is in, if that is due. After a failure, the
    /// next call tries again. An ephemeral message has no lease id, but can be acked late.
    pub(super) fn keep_leased(&mut self, message: &Message) {
        let is_due = self.extended_at.is_none_or(|time| time.elapsed() >= EXTENSION / 3);
        if is_due && let Some(lease_id) = json::decode::<String>(field(message, "leaseId"), "") {
            let path = format!("lease/{}/extend", escape(&lease_id));
            if self.client.post::<Json>(&path, json!({"seconds": EXTENSION.as_secs()})).is_ok() {
                self.extended_at = Some(Instant::now());
            }
        }
    }

    /// Repeats `request` after temporary failures, until `timeout` after `started`.
    fn retry<T>(
        &mut self,
        started: Instant,
        timeout: Duration,
        request: impl Fn(&Client) -> CliResult<T>,
    ) -> CliResult<T> {
        loop {
            let cause = match request(&self.client) {
                Err(CliError::Overloaded(cause)) => cause,
                Err(CliError::Unavailable(cause)) if self.has_reached_broker => cause,
                result => {
                    self.has_reached_broker = true;
                    self.has_warned = false;
                    return result;
                }
            };
            self.has_reached_broker = true;
            let left = timeout.saturating_sub(started.elapsed());
            if left.is_zero() {
                return Err(CliError::Unavailable(cause));
            }
            if !std::mem::replace(&mut self.has_warned, true) {
                output::warn(format!("{cause}; retrying"));
            }
            #[expect(clippy::disallowed_methods, reason = "waits for the broker to recover")]
            std::thread::sleep(RETRY_DELAY.min(left));
            let mut options = self.client.options.clone();
            lookup::prefer_reachable_broker(&mut options);
            self.client = Client::new(options);
        }
    }
}
