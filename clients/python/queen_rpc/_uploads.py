"""Gives large requests a session of their own, because on a slow link the others would time out behind them."""

from collections import Counter
from collections.abc import Hashable
from typing import Any

from ._exchanges import Exchange, RequestChannel
from ._request import Request

# This takes a second at the broker's lowest rate.
LARGE_BODY_BYTES = 64 * 1024


class UploadChannel(RequestChannel):
    """Carries the large requests, and the pushes that must stay behind one of them."""

    def __init__(self, connection: Any):
        super().__init__(connection)
        self.order_keys: Counter[Hashable] = Counter()  # Of its pushes in progress.

    def start_after(self, others: RequestChannel, request: Request, timeout: float | None) -> Exchange:
        """A push waits for the earlier ones to its queue among `others`, because two sessions have no order."""
        key = request.order_key
        if key is not None and key not in self.order_keys:
            for earlier in [*others.exchanges, *others.abandoned.values()]:
                if earlier.request.order_key == key:
                    self.wait_for(earlier)
        exchange = self.start(request, timeout)
        if key is not None:
            self.order_keys[key] += 1
        return exchange

    def wait_for(self, earlier: Exchange) -> None:
        def on_ended(_result: object) -> None:
            if abandoned := earlier.channel.abandoned.get(earlier.request.order_key):
                self.wait_for(abandoned)
            self.push_order.unblock(earlier)

        if not self.push_order.is_blocking(earlier):
            self.push_order.block(earlier)
            earlier.result.add_done_callback(on_ended)

    def remove(self, exchange: Exchange) -> None:
        super().remove(exchange)
        if (key := exchange.request.order_key) is not None:
            self.order_keys[key] -= 1
            if not self.order_keys[key]:
                del self.order_keys[key]


class SplitChannel(RequestChannel):
    """Hands its large requests to `uploads`."""

    def __init__(self, connection: Any):
        super().__init__(connection)
        self.uploads = UploadChannel(connection)

    def start(self, request: Request, timeout: float | None) -> Exchange:
        key, uploads = request.order_key, self.uploads
        if len(request.body) > LARGE_BODY_BYTES or key in uploads.order_keys or key in uploads.abandoned:
            return uploads.start_after(self, request, timeout)
        return RequestChannel.start(self, request, timeout)

    def has_writes(self) -> bool:
        return super().has_writes() or self.uploads.has_writes()
