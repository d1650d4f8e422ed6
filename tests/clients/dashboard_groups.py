"""Checks the dashboard's actions on consumer groups. Called by dashboard.py."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from playwright.sync_api import Locator, Page, expect

QUEUE = "blocked"
HOUR_MS = 3_600_000
PAGE_ROWS = 50


@dataclass
class GroupChecks:
    page: Page
    api: Callable[..., Any]
    visit: Callable[[str, str], None]

    def run(self) -> None:
        for check in [
            self.check_retry_and_skip,
            self.check_skip_of_a_hanging_job,
            self.check_stale_skip,
            self.check_seek_to_typed_time,
            self.check_seek_of_deleted_group,
            self.check_order_and_filter,
        ]:
            self.api("configure", {"queue": QUEUE, "options": {"retryDelay": HOUR_MS, "leaseTime": 3600}})
            self.api("push", {"items": [{"queue": QUEUE, "payload": n} for n in range(3)]})
            # Discards the data of the previous check, whose page has the same location.
            self.page.reload()
            check()
            self.api(f"resources/queues/{QUEUE}", method="DELETE")

    def pop(self, group: str = "workers", options: str = "batch=1") -> Any:
        return self.api(f"pop/queue/{QUEUE}?consumerGroup={group}&subscriptionMode=all&{options}")["messages"][0]

    def ack(self, message: Any, status: str) -> None:
        ack = {key: message[key] for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"]}
        self.api("ack", {**ack, "status": status, "error": "card declined"})

    def dead_letters(self) -> list[int]:
        return [message["data"] for message in self.api(f"dlq?queue={QUEUE}")["messages"]]

    def open(self, label: str) -> Locator:
        self.visit(f"groups/workers/{QUEUE}", label)
        self.page.get_by_role("button", name=label, exact=True).click()
        return self.page.locator("dialog")

    def submit(self, dialog: Locator) -> None:
        dialog.locator("[type=submit]").click()
        expect(dialog).to_have_count(0)

    def submit_in_vain(self, dialog: Locator, error: str) -> None:
        dialog.locator("[type=submit]").click()
        expect(dialog.get_by_role("alert")).to_contain_text(error)
        self.page.keyboard.press("Escape")
        expect(dialog).to_have_count(0)

    def check_retry_and_skip(self) -> None:
        self.ack(self.pop(), "failed")
        self.submit(self.open("Retry now"))
        self.ack(self.pop(), "failed")
        self.submit(self.open("Skip message"))
        assert self.dead_letters() == [0]
        assert self.pop()["data"] == 1

    def check_skip_of_a_hanging_job(self) -> None:
        self.pop(options="batch=3")
        dialog = self.open("Skip message")
        expect(self.page.locator("main")).to_contain_text("its lease lasts until")
        expect(self.page.locator("main")).not_to_contain_text("progress")
        expect(dialog).to_contain_text("loses its lease")
        self.submit(dialog)
        assert self.dead_letters() == [0]
        assert self.pop()["data"] == 1

    def check_stale_skip(self) -> None:
        message = self.pop()
        dialog = self.open("Skip message")
        self.ack(message, "completed")
        self.ack(self.pop(), "completed")
        self.submit_in_vain(dialog, "no longer blocks")
        assert self.dead_letters() == []
        assert self.pop()["data"] == 2

    def check_seek_to_typed_time(self) -> None:
        self.ack(self.pop(), "completed")
        dialog = self.open("Seek")
        expect(dialog).to_contain_text("repeat 1 message and skip 0 messages")
        dialog.get_by_label("Local time").fill("2999-01-01T00:00")
        expect(dialog).to_contain_text("repeat 0 messages and skip 2 messages")
        dialog.locator("select").select_option("start")
        expect(dialog.get_by_label("Local time")).to_have_value("")
        dialog.get_by_label("Local time").fill("2999-01-01T00:00")
        self.submit(dialog)
        self.api("push", {"items": [{"queue": QUEUE, "payload": "new"}]})
        assert self.pop()["data"] == "new"

    def check_seek_of_deleted_group(self) -> None:
        self.pop()
        dialog = self.open("Seek")
        self.api(f"consumer-groups/workers/queues/{QUEUE}", method="DELETE")
        self.submit_in_vain(dialog, "does not exist")
        assert QUEUE not in self.api("consumer-groups/workers")

    def check_order_and_filter(self) -> None:
        for number in range(PAGE_ROWS + 1):
            self.pop(f"done-{number:02}", "batch=3&autoAck=true")
        self.ack(self.pop(), "failed")
        self.visit(f"durable/{QUEUE}/Groups", "done-00")
        rows = self.page.locator("tbody tr")
        expect(rows.first).to_contain_text("Stuck")
        self.page.get_by_label("Filter by name").fill(f"DONE-{PAGE_ROWS}")
        expect(rows).to_have_count(1)
        expect(rows).to_contain_text(f"done-{PAGE_ROWS}")
