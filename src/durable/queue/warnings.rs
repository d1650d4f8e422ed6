//! Finds the options of a `configure` request that are stored but do not take effect.
//!
//! Only options that the request sets are examined, and the SDKs' default values never warn.

use crate::types::OptionChange::{self, Set};
use crate::types::{OptionChanges, QueueOptions};

/// Returns one sentence per finding. `options` are those in effect after the request.
pub(super) fn ineffective_changes(changes: &OptionChanges, options: &QueueOptions) -> Vec<String> {
    let mut warnings = compatibility_options(changes);
    warnings.extend(retention(changes, options));
    if changes.drop_oldest == Set(true) && options.max_size == 0 {
        warnings.push("overflow has no effect without maxSize".into());
    }
    let disables_dead_letters =
        changes.dead_letter_queue == Set(false) || changes.dead_letter_after_retries == Set(false);
    if disables_dead_letters && options.keeps_dead_letters() {
        warnings.push(
            "dead letters are kept unless both deadLetterQueue and dlqAfterMaxRetries are false"
                .into(),
        );
    }
    if let (&Set(sent_ms), Some(ms)) = (&changes.message_ttl_ms, options.ttl().ttl_ms)
        && ms < sent_ms
    {
        warnings.push(format!("the TTL is limited to {ms} ms by maxWaitTimeSeconds or a policy"));
    }
    if let (&Set(sent_ms), Some(ms)) = (&changes.queue_expires_ms, options.expires_ms())
        && ms < sent_ms
    {
        warnings.push(format!("queueExpiresMs is limited to {ms} by a policy"));
    }
    warnings
}

fn is_set_other_than<T: PartialEq>(change: &OptionChange<T>, value: &T) -> bool {
    matches!(change, Set(sent) if sent != value)
}

/// The options that exist only because the SDKs have them.
fn compatibility_options(changes: &OptionChanges) -> Vec<String> {
    let default = QueueOptions::default();
    let findings = [
        (
            is_set_other_than(&changes.ttl_s, &default.ttl_s),
            "ttl has no effect; use ttlSeconds to expire messages",
        ),
        (
            is_set_other_than(&changes.priority, &default.priority),
            "priority has no effect; use a separate queue for urgent messages",
        ),
        (
            is_set_other_than(&changes.sink_hold, &default.sink_hold),
            "retentionSinkHold has no effect; retention waits only for consumer groups",
        ),
        (
            is_set_other_than(&changes.sink_hold_max_s, &default.sink_hold_max_s),
            "retentionSinkHoldMaxSeconds has no effect",
        ),
    ];
    findings.into_iter().filter(|(applies, _)| *applies).map(|(_, text)| text.into()).collect()
}

fn retention(changes: &OptionChanges, options: &QueueOptions) -> Vec<String> {
    let mut warnings = Vec::new();
    let ages_s = [options.retention_s, options.completed_retention_s];
    let shortest_s = ages_s.into_iter().filter(|&age_s| age_s > 0).min();
    if changes.retention_enabled == Set(true) && shortest_s.is_none() {
        warnings.push("retentionEnabled has no effect without retentionSeconds".into());
    }
    for (key, change) in [
        ("retentionSeconds", &changes.retention_s),
        ("completedRetentionSeconds", &changes.completed_retention_s),
    ] {
        let (&Set(age_s @ 1..), Some(shortest_s)) = (change, shortest_s) else { continue };
        if !options.retention_enabled {
            warnings.push(format!("{key} has no effect unless retentionEnabled is true"));
        } else if shortest_s < age_s {
            warnings.push(format!(
                "{key} has no effect because the smaller of retentionSeconds and \
                 completedRetentionSeconds applies, which is {shortest_s}"
            ));
        } else if age_s < options.dedup_window_s {
            warnings.push(format!(
                "messages are kept for dedupWindowSeconds ({}), which is longer than {key}",
                options.dedup_window_s
            ));
        }
    }
    warnings
}
