//! A session that has one subscriber, and whose output is Server-Sent Events. Its client sends no
//! frames, so the driver subscribes for it and refills its credit.

use super::{FrameSink, Session};
use crate::api::subscribe::{Event, Subscription};
use crate::types::{Member, MemberKind};
use crate::{MemberEvent, Messaging, NewSubscriber};
use queen_api::{ApiError, Failure};
use queen_types::limits::CREDIT_MAX;
use queen_types::{CloseReason, MonoTime};

const SUBSCRIBER_ID: u32 = 1;

const FAILED: CloseReason = CloseReason { code: 1008, text: "the subscription has failed" };
const CUT_OFF: CloseReason = CloseReason {
    code: 1001,
    text: "this broker is cut off from its cluster; connect to another one",
};

impl<S: FrameSink> Session<S> {
    /// Adds the subscriber, after [`Self::connect`].
    ///
    /// # Errors
    /// The client may not subscribe, or there is no memory for it. [`Self::fail_stream`] must follow.
    pub fn start_stream(
        &mut self,
        messaging: &mut Messaging,
        now: MonoTime,
        Subscription { queue, label }: Subscription,
    ) -> Result<(), ApiError> {
        self.reconnect_at = MonoTime::NEVER;
        let admission = self.admission.as_mut().expect("the session is connected");
        let queue = admission.subscriber(messaging.registry(), now, 0, queue.as_str())?;
        let subject = admission.principal.subject().cloned();
        let member = Some(Member { subject, ..Member::new(MemberKind::Subscriber, label) });
        let credit = CREDIT_MAX;
        let new = NewSubscriber { queue, member, credit, is_end_user: false, is_observer: false };
        Ok(messaging.subscribe(now, self.member(SUBSCRIBER_ID), new)?)
    }

    /// Returns the credit of delivered messages. Only the socket slows the stream down.
    pub fn refill_stream(&self, messaging: &mut Messaging, now: MonoTime, messages: u32) {
        messaging.add_credit(now, self.member(SUBSCRIBER_ID), messages);
    }

    /// Ends the stream with an error.
    pub fn fail_stream(&mut self, messaging: &mut Messaging, failure: &Failure) {
        self.counters.sessions.errors.increment(failure.status);
        self.sink.send_event(Event::Error(failure));
        self.close(messaging, FAILED);
    }

    /// Reports the start or the end of the subscriber.
    #[cold]
    pub(super) fn tell_stream(&mut self, messaging: &mut Messaging, event: MemberEvent) {
        match event {
            MemberEvent::Ended { error: Some(error), .. } => self.fail_stream(messaging, &error),
            MemberEvent::Started => self.sink.send_event(Event::Gap),
            _ => {}
        }
    }

    /// Ends the stream when its broker becomes cut off. A client that then returns to the same broker
    /// may stay, because it has found no other.
    pub(super) fn follow_cluster(
        &mut self,
        messaging: &mut Messaging,
        now: MonoTime,
        is_cut_off: bool,
    ) {
        if !is_cut_off {
            self.reconnect_at = now;
        } else if self.reconnect_at <= now {
            self.close(messaging, CUT_OFF);
        }
    }
}
