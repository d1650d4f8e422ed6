"""Requests to the routes of the HTTP API, sent in a session.

An exchange waits in `Channel.outbox`, in `PushOrder` or for its backoff, or else it is in `Session.calls`.
It stays there after a response with messages, until its caller has taken them or has left.
A push that is cancelled or times out after it was sent leaves an `AbandonedPush` there.
"""

from asyncio import Future
from collections.abc import Coroutine, Hashable
from itertools import count
from math import inf
from time import monotonic
from typing import Any

from ._channel import Channel
from ._protocol import CANCEL_REQUEST, EMPTY_BODY, NEEDS_RECEIPT, RECEIPT, REQUEST, RESPONSE, QueenError, clamp, fail
from ._push_order import PushOrder
from ._request import OUTAGE_CODES, REQUESTS_MAX, RETRY_CODES, Request, response_error, result_of
from ._session import UNRESPONSIVE, Session
from ._sliced_decoding import SLICED_BYTES_MIN, decode_in_slices
from ._timers import DeadlineTimer, backoff_s

# The broker keeps a response until its receipt, so that of a larger one does not wait for the next write.
LARGE_RESPONSE_BYTES = 64 * 1024
# A large body gets more time, because a repeat would only queue behind its upload. This is the broker's lowest rate.
UPLOAD_BYTES_PER_S_MIN = 64 * 1024
# A stopping broker ends its long polls itself. Those that remain after this time are cancelled and sent again.
POLL_MOVE_DELAY_S = 0.25
# While all brokers fail some requests, as without their database, the others must not wait for one session after another.
FAILOVER_INTERVAL_S = 1

next_number = count().__next__


class Exchange:
    """A request, from its start to its result. Without a `timeout`, it ends with the first attempt that fails."""

    id: int
    status: int
    is_abandoned = False
    # The status and body with which a stopping broker has ended the long poll early.
    empty_response: tuple[int, bytes] | None = None
    # Set if the end of the client has given back the messages of its response.
    closed_error: QueenError | None = None

    def __init__(self, channel: "RequestChannel", request: Request, timeout: float | None):
        self.channel = channel
        self.request = request
        self.result: Future[bytes] = Future(loop=channel.loop)
        self.number = next_number()
        # `deadline` is earlier while an attempt has a limit of its own.
        if timeout is None:
            self.deadline = self.final_deadline = self.poll_ends_at = inf
        else:
            self.poll_ends_at = monotonic() + request.wait
            self.deadline = self.final_deadline = self.poll_ends_at + timeout
        # A long poll would keep others waiting, and a worker has its own limit.
        self.is_limited = not (timeout is None or request.wait)
        self.session: Session | None = None
        self.rejection: QueenError | None = None

    def send(self, session: Session, _timeout: float) -> None:
        channel, request = self.channel, self.request
        if channel.push_order.blocked and channel.push_order.hold(self):
            return
        name = f"{request.method} {request.target}"
        if request.wait:
            self.deadline = self.final_deadline
            name += f"&wait=true&timeout={max(round(1000 * min(request.wait, self.poll_ends_at - monotonic())), 1)}"
        self.id = next(session.ids)
        try:
            session.send_data(REQUEST, self.id, 0, 0, name.encode(), (0, b"", request.body))
        except QueenError as error:
            return self.fail(error)
        self.session = session
        session.calls[self.id] = self
        channel.limited_count += self.is_limited
        if request.is_idempotent:
            upload_s = len(request.body) / UPLOAD_BYTES_PER_S_MIN
            self.deadline = min(self.deadline, monotonic() + request.attempt_timeout + request.wait + upload_s)
            if self.deadline < channel.timer.earliest:
                channel.timer.set(self.deadline)

    def on_data(self, kind: int, _id: int, status: int, _name: bytes, body: tuple[int, bytes, bytes]) -> None:
        flags, _, content = body
        if kind != RESPONSE:
            return
        if self.result.done():
            if self.request.order_key is not None:  # An `AbandonedPush` would wait for this response.
                self.detach()
            return
        if status >= 300:
            return self.on_failure(response_error(status, content))
        if not flags & NEEDS_RECEIPT:
            session = self.detach()
            if session.is_retired and not session.keeps_polls and monotonic() < self.poll_ends_at < inf:
                self.empty_response = status, content
                return self.resubmit()
        self.status = status
        self.result.set_result(content)

    def release_slot(self) -> Session:
        session, channel = self.session, self.channel
        assert session
        self.session = None
        del session.calls[self.id]
        channel.limited_count -= self.is_limited
        if channel.outbox:
            channel.flush_soon()
        return session

    def detach(self) -> Session:
        session = self.release_slot()
        if session.is_retired:
            session.close_if_drained()
        return session

    def send_receipt(self, session: Session, size_bytes: int) -> None:
        session.send_data(RECEIPT, self.id, 0, 0, b"", EMPTY_BODY)
        if size_bytes > LARGE_RESPONSE_BYTES:
            session.flush_soon()
        self.detach()

    def send_cancellation(self) -> None:
        """Returns any messages of the response to their queue, whether or not it has arrived.

        A push is not cancelled, because it would still be stored, and only its response tells when.
        """
        if (session := self.session) and self.request.order_key is None:
            session.send_data(CANCEL_REQUEST, self.id, 0, 0, b"", EMPTY_BODY)
            session.flush_soon()

    def cancel(self) -> None:
        if session := self.session:
            self.send_cancellation()
            self.channel.keep_place(self, self.release_slot())
            session.close_if_drained()

    def on_closed(self, error: QueenError) -> None:
        """Gives back a response that the caller has not taken, because the session may end before the caller runs."""
        if self.session and self.result.done():
            self.closed_error = error
            self.cancel()
        self.fail(error)

    def on_lost(self, error: QueenError) -> None:
        if self.result.done():
            self.detach()
        elif (session := self.session) and session.has_all_responses:
            # The ack of an `ack/next` runs before its pop waits. Such a request is idempotent.
            self.request.may_have_run |= "/ack/next" in self.request.target.partition("?")[0]
            code = "overloaded" if session.is_overloaded else "unavailable"
            self.on_failure(QueenError(code, error.message), must_resend=not session.is_overloaded)
        else:
            self.on_failure(error)

    def on_deadline(self) -> None:
        if self.result.done():
            return
        if session := self.session:
            self.send_cancellation()
            self.request.on_slow_attempt()
            self.on_failure(QueenError("outcome_unknown", f"no response from {session.host}: timed out"))
            if not session.is_retired:  # A failover must not wait for the broker that it leaves.
                self.channel.keep_place(self, session)
        else:
            self.give_up(self.rejection or self.channel.unsent_error())

    def on_failure(self, error: QueenError, must_resend: bool = False) -> None:
        """Ends the attempt in progress."""
        channel, request = self.channel, self.request
        must_resend |= error.status == 401  # The token has expired. The next session replaces it, or is rejected.
        if must_resend or error.code in RETRY_CODES:
            channel.push_order.block_for_retry(self)  # Before `detach` lets other requests start.
        channel.on_request_failed(self.detach(), error)
        request.on_failure(error)
        self.rejection = error
        self.reset_deadline()
        if must_resend:
            channel.loop.call_later(backoff_s(request.failures), self.resubmit)
        elif (delay_s := self.retry_delay_s(error)) is not None:
            channel.loop.call_later(delay_s, self.resubmit)

    def retry_delay_s(self, error: QueenError) -> float | None:
        """Fails the exchange and returns None, unless it may have another attempt."""
        if self.final_deadline == inf:
            self.fail(error)
            return None
        if (delay_s := self.request.retry_delay_s(error, self.final_deadline)) is None:
            self.give_up(error)
        return delay_s

    def give_up(self, error: QueenError) -> None:
        """A long poll that finds no other broker returns the empty result of the one that has stopped."""
        if self.empty_response and error.code in RETRY_CODES and not (self.request.may_have_run or self.result.done()):
            self.status, content = self.empty_response
            self.result.set_result(content)
        else:
            self.fail(self.request.final_error(error))

    def reset_deadline(self) -> None:
        """For the time between two attempts."""
        self.deadline = deadline = self.poll_ends_at if self.empty_response else self.final_deadline
        if deadline < self.channel.timer.earliest:
            self.channel.timer.set(deadline)

    def resubmit(self) -> None:
        if self.result.done():
            return
        self.reset_deadline()
        if not self.channel.push_order.hold(self):
            self.channel.submit_first([self])

    def fail(self, error: QueenError) -> None:
        if not self.result.done():
            self.cancel()
            fail(self.result, error)


class AbandonedPush(Exchange):
    """Stands for a push that is still on its way, until its response or the end of its session. It has no body."""

    is_abandoned = True

    def __init__(self, push: Exchange, session: Session):
        super().__init__(push.channel, Request("POST", "", order_key=push.request.order_key), None)
        self.id, self.number, self.session = push.id, push.number, session
        session.calls[self.id] = self

    def on_data(self, kind: int, *_frame: Any) -> None:
        if kind == RESPONSE:
            self.end()

    def on_lost(self, _error: QueenError) -> None:
        self.end()

    def end(self) -> None:
        if self.channel.abandoned.get(key := self.request.order_key) is self:
            del self.channel.abandoned[key]
        self.detach()
        self.result.set_result(b"")
        self.channel.push_order.unblock(self)


class RequestChannel(Channel):
    """It logs nothing, because each request reports its own error."""

    def __init__(self, connection: Any):
        super().__init__(connection)
        self.exchanges: dict[Exchange, None] = {}  # An ordered set.
        self.timer = DeadlineTimer(self.exchanges, Exchange.on_deadline)
        self.push_order = PushOrder(self.submit_first)
        self.limited_count = 0  # The exchanges in sessions that count towards REQUESTS_MAX.
        self.abandoned: dict[Hashable, AbandonedPush] = {}  # The newest of each queue.
        self.is_flush_scheduled = False
        self.failover_at = -inf

    def send(self, request: Request, timeout: float) -> Coroutine[Any, Any, Any]:
        """Returns the body of the response. Repeats the request within `timeout`, as long as that is safe."""
        return self.run(request, clamp(timeout))

    def attempt(self, request: Request) -> Coroutine[Any, Any, Any]:
        """Sends the request once, or again if a rejected token can be replaced."""
        return self.run(request, None)

    async def run(self, request: Request, timeout: float | None) -> Any:
        exchange = self.start(request, timeout)
        try:
            content = await exchange.result
            result = None
            if exchange.session and len(content) >= SLICED_BYTES_MIN:
                # The receipt follows, so that a cancellation meanwhile gives the messages back.
                result = await decode_in_slices(content, self.connection)
            if exchange.session:
                exchange.send_receipt(exchange.session, len(content))
            elif exchange.closed_error:
                raise QueenError(*exchange.closed_error.args)
            return result or result_of(exchange.status, content)
        finally:
            exchange.channel.remove(exchange)

    def start(self, request: Request, timeout: float | None) -> Exchange:
        if error := self.connection.closed_error:
            raise QueenError(*error.args)
        if timeout == 0 and not request.wait:
            raise request.final_error(QueenError("unavailable", "the request was not sent in time; raise the timeout"))
        exchange = Exchange(self, request, timeout)
        self.exchanges[exchange] = None
        if exchange.deadline < self.timer.earliest:
            self.timer.set(exchange.deadline)
        if not self.session:
            if timeout is not None:  # It could time out behind the backoff of others, although the broker is back.
                self.backoff.shorten()
        elif self.session.token != self.settings.token:  # Another thread has just set it.
            self.renew_token()
        if self.outbox and not exchange.is_limited:
            self.submit_first([exchange])
        elif self.limited_count >= REQUESTS_MAX and exchange.is_limited:
            self.outbox[exchange] = None
        else:
            self.submit(exchange, inf, len(self.exchanges) == 1)
        return exchange

    def remove(self, exchange: Exchange) -> None:
        del self.exchanges[exchange]
        if exchange.session:
            exchange.cancel()
        elif self.outbox:
            self.outbox.pop(exchange, None)
        if self.push_order.blocked:
            self.push_order.unblock(exchange)

    def keep_place(self, exchange: Exchange, session: Session) -> None:
        """For an exchange that has left the session without a response. Only a push has a place."""
        previous = self.abandoned.get(key := exchange.request.order_key)
        if key is None or (previous and previous.session is session and previous.number > exchange.number):
            return
        self.abandoned[key] = push = AbandonedPush(exchange, session)
        if session.is_retired:
            self.push_order.block(push)
        if previous:
            previous.end()

    def flush_soon(self) -> None:
        """Fills free slots only after the responses that have arrived together, because one may be a rejection."""
        if not self.is_flush_scheduled:
            self.is_flush_scheduled = True
            self.loop.call_soon(self.run_scheduled_flush)

    def run_scheduled_flush(self) -> None:
        self.is_flush_scheduled = False
        self.flush()

    def submit_first(self, exchanges: list[Exchange]) -> None:
        for exchange in reversed(exchanges):
            if not exchange.result.done():
                self.outbox[exchange] = None
                self.outbox.move_to_end(exchange, last=False)
        self.flush()

    def has_room_for(self, call: Exchange) -> bool:
        return self.limited_count < REQUESTS_MAX or not call.is_limited

    def has_writes(self) -> bool:
        """Whether `Client.close` has to wait. A worker waits for its own requests."""
        return any(it.is_limited and it.request.method != "GET" for it in self.exchanges)

    def unsent_error(self) -> QueenError:
        if self.limited_count >= REQUESTS_MAX:
            return QueenError("unavailable", f"not sent, because {REQUESTS_MAX} requests are in progress")
        return QueenError("unavailable", f"not sent: {self.last_error.message if self.last_error else 'timeout'}")

    def on_request_failed(self, session: Session, error: QueenError) -> None:
        if session.is_retired:
            return
        is_outage = error.code in OUTAGE_CODES and len(self.urls) > 1
        if error.status == 401 or (is_outage and monotonic() > self.failover_at + FAILOVER_INTERVAL_S):
            self.failover_at = monotonic()
            session.retire(error.message)
            session.close_if_drained()

    # Events

    def check_broker(self, session: Session) -> None:
        if not session.takes_requests:
            message = f"{session.host} is too old for this library's queues, keys and timers; upgrade the broker"
            raise QueenError("unsupported_version", message, 400)

    def on_connected(self, session: Session) -> None:
        self.backoff.attempts = 0  # If this session fails, its requests have their own backoff.
        for old in self.sessions:
            if old.is_unresponsive() and old.url != session.url:
                self.abandon(old)

    def on_unresponsive(self, session: Session) -> None:
        """The broker may only have paused, so its requests go on until another session can take over."""
        session.retire(UNRESPONSIVE)
        if self.session or not session.calls:
            self.abandon(session)

    def abandon(self, session: Session) -> None:
        """If the broker resumes, the cancellations return what it has delivered to the pops."""
        for exchange in session.calls.values():
            if not exchange.result.done():
                exchange.send_cancellation()
        session.flush()
        session.abort(UNRESPONSIVE)

    def on_connect_failed(self, error: QueenError) -> None:
        """The requests that may be repeated keep their place in the outbox."""
        for exchange in list(self.outbox):
            exchange.request.on_failure(error)
            exchange.rejection = error
            if exchange.retry_delay_s(error) is None:
                del self.outbox[exchange]

    def on_disconnected(self, session: Session, reason: str) -> None:
        for exchange in session.calls.values():
            self.push_order.block(exchange)
        if session.is_open and not session.keeps_polls:
            self.loop.call_later(POLL_MOVE_DELAY_S, self.move_polls, session)

    def move_polls(self, session: Session) -> None:
        for exchange in list(session.calls.values()):
            if exchange.request.wait and not exchange.result.done():
                exchange.cancel()
                exchange.resubmit()

    def renew(self, session: Session) -> "Future[Any]":
        """No request may use the previous token, which can have other rights or be of another tenant."""
        result = super().renew(session)
        session.hold_calls_until(result)
        return result

    def on_renewal_failed(self, session: Session, error: QueenError) -> None:
        session.keeps_polls = True  # The next session may be rejected too, or be of another tenant.
        session.retire(error.message)
        session.close_if_drained()
