//! The intervals and timeouts of the cluster, and the order that they must keep.
//!
//! Most are tuned against each other, so the assertions fail the build if a change to one breaks
//! another. docs/internals/lifecycle.md states the times that result from them.

use std::time::Duration;

const fn ms(duration: Duration) -> u64 {
    duration.as_millis() as u64
}

// Heartbeats and failure detection.

/// How often a broker updates its row in PostgreSQL and reads the view.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// The interval for a healthy broker without peers, which has no failures to detect.
pub(super) const LONE_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A broker has failed if its heartbeat counter is unchanged for this long.
pub(super) const FAILURE_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer gap between observations means that this process or the database was paused.
pub(super) const OBSERVATION_GAP_MAX: Duration = Duration::from_secs(2);
/// The limit for a statement of the heartbeat thread.
pub(super) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a broker without a database connection gets to prove that it is running.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(500);
/// How often a broker without a database connection asks a peer for its view. If it was the leader,
/// pushes at its successor wait until it has done so.
pub(super) const PEER_VIEW_INTERVAL: Duration = HEARTBEAT_INTERVAL;

const _: () = {
    assert!(
        ms(HEARTBEAT_INTERVAL) <= ms(LONE_HEARTBEAT_INTERVAL)
            && ms(LONE_HEARTBEAT_INTERVAL) < ms(OBSERVATION_GAP_MAX),
        "the wait between two heartbeats must not count as a pause"
    );
    assert!(
        ms(HEARTBEAT_INTERVAL) + ms(PROBE_TIMEOUT) < ms(OBSERVATION_GAP_MAX),
        "probing a frozen peer must not restart the observation of its counter"
    );
    assert!(
        ms(OBSERVATION_GAP_MAX) < ms(FAILURE_TIMEOUT),
        "a pause of the observer must be noticed before it makes the others look failed"
    );
    assert!(
        ms(HEARTBEAT_INTERVAL) + ms(STATEMENT_TIMEOUT) < ms(FAILURE_TIMEOUT),
        "a broker must be able to replace a dead connection before it is evicted"
    );
};

// Links.

/// The limit for each step of a handshake.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
pub(super) const PING_INTERVAL: Duration = Duration::from_millis(250);
/// A link without input for longer than this is *stalled*: nothing new is sent on it.
pub(super) const STALL_MS: u64 = 500;
/// After this long without input, what has been sent on a link is no longer waited for.
pub(super) const UNRESPONSIVE_MS: u64 = 1_500;
/// A link closes after this long without input.
pub(super) const SILENCE_TIMEOUT: Duration = Duration::from_secs(5);
/// A link is slow if a large frame has waited for this long, which is the default timeout of a call.
pub(super) const SLOW_MS: u64 = 5_000;
/// How long overdue long polls are left running after messages have arrived for a cancelled one. If
/// each retry were cancelled too, a slow link would deliver nothing.
pub(super) const OVERRUN_PERIOD_MS: u64 = 30_000;
/// How long a retired link waits for outstanding responses.
pub(super) const RETIRE_TIMEOUT_MS: u64 = 3_000;
pub(super) const RETIRE_POLL_INTERVAL: Duration = Duration::from_millis(5);

const _: () = {
    assert!(2 * ms(PING_INTERVAL) <= STALL_MS, "one late ping must not stall an idle link");
    assert!(
        STALL_MS < UNRESPONSIVE_MS,
        "a link must stop taking requests before those in flight are given up"
    );
    assert!(
        UNRESPONSIVE_MS + ms(PING_INTERVAL) < ms(SILENCE_TIMEOUT),
        "a ping must find the link unresponsive before another closes it"
    );
};

// Exclusion.

/// The unit in which the exclusion rule counts time.
pub(super) const EXCLUSION_TICK_MS: u64 = 100;
/// The time for opening the first link to a new member.
pub(super) const FIRST_CONTACT_MS: u64 = 1_000;
/// How long an owner must remain the suspect before it is excluded.
pub(super) const SUSPICION_MS: u64 = 1_500;
/// A member that has not been heard for this long is *unreachable*.
pub(super) const UNREACHABLE_MS: u64 = STALL_MS + SUSPICION_MS;
/// Among owners with equally many broken pairs, one without a sign of life for this long is the
/// suspect.
pub(super) const ABSENT_MS: u64 = 2 * STALL_MS;
/// A member is presumed dead if it has neither been heard by anyone nor sent a heartbeat for this long.
pub(super) const DEAD_MS: u64 = 3_000;
/// How long the links of an excluded broker must work before it joins again, by the number of times
/// that it has done so recently.
pub(super) const REJOIN_DELAYS_MS: [u64; 4] = [5_000, 15_000, 45_000, 120_000];
/// After this long without an exclusion, the delay is the shortest again.
pub(super) const STABLE_MS: u64 = 120_000;

const _: () = {
    assert!(
        ms(PING_INTERVAL) + ms(OWNER_TICK_INTERVAL) + EXCLUSION_TICK_MS <= STALL_MS,
        "each ping must reach the exclusion rule before the peer counts as not heard"
    );
    assert!(ms(PING_INTERVAL) + 1_000 < UNREACHABLE_MS, "a pause of 1 s must not exclude a broker");
    assert!(
        UNREACHABLE_MS < ms(FAILURE_TIMEOUT),
        "an exclusion must move the queues of a frozen broker sooner than its eviction does"
    );
    assert!(
        ms(HEARTBEAT_INTERVAL) < ABSENT_MS && ABSENT_MS < DEAD_MS,
        "a broker that sends heartbeats must look neither absent nor dead"
    );
    assert!(
        UNREACHABLE_MS < REJOIN_DELAYS_MS[0],
        "links must work for longer than it takes to find them broken, or a broker would flap"
    );
    assert!(
        REJOIN_DELAYS_MS[REJOIN_DELAYS_MS.len() - 1] <= STABLE_MS,
        "a broker that flaps within the longest delay must keep that delay"
    );
};

// Durable requests, which go to a leader.

/// How long a request waits for a usable leader.
pub(super) const REROUTE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a request waits for a link that has stalled.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a push waits for the leader to learn of the spool. If every push were appended to it at
/// once, the leader would never know all of a busy follower's.
pub(super) const ANNOUNCEMENT_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How often waiting requests are reconsidered.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(5);
/// Delay before a rejected request is sent again.
pub(super) const RESEND_DELAY_MS: u64 = 50;
/// Minimum time between connection attempts.
pub(super) const LEADER_RECONNECT_INTERVAL_MS: u64 = 100;

const _: () = {
    assert!(
        ms(HANDOVER_DELAY) + 2 * ms(HEARTBEAT_INTERVAL) < ms(REROUTE_TIMEOUT),
        "a request must outlast the election after a shutdown"
    );
    assert!(
        2 * ms(HEARTBEAT_INTERVAL) + ms(PROBE_TIMEOUT) < ms(REROUTE_TIMEOUT),
        "a request must outlast the election after a crash"
    );
    assert!(
        UNREACHABLE_MS + 3 * ms(HEARTBEAT_INTERVAL) < ms(STALL_TIMEOUT),
        "a request must outlast the exclusion and replacement of the leader"
    );
    assert!(
        ms(CONNECT_TIMEOUT) + LEADER_RECONNECT_INTERVAL_MS < ms(REROUTE_TIMEOUT),
        "a request must outlast one connection attempt that gets no response"
    );
    assert!(
        ms(RETRY_INTERVAL) < RESEND_DELAY_MS && RESEND_DELAY_MS < ms(REROUTE_TIMEOUT),
        "a rejected request must be sent again before it times out"
    );
};

// Ephemeral requests, which go to the owner of their queue.

/// How long a request waits for a link. Covers the move after a shutdown, a crash or a broken link.
pub(super) const OWNER_WAIT_TIMEOUT_MS: u64 = 3_000;
/// Delay after a failed connection attempt.
pub(super) const OWNER_RECONNECT_INTERVAL: Duration = Duration::from_millis(100);
/// How often a core retries waiting requests, and reports on its links to the exclusion rule.
pub(super) const OWNER_TICK_INTERVAL: Duration = Duration::from_millis(100);
/// A long poll is overdue this long after its deadline.
pub(super) const OVERDUE_GRACE_MS: u64 = 400;
/// If a core has not run for this long, the other brokers may have excluded this broker.
pub(super) const PAUSE_MS: u64 = 1_700;
/// How long a core waits for a current view after a pause longer than [`PAUSE_MS`].
pub(super) const REFRESH_TIMEOUT_MS: u64 = 1_000;
pub(super) const REFRESH_POLL_INTERVAL: Duration = Duration::from_millis(2);

const _: () = {
    assert!(
        UNREACHABLE_MS + ms(PING_INTERVAL) + ms(OWNER_TICK_INTERVAL) < OWNER_WAIT_TIMEOUT_MS,
        "a request must outlast the exclusion of its queue's owner"
    );
    assert!(
        ms(OWNER_TICK_INTERVAL) < PAUSE_MS,
        "the wait between two ticks must not count as a pause"
    );
    assert!(
        ms(PING_INTERVAL) + PAUSE_MS <= UNREACHABLE_MS,
        "a core must notice each pause that is long enough for an exclusion"
    );
};

// Shutdown.

/// How long a stopping leader has to commit the pushes of its clients, whose new requests it holds.
pub(super) const HANDOVER_DELAY: Duration = Duration::from_millis(250);
/// How long after resigning a broker stays to announce its spool to the leader, and to replay it.
pub(super) const SPOOL_HANDOVER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long shutdown waits for peers to collect their responses and disconnect.
pub(super) const DRAIN_TIMEOUT_MS: u64 = 3_000;
pub(super) const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
pub(super) const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(2);
