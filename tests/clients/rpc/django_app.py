"""A web application that makes Django queries between the calls of two clients."""

import json
import os

import django
from django.conf import settings
from django.db import connection
from queen_rpc import SyncClient

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
clients = SyncClient(), SyncClient()


def query(value):
    with connection.cursor() as cursor:
        return cursor.execute("SELECT %s", [value]).fetchone()[0]


events = []
clients[0].listen("prices", lambda price: events.append(query(price)), on_gap=lambda: events.append("gap"))
for each in clients:
    each.serve("query", query, concurrency=8)


def application(environment, start_response):
    reply = query(environment["QUERY_STRING"])
    for client in clients:
        reply = query(client.request("query", client.request("echo", reply, timeout=60), timeout=60))
    start_response("200 OK", [])
    return [json.dumps({"pid": os.getpid(), "reply": reply, "events": events}).encode()]
