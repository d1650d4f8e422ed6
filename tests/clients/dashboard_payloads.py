"""The dashboard shows and sends payloads and errors as they were written. Called by dashboard.py."""

import json
import pathlib

from dashboard_checks import Checks
from playwright.sync_api import expect

# Parsing would change each member: its digits, its escapes, its position, or its repeated key.
EXACT = r'{"n":0.12345678901234567890123,"2":1.0,"1":[1E2,-0,{}],"s":"\u00e9\/ \"}, <b>\\","s":{"messages":{"data":1}}}'
INDENTED = r"""{
  "n": 0.12345678901234567890123,
  "2": 1.0,
  "1": [
    1E2,
    -0,
    {}
  ],
  "s": "\u00e9\/ \"}, <b>\\",
  "s": {
    "messages": {
      "data": 1
    }
  }
}"""


class PayloadChecks(Checks):
    def view(self, location):
        self.visit(location, '{"n":0.12345678901234567890123,')
        self.page.locator("main summary").click()
        assert self.page.locator("main pre").text_content() == INDENTED
        assert self.download() == EXACT

    def download(self):
        with self.page.expect_download() as download:
            self.open("Download")
        return pathlib.Path(download.value.path()).read_text()

    def check_push(self):
        for section in ["durable", "ephemeral"]:
            self.visit(section, "Push message")
            with self.page.expect_request("**/push") as request:
                self.act("Push message", queue="typed", payload=INDENTED)
            assert INDENTED in request.value.post_data, request.value.post_data
            self.delete(section, "typed")

    def check_views(self):
        self.api("push", f'{{"items":[{{"queue":"exact","payload":{EXACT}}}]}}'.encode())
        self.view("durable/exact/Messages")
        self.reject("exact", "Default", 1)
        self.view("durable/exact/Dead letters")
        self.api("pop/queue/exact?consumerGroup=g&subscriptionMode=all")
        self.view("groups/g/exact")
        self.delete("durable", "exact")
        self.api("kv/exact/key", f'{{"value":{EXACT},"ttlSeconds":3600}}'.encode(), "PUT")
        self.view("kv/exact")
        self.api("kv/exact/key", method="DELETE")

    def check_long_payload(self):
        payload = {"text": 'é"\n' * 500_000}
        self.api("push", {"items": [{"queue": "long", "payload": payload}]})
        self.visit("durable/long/Messages", '{"text":')
        self.page.locator("main summary").click()
        self.see("Only the first 100,000 characters")
        assert self.download() == json.dumps(payload)
        self.delete("durable", "long")

    def check_error_lines(self):
        error = "Traceback:\n  in charge\n<b>declined</b>"
        self.dead_letter("lines", "a", 1, error=error)
        self.visit("durable/lines/Dead letters", "declined")
        for place in [self.rows.locator(".prose"), self.page.locator(".fields dd")]:
            expect(place).to_contain_text("declined")
            assert error in place.inner_text(), place.inner_text()
        self.delete("durable", "lines")
