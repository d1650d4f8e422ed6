"""The base of the checks that dashboard.py calls with its page and helpers."""

from playwright.sync_api import expect


def fill(dialog, fields):
    for name, value in fields.items():
        control = dialog.locator(f"[name={name}]")
        if name.endswith("Mode"):
            control.select_option(value)
        else:
            control.fill(value)


class Checks:
    def __init__(self, page, api, act, see, visit):
        self.page = page
        self.api = api
        self.act = act
        self.see = see
        self.visit = visit
        self.dialog = page.locator("dialog")
        self.rows = page.locator("tbody tr")

    def run(self):
        """Runs the checks in the order of their definition. Each deletes what it creates."""
        for name in vars(type(self)):
            if name.startswith("check_"):
                getattr(self, name)()

    def open(self, label):
        self.page.get_by_role("button", name=label, exact=True).first.click()

    def fill(self, **fields):
        fill(self.dialog, fields)

    def agree(self):
        """Answers the question before a change that drops messages."""
        self.open("Save and drop messages")
        expect(self.dialog).to_have_count(0)

    def submit(self, expected, **fields):
        """Submits the open dialog, which must stay open and show `expected`."""
        self.fill(**fields)
        self.dialog.locator("[type=submit]").click()
        expect(self.dialog).to_contain_text(expected)

    def close(self):
        self.page.keyboard.press("Escape")
        expect(self.dialog).to_have_count(0)

    def dead_letter(self, queue, partition, count, **ack):
        self.api("push", {"items": [{"queue": queue, "partition": partition, "payload": n} for n in range(count)]})
        self.reject(queue, partition, count, **ack)

    def reject(self, queue, partition, count, **ack):
        messages = self.api(f"pop/queue/{queue}/partition/{partition}?batch={count}")["messages"]
        keys = ["transactionId", "partitionId", "leaseId"]
        acks = [{**{key: message[key] for key in keys}, "status": "dlq", **ack} for message in messages]
        self.api("ack/batch", {"acknowledgments": acks})

    def delete(self, section, queue):
        self.api(f"{'resources/queues' if section == 'durable' else 'ephemeral/queue'}/{queue}", method="DELETE")
