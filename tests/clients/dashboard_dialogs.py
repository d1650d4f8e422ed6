"""The dashboard's dialogs say what is stored, and what their requests did. Called by dashboard.py."""

import re

from dashboard_checks import Checks
from playwright.sync_api import expect

CONFIGURE = {"durable": "configure", "ephemeral": "ephemeral/configure"}


class DialogChecks(Checks):
    def field(self, name):
        return self.dialog.locator(f".field:has([name={name}])")

    def see_error(self, name, message, /, **fields):
        self.submit(message, **fields)
        expect(self.field(name).get_by_role("alert")).to_contain_text(message)
        expect(self.dialog.get_by_role("alert")).to_have_count(1)
        expect(self.dialog.locator(f"[name={name}]")).to_be_focused()

    def names(self, section):
        listing = self.api("resources/queues" if section == "durable" else "ephemeral/queues")
        return [row.get("name") or row["queue"] for row in listing["queues"]]

    def check_inherited_values(self):
        definition = {"leaseTime": 7, "retryLimit": 2, "retentionSeconds": 50, "message-ttl": 500_000}
        self.api("policies/parent", {"pattern": "^heir$", "definition": definition}, "PUT")
        self.api("configure", {"queue": "heir", "options": {"ttlMs": 700_000}})
        self.visit("durable/heir", "Configure")
        self.open("Configure")
        for name, amount in {"leaseTime": "7 s", "retryLimit": "2", "retentionSeconds": "50 s"}.items():
            expect(self.field(name)).to_contain_text(f"In effect: {amount}, inherited from a policy")
            expect(self.field(name).locator("input")).to_have_value("")
        expect(self.field("ttlMs").locator("input")).to_have_value("700")
        self.close()
        self.act("Configure", retryLimit="2")
        own = self.api("resources/queues/heir")["ownOptions"]
        assert {name: value for name, value in own.items() if value} == {"retryLimit": 2, "ttlMs": 700_000}, own
        self.api("policies/parent", method="DELETE")
        self.delete("durable", "heir")

    def check_delete_names_its_effects(self):
        self.dead_letter("doomed", "a", 3)
        timer = {"op": "schedule", "queue": "doomed", "timerKey": "k", "delayMs": 3_600_000, "txn": "t", "payload": ""}
        self.api("timers", [timer])
        self.visit("durable/doomed", "Delete queue")
        self.open("Delete queue")
        deleted = re.compile("stored messages.*3 dead letters.*consumer groups")
        expect(self.dialog.get_by_label("Deleted")).to_contain_text(deleted)
        expect(self.dialog.get_by_label("Kept")).to_contain_text("1 timer.")
        self.close()
        self.act("Delete queue")
        assert self.api("dlq?queue=doomed")["total"] == 0
        assert self.api("timers/doomed/k", method="DELETE")["ok"]

    def check_spooled_push(self):
        self.visit("durable", "Push message")
        self.api("system/maintenance", {"enabled": True})
        self.open("Push message")
        self.submit("spooled", queue="spooled")
        self.close()
        self.api("system/maintenance", {"enabled": False})
        self.visit("durable/spooled/Messages", '{"test":true}')
        self.delete("durable", "spooled")

    def check_configure_after_deletion(self):
        for section, path in CONFIGURE.items():
            self.api(path, {"queue": "gone"})
            self.visit(f"{section}/gone", "Configure")
            self.open("Configure")

            # Deletes the queue after any check that the page could make.
            def delete_first(route, _request, section=section):
                self.delete(section, "gone")
                route.continue_()

            self.page.route("**/configure", delete_first, times=1)
            self.submit("no longer exists", retryLimit="4")
            self.close()
            assert "gone" not in self.names(section)

    def check_failure_after_closing(self):
        self.visit("policies", "Create policy")
        held = []
        self.page.route("**/policies/late", lambda route: held.append(route), times=1)
        self.open("Create policy")
        with self.page.expect_request("**/policies/late"):
            self.submit("Create policy", name="late", pattern="(")
        self.close()
        held[0].continue_()
        report = self.page.get_by_role("alert").filter(has_text="Create policy failed: Pattern")
        expect(report).to_be_in_viewport()
        self.open("Dismiss")
        expect(report).to_have_count(0)

    def check_declare(self):
        for section in CONFIGURE:
            self.visit(section, "Declare queue")
            self.act("Declare queue", queue="fresh", retryLimit="4")
            expect(self.page.locator("h1")).to_have_text("fresh")
            self.open("Configure")
            expect(self.field("retryLimit").locator("input")).to_have_value("4")
            self.close()
            self.visit(section, "Declare queue")
            self.open("Declare queue")
            self.see_error("queue", "already exists", queue="fresh")
            self.close()
            self.delete(section, "fresh")

    def check_names_that_cannot_be_opened(self):
        self.visit("durable", "Declare queue")
        for label in ["Declare queue", "Push message"]:
            self.open(label)
            self.see_error("queue", "only of spaces", queue="  ")
            self.see_error("queue", 'must not be ".."', queue="..")
            self.close()
        self.api("configure", {"queue": "  "})
        self.page.get_by_role("link", name='" "').click()
        expect(self.page.locator("h1")).to_have_text('"  "')
        self.act("Delete queue")

    def check_errors_at_their_fields(self):
        self.api("configure", {"queue": "strict"})
        self.visit("durable/strict", "Configure")
        self.open("Configure")
        self.see_error("leaseTime", "Lease must be from 1 s", leaseTime="0")
        self.dialog.locator("[name=onExpired]").select_option("forward")
        self.see_error("expiredQueue", "Forward to queue must name another queue", leaseTime="", expiredQueue="strict")
        expect(self.dialog.locator("[name=onExpired]")).to_have_value("forward")
        self.close()
        self.open("Push message")
        self.see_error("payload", "not valid JSON", payload="{")
        self.see_error("partition", "Partition must", payload="1", partition="p" * 2000)
        self.close()
        self.delete("durable", "strict")

        self.visit("policies", "Create policy")
        self.open("Create policy")
        self.see_error("pattern", "Pattern", name="broken", pattern="(")
        self.dialog.locator("[name=class]").select_option("ephemeral")
        self.see_error("leaseTime", "Lease does not apply to ephemeral queues", pattern="^broken$", leaseTime="5")
        self.close()

    def check_warnings_have_labels_and_units(self):
        self.api("ephemeral/configure", {"queue": "huge"})
        self.visit("ephemeral/huge", "Configure")
        self.open("Configure")
        self.submit(re.compile(r"Maximum size was lowered to \d+ MiB"), maxBytes="900000")
        self.close()
        self.delete("ephemeral", "huge")
