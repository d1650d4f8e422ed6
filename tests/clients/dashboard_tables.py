"""Every row and column of the dashboard's tables can be reached. Called by dashboard.py."""

from urllib.parse import quote

from dashboard_checks import Checks
from playwright.sync_api import expect

# The labels of the cells that are outside their card, or under the buttons of their row.
HIDDEN_CELLS = """row => {
  const card = row.closest(".card").getBoundingClientRect();
  const buttons = row.querySelector(".actions").getBoundingClientRect();
  return [...row.cells].filter(cell => {
    const box = cell.getBoundingClientRect();
    const isCovered = !cell.matches(".actions") && box.right > buttons.left + 1 && box.bottom > buttons.top + 1;
    return isCovered || box.right > card.right;
  }).map(cell => cell.dataset.label ?? "Actions");
}"""


class TableChecks(Checks):
    def check_widths(self):
        queue = "invoices.europe.west.reminders"
        self.dead_letter(queue, "customer-0123456789", 1, error="The payment provider has declined the card")
        definition = {"message-ttl": 86_400_000, "expires": 3_600_000, "leaseTime": 30, "dedupWindowSeconds": 60}
        self.api("policies/invoice-reminders", {"pattern": "^invoices[.]europe[.]", "definition": definition}, "PUT")
        original = self.page.viewport_size
        for location in ["dlq", "groups", "policies"]:
            self.visit(location, "invoice")
            expect(self.page.locator("h1")).to_contain_text({"dlq": "Dead"}.get(location, location), ignore_case=True)
            for width in [800, 900, 1024, 1100, 1280]:
                self.page.set_viewport_size({**original, "width": width})
                hidden = self.rows.filter(has_text="invoice").first.evaluate(HIDDEN_CELLS)
                assert not hidden, (location, width, hidden)
        self.page.set_viewport_size(original)
        self.api("policies/invoice-reminders", method="DELETE")
        self.delete("durable", queue)

    def check_long_names(self):
        for name in ["W" * 500, "W" * 250 + " " + "W" * 250]:
            path = quote(name)
            self.api("push", {"items": [{"queue": name, "partition": name, "payload": 1}]})
            [message] = self.api(f"pop/queue/{path}?consumerGroup={path}")["messages"]
            ack = {key: message[key] for key in ["transactionId", "partitionId", "leaseId", "consumerGroup"]}
            self.api("ack", {**ack, "status": "dlq", "error": name})
            self.api(f"policies/{path}", {"pattern": name[:200], "definition": {"leaseTime": 30}}, "PUT")
            timer = {"op": "schedule", "queue": name, "partition": name, "timerKey": name, "delayMs": 3_600_000}
            self.api("timers", [{**timer, "txn": "t", "payload": ""}])
            for location, title in [("dlq", "Dead"), ("groups", "Consumer"), ("policies", "Policies")]:
                self.visit(location, title)
                self.see_whole_row(location)
            self.visit("timers", "Timers")
            self.rows.get_by_role("link").click()
            self.see("Cancel timer")
            self.see_whole_row("timers")
            self.act("Cancel timer")
            self.api(f"policies/{path}", method="DELETE")
            self.delete("durable", path)

    def see_whole_row(self, location):
        hidden = self.rows.filter(has_text="WWW").first.evaluate(HIDDEN_CELLS)
        assert not hidden, (location, hidden)

    def check_emptied_page_of_dead_letters(self):
        self.dead_letter("paged", "a", 51)
        self.visit("durable/paged/Dead letters", "51 dead letters")
        self.open("Next")
        expect(self.rows).to_have_count(1)
        self.act("Delete")
        expect(self.rows).to_have_count(50)
        self.delete("durable", "paged")

    def check_emptied_page_of_queues(self):
        queues = [f"paged.{number}" for number in range(51)]
        for queue in queues:
            self.api("ephemeral/configure", {"queue": queue})
        self.visit("ephemeral", "Ephemeral queues")
        # Only the result of this search shows that the list has been replaced by a filtered one.
        self.page.get_by_label("Search by name").fill("paged.50")
        self.see("of 1.")
        self.page.get_by_label("Search by name").fill("paged.")
        self.see("of 51.")
        self.open("Next")
        expect(self.rows).to_have_count(1)
        self.delete("ephemeral", queues.pop())
        expect(self.rows).to_have_count(50)
        for queue in queues:
            self.delete("ephemeral", queue)
