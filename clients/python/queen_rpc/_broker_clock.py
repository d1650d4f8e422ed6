"""Converts the broker's clock to `monotonic`. See "Expiry" in docs/reference/sessions.md."""

from math import inf
from time import monotonic


class BrokerClock:
    def __init__(self) -> None:
        # A frame that the broker sends at a time on its clock arrives this much later, unless it is delayed.
        self.offset_s = inf
        self._shortest_round_trip_s = inf
        self._request_id: int | None = None
        self._sent_at = 0.0

    def on_request(self, id: int) -> None:
        """Records that a `connect` or `ping` is being sent."""
        self._request_id, self._sent_at = id, monotonic()

    def on_result(self, id: int, clock_ms: int) -> None:
        """Moves the offset only as far as the round trip proves it wrong, so a late result changes nothing."""
        if id == self._request_id:
            now, clock_s = monotonic(), clock_ms / 1000
            self._shortest_round_trip_s = min(self._shortest_round_trip_s, now - self._sent_at)
            earliest = self._sent_at + self._shortest_round_trip_s
            self.offset_s = min(max(self.offset_s, earliest - clock_s), now - clock_s)
