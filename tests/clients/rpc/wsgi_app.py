"""A web application whose cache is updated through the topic "prices"."""

import json
import os

from queen_rpc import SyncClient

client = SyncClient()
events = []
client.listen("prices", events.append, on_gap=lambda: events.append("gap"))
client.publish("started", os.getpid(), timeout=60)


def application(environment, start_response):
    reply = client.request("echo", environment["QUERY_STRING"], timeout=60)
    start_response("200 OK", [])
    return [json.dumps({"pid": os.getpid(), "reply": reply, "events": events}).encode()]
