//! Keeps the leader informed of this broker's spool, so that no push overtakes it; see
//! [`crate::replay_order`].
//!
//! The responder polls the [`Announcer`] with each flush, so it also runs while the engine waits for
//! PostgreSQL.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Select, Sender, bounded};

use super::config::SendToLeader;
use super::{EngineConfig, Leadership};
use crate::replay_order::{REPEAT_INTERVAL, SpoolAnnouncement};
use crate::spool::api::encode_announcement;
use crate::spool::spooler::Spooler;
use crate::status::EngineStatus;
use crate::types::Reply;
use queen_types::{RequestError, RequestId, Role};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// The reply to a spooled push.
pub(super) type SpoolReply = (RequestId, Result<Reply, RequestError>);

/// The identity and the end of each series. It changes with each append and each completed series.
type Extent = Vec<(u128, u64)>;

struct InFlight {
    extent: Extent,
    /// For the pushes that this announcement is the first to cover.
    replies: Vec<SpoolReply>,
}

pub(super) struct Announcer {
    incarnation: String,
    leadership: Arc<Leadership>,
    status: Arc<EngineStatus>,
    send: SendToLeader,
    /// The spool as the leader knows it.
    accepted: Extent,
    in_flight: Option<InFlight>,
    /// Whether the leader has accepted the announcement in flight.
    results: (Sender<bool>, Receiver<bool>),
    /// For the pushes that no announcement covers yet.
    replies: Vec<SpoolReply>,
    /// The latest attempt has failed, so replies do not wait for the next.
    has_failed: bool,
    repeat_at: Option<Instant>,
}

impl Announcer {
    pub(super) fn new(config: &EngineConfig) -> Announcer {
        Announcer {
            incarnation: config.incarnation.clone(),
            leadership: Arc::clone(&config.leadership),
            status: Arc::clone(&config.status),
            send: Arc::clone(&config.announce_to_leader),
            accepted: Extent::new(),
            in_flight: None,
            results: bounded(1),
            replies: Vec::new(),
            has_failed: false,
            repeat_at: None,
        }
    }

    pub(super) fn register_wakeup<'a>(&'a self, select: &mut Select<'a>) {
        select.recv(&self.results.1);
    }

    /// Keeps the reply to a push that has just been spooled until the leader knows of it, because the
    /// producer's next push may go to another broker.
    pub(super) fn delay(&mut self, reply: SpoolReply) {
        self.replies.push(reply);
    }

    /// Starts an announcement if one is due. Returns the replies that need not wait any longer.
    pub(super) fn poll(&mut self, spooler: &mut Spooler) -> Vec<SpoolReply> {
        let mut ready = match self.results.1.try_recv() {
            Ok(is_accepted) => self.finish(is_accepted, spooler),
            Err(_) => Vec::new(),
        };
        let backlogs = spooler.backlogs();
        let extent = Extent::from_iter(backlogs.iter().map(|it| (it.identity, it.end_position)));
        let is_follower = self.leadership.role() == Role::Follower;
        if !is_follower {
            self.accepted.clear();
            self.has_failed = false;
        }
        let is_announced = extent == self.accepted;
        self.status.set_spool_announced(is_announced);
        if !is_follower || self.has_failed || is_announced {
            ready.append(&mut self.replies);
        }
        if is_follower && self.in_flight.is_none() {
            // A blocked spool falls silent, so that the leader stops waiting for it. A replay that
            // waits holds up all later messages of its own spool, whatever their partition.
            let repeats = self.has_failed || !spooler.is_blocked();
            let is_due = self.leadership.take_view_change()
                || (repeats && self.repeat_at.is_some_and(|at| at <= Instant::now()))
                || (!is_announced && !self.has_failed);
            if is_due {
                self.start(extent);
            }
        }
        ready
    }

    fn start(&mut self, extent: Extent) {
        let announcement = SpoolAnnouncement {
            broker: self.incarnation.clone(),
            series: extent.iter().map(|&(identity, _)| identity).collect(),
            partitions: self.status.spooled_partitions.pending(),
        };
        self.in_flight = Some(InFlight { extent, replies: std::mem::take(&mut self.replies) });
        let (send, results) = (Arc::clone(&self.send), self.results.0.clone());
        let announce = move || {
            let result = send(encode_announcement(&announcement));
            if let Err(reason) = &result {
                tracing::debug!("could not announce the spool: {reason}");
            }
            let _ = results.send(result.is_ok());
        };
        if queen_affinity::spawn_with_same_pin("spool-announce", announce).is_err() {
            let _ = self.results.0.send(false);
        }
    }

    fn finish(&mut self, is_accepted: bool, spooler: &mut Spooler) -> Vec<SpoolReply> {
        let InFlight { extent, replies } =
            self.in_flight.take().expect("each result has a request");
        self.has_failed = !is_accepted;
        if is_accepted {
            // Pushes are now forwarded, and one that is spooled here again must follow those.
            spooler.end_series();
            self.repeat_at = (!extent.is_empty()).then(|| Instant::now() + REPEAT_INTERVAL);
            self.accepted = extent;
        } else {
            self.repeat_at = Some(Instant::now() + RETRY_INTERVAL);
            self.accepted.clear();
        }
        replies
    }
}
