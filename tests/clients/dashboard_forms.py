"""The dashboard's forms, bulk actions, policies and switches. Called by dashboard.py."""

from dashboard_checks import Checks
from playwright.sync_api import expect


class FormChecks(Checks):
    """Starts with a tenant that has no queues, and deletes everything that it creates."""

    def run(self):
        self.check_policies_and_ephemeral_options()
        self.check_durable_options()
        self.check_bulk_actions()
        self.check_purge()
        self.check_timer_list()
        self.check_switches()
        for path in ["resources/queues/mail", "resources/queues/other", "ephemeral/queue/limited"]:
            self.api(path, method="DELETE")

    def check_policies_and_ephemeral_options(self):
        self.visit("policies", "No policies")
        self.open("Create policy")
        ttl = {"message-ttlMode": "amount", "message-ttl": "400"}
        self.submit("older than 400 s", name="short", pattern="^limited$", **ttl)
        self.agree()
        self.act("Edit", **{"message-ttl": "500"})
        self.see("500 s")
        self.open("Create policy")
        self.submit("already exists", name="short", pattern=".")
        self.close()

        self.api("ephemeral/push", {"queue": "limited", "messages": [{"payload": 1}]})
        self.visit("ephemeral/limited", "Pending")
        self.act("Configure", retryLimit="7", maxBytes="1.5")
        [queue] = self.api("ephemeral/queues")["queues"]
        assert queue["declaredOptions"]["ttlMs"] is None, "the policy is not copied into the queue"
        self.open("Configure")
        expect(self.dialog).to_contain_text("In effect: 500 s")
        self.submit("limits this to 500 s", ttlMsMode="amount", ttlMs="600")
        self.close()
        [queue] = self.api("ephemeral/queues")["queues"]
        declared = {name: value for name, value in queue["declaredOptions"].items() if isinstance(value, int)}
        assert declared == {"retryLimit": 7, "maxBytes": 3 << 19, "ttlMs": 600_000}, declared

        self.visit("policies", "short")
        self.act("Delete")
        self.see("No policies")

    def check_durable_options(self):
        self.api("configure", {"queue": "mail"})
        self.visit("durable/mail", "Configure")
        self.open("Configure")
        self.submit("Lease must be from 1 s", leaseTime="0")
        expect(self.dialog.locator("[name=ttl]")).to_have_count(0)
        self.dialog.locator("[name=encryptionEnabled]").select_option("true")
        self.submit("older than 90 s", leaseTime="2", retentionSeconds="90")
        with self.page.expect_request("**/configure") as request:
            self.open("Save and drop messages")
        expect(self.dialog).to_contain_text("QUEEN_ENCRYPTION_KEY")
        sent = request.value.post_data_json["options"]
        retention = {"retentionEnabled": True, "retentionSeconds": 90, "completedRetentionSeconds": None}
        assert sent == {"leaseTime": 2, "encryptionEnabled": True, **retention}, sent
        self.close()

    def check_bulk_actions(self):
        # One request handles at most 1,000 dead letters.
        for queue, partition, count in [("mail", "eu", 600), ("mail", "us", 500), ("other", "asia", 4)]:
            self.dead_letter(queue, partition, count)
        self.visit("dlq", "1,104 dead letters")
        self.page.get_by_role("searchbox", name="Queue").fill("mail")
        self.see("1,100 dead letters")
        self.check_stop()
        self.dead_letter("mail", "bulk", 1000)
        self.open("Replay all")
        self.submit("Replayed 1,100 of 1,100")
        self.close()
        self.see("No dead letters match")

        self.visit("durable/other/Dead letters", "4 dead letters")
        for index in range(2):
            self.rows.nth(index).get_by_role("checkbox").check()
        self.open("Replay selected")
        newest = self.api("dlq?limit=1")["messages"][0]
        self.api(f"dlq/{newest['id']}/replay", method="POST")
        self.submit("Replayed 1 of 2")
        expect(self.dialog).to_contain_text("1 had already been replayed or deleted")
        self.close()
        expect(self.rows).to_have_count(2)
        self.rows.first.get_by_role("checkbox").check()
        self.open("Delete selected")
        self.submit("Deleted 1 of 1")
        self.close()

        self.open("Delete all")
        expect(self.dialog).to_contain_text("Delete 1 dead letter")
        self.dead_letter("other", "later", 1)
        self.submit("Deleted 1 of 1")
        self.close()
        assert [row["partition"] for row in self.api("dlq")["messages"]] == ["later"]

    def check_dead_letters_of_a_deleted_group(self) -> None:
        self.dead_letter("shop", "p", 2)
        self.api("consumer-groups/__QUEUE_MODE__/queues/shop", method="DELETE")
        message = self.api("pop/queue/shop?consumerGroup=billing&subscriptionMode=all&batch=1")["messages"][0]
        ack = {key: message[key] for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"]}
        self.api("ack", {**ack, "status": "dlq"})
        self.visit("durable/shop/Dead letters", "3 dead letters")
        self.open("Replay all")
        expect(self.dialog).to_contain_text("Deleted groups have 2 dead letters, which will stay")
        self.submit("Replayed 1 of 1")
        self.close()
        expect(self.rows).to_have_count(2)
        self.open("Replay")
        expect(self.dialog).to_contain_text("Every group of the queue will receive this message")
        self.close()
        self.rows.first.get_by_role("checkbox").check()
        self.open("Replay selected")
        expect(self.dialog).to_contain_text("Deleted groups have 1 dead letter, which will stay")
        self.submit("Replayed 0 of 0")
        self.close()
        assert self.api("dlq?queue=shop")["total"] == 2
        self.delete("durable", "shop")

    def check_stop(self):
        self.open("Replay all")
        held = []
        self.page.route("**/dlq/replay", lambda route: held.append(route), times=1)
        with self.page.expect_request("**/dlq/replay"):
            self.submit("0 of 1,100")
        self.dialog.get_by_role("button", name="Stop").click()
        held[0].continue_()
        expect(self.dialog).to_contain_text("Replayed 1,000 of 1,100")
        expect(self.dialog).to_contain_text("Still stored: 100")
        self.close()

    def check_purge(self):
        for location, purged in [("durable/mail", "Purged"), ("ephemeral/limited", "Purged 1 message")]:
            self.visit(location, "Purge")
            self.act("Purge")
            expect(self.page.locator(".toast")).to_contain_text(purged)
        assert self.api("resources/queues/mail")["totals"]["pending"] == 0
        assert self.api("ephemeral/queues")["queues"][0]["depth"] == 0

    def check_timer_list(self):
        timer = {"op": "schedule", "queue": "not-created", "timerKey": "renewal", "delayMs": 3_600_000}
        self.api("timers", [{**timer, "txn": "t", "payload": ""}])
        self.visit("timers", "not-created")
        self.page.get_by_role("link", name="not-created").click()
        self.see("renewal")
        self.act("Cancel timer")

    def check_switches(self):
        banner = self.page.locator(".banner")
        self.visit("switches", "Timer firing")
        for row in self.rows.all():
            for label, state in [("Pause", "paused"), ("Resume", "running")]:
                row.get_by_role("button", name=label).click()
                self.dialog.locator("[type=submit]").click()
                expect(row).to_contain_text(state)
        self.act("Pause")
        self.visit("", "Busiest queues")
        expect(self.page.locator("main :is(h1, h2)").first).to_have_text("Overview")
        expect(banner).to_contain_text("durable pushes")
        banner.get_by_role("link").click()
        self.act("Resume")
        expect(banner).to_have_count(0)
