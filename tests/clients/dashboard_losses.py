"""The dashboard loses no data by accident, and undoes nobody's change. Called by dashboard.py."""

from typing import Any

from dashboard_checks import Checks
from playwright.sync_api import Route, expect

QUEUE = "precious"


class LossChecks(Checks):
    def pending(self, section: str) -> int:
        if section == "durable":
            return self.api(f"resources/queues/{QUEUE}")["totals"]["pending"]
        return self.api(f"ephemeral/queues?prefix={QUEUE}")["queues"][0]["depth"]

    def fill_queue(self, section: str) -> None:
        if section == "durable":
            self.api("push", {"items": [{"queue": QUEUE, "payload": n} for n in range(3)]})
        else:
            self.api("ephemeral/push", {"queue": QUEUE, "messages": [{"payload": n} for n in range(3)]})

    def put_policy(self, name: str, definition: dict[str, int], priority: int = 0) -> Any:
        return self.api(f"policies/{name}", {"pattern": QUEUE, "priority": priority, "definition": definition}, "PUT")

    def check_ttl_of_zero(self) -> None:
        for section in ["durable", "ephemeral"]:
            self.fill_queue(section)
            self.visit(f"{section}/{QUEUE}", "Configure")
            self.open("Configure")
            expect(self.dialog.locator("[name=ttlMs]")).to_be_hidden()
            self.submit('choose "Off" or "Expire at once"', ttlMsMode="amount", ttlMs="0")
            self.submit("All stored messages expire now", ttlMsMode="zero")
            expect(self.dialog).to_contain_text("3 pending messages")
            self.page.keyboard.press("Enter")
            expect(self.dialog.locator("[name=ttlMsMode]")).to_be_visible()
            assert self.pending(section) == 3
            self.submit("All stored messages expire now")
            self.agree()
            expect(self.page.locator("dt:text-is('Pending') + dd")).to_have_text("0")
            if section == "durable":
                self.visit(f"durable/{QUEUE}/Dead letters", "3 dead letters")
            self.open("Configure")
            expect(self.dialog.locator("[name=ttlMsMode]")).to_have_value("zero")
            self.close()
            self.act("Configure", ttlMsMode="off")
            self.fill_queue(section)
            assert self.pending(section) == 3
            self.delete(section, QUEUE)

    def check_only_lower_limits_ask(self) -> None:
        for section, path, option, loss, fields in [
            ("durable", "configure", "overflow", "Consumed messages", {"retentionSeconds": "5", "maxSize": "2"}),
            ("ephemeral", "ephemeral/configure", "policy", "A group that", {"groupExpiresMs": "5", "maxLength": "2"}),
        ]:
            self.api(path, {"queue": QUEUE, "options": {"ttlMs": 500_000, option: "dropOldest"}})
            self.visit(f"{section}/{QUEUE}", "Configure")
            self.act("Configure", ttlMs="700")
            self.open("Configure")
            self.submit(loss, ttlMs="650", queueExpiresMs="5", **fields)
            for text in ["older than 650 s", "no consumer for 5 s", "oldest messages beyond 2."]:
                expect(self.dialog).to_contain_text(text)
            self.close()
            self.delete(section, QUEUE)

    def check_policies_ask(self) -> None:
        self.fill_queue("durable")
        self.visit("policies", "Create policy")
        self.open("Create policy")
        self.submit("All stored messages expire now", name="wipe", pattern=QUEUE, **{"message-ttlMode": "zero"})
        self.close()
        assert self.pending("durable") == 3
        self.delete("durable", QUEUE)

        self.put_policy("exemption", {}, priority=1)
        self.put_policy("wipe", {"message-ttl": 0})
        self.see("Expire at once")
        self.open("Edit")
        self.submit("Where the policy wipe takes over: All stored", priority="-1")
        self.close()
        self.open("Delete")
        expect(self.dialog).to_contain_text("Where the policy wipe takes over: All stored")
        self.close()
        for name in ["exemption", "wipe"]:
            self.api(f"policies/{name}", method="DELETE")

    def check_edit_of_a_changed_policy(self) -> None:
        self.put_policy("shared", {"retryLimit": 1})
        self.visit("policies", "shared")
        self.open("Edit")
        self.submit("Priority must be from -2,147,483,648 to 2,147,483,647", priority="99999999999")
        theirs = self.put_policy("shared", {"retryLimit": 2})
        self.submit("Someone else has changed the policy", priority="0", leaseTime="9")
        assert self.api("policies/shared") == theirs
        self.api("policies/shared", method="DELETE")
        self.submit("has been deleted")
        assert self.api("policies") == {"policies": []}
        self.close()

    def check_filters_outlast_a_lost_connection(self) -> None:
        self.dead_letter(QUEUE, "eu", 1)
        self.dead_letter(QUEUE, "us", 2)
        self.visit(f"durable/{QUEUE}/Dead letters", "3 dead letters")
        self.page.get_by_role("searchbox", name="Partition").fill("eu")
        self.see("1 dead letter")
        self.page.route("**/api/v1/**", lambda route: route.abort())
        expect(self.page.locator(".stats")).to_have_count(0)
        self.page.unroute("**/api/v1/**")
        self.see("Stored")
        expect(self.page.get_by_role("searchbox", name="Partition")).to_have_value("eu")
        self.open("Delete all")
        expect(self.dialog).to_contain_text("All groups")
        self.submit("Deleted 1 of 1")
        self.close()
        self.delete("durable", QUEUE)

    def check_back_closes_a_dialog(self) -> None:
        self.fill_queue("ephemeral")
        self.visit("policies", "Create policy")
        self.visit(f"ephemeral/{QUEUE}", "Purge")
        self.open("Purge")
        self.page.go_back()
        expect(self.dialog).to_have_count(0)
        self.delete("ephemeral", QUEUE)

    def check_repeated_push(self) -> None:
        def lose_response(route: Route) -> None:
            route.fetch()
            route.abort()

        self.fill_queue("durable")
        self.visit(f"durable/{QUEUE}", "Push message")
        for second_payload, total in [("1", 4), ("2", 6)]:
            self.page.route("**/push", lose_response, times=1)
            self.open("Push message")
            self.submit("not responding", payload="1")
            self.fill(payload=second_payload)
            self.dialog.locator("[type=submit]").click()
            expect(self.dialog).to_have_count(0)
            assert self.pending("durable") == total
        self.delete("durable", QUEUE)
