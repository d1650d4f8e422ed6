"""Tests SyncClient in web servers that fork or use greenlets."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from harness import Http, wait_until
from test_sync_client import LONG, fixtures

queen_url, client = fixtures["queen_url"], fixtures["client"]
GUNICORN = "-m gunicorn --workers=2 --bind=fd://{fd}".split()
UWSGI = ["-c", "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"]
UWSGI += "--processes=2 --threads=4 --die-on-term --need-app --module=wsgi_app --http-socket=fd://{fd}".split()


def start(arguments, listener, url, **options):
    return subprocess.Popen(
        [sys.executable, *(argument.format(fd=listener.fileno()) for argument in arguments)],
        cwd=Path(__file__).parent,
        env=os.environ | {"QUEEN_URL": url},
        pass_fds=[listener.fileno()],
        **options,
    )


SERVERS = {
    "gunicorn": [*GUNICORN, "--threads=4", "wsgi_app"],
    "gunicorn_preload": [*GUNICORN, "--threads=4", "--preload", "wsgi_app"],
    "gevent_django": [*GUNICORN, "--worker-class=gevent", "--worker-connections=4", "django_app"],
    "uwsgi_lazy_apps": [*UWSGI, "--master", "--lazy-apps"],
}


@pytest.mark.parametrize("name", SERVERS)
def test_every_worker_calls_and_listens(client, queen_url, name):
    events = {}

    def get(number):
        response = Http(f"http://127.0.0.1:{listener.getsockname()[1]}").get(f"/?{number}")
        assert response["reply"] == str(number)
        events[response["pid"]] = response["events"]

    def both_workers_have(expected):
        list(threads.map(get, range(16)))
        return list(events.values()) == [expected] * 2

    client.serve("echo", lambda payload: payload, concurrency=64)
    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor(8) as threads:
        server = start(SERVERS[name], listener, queen_url)
        try:
            first = ["gap"] if "--preload" in SERVERS[name] else []
            wait_until(lambda: both_workers_have(first))
            client.publish("prices", 7)
            wait_until(lambda: both_workers_have([*first, 7]))
        finally:
            server.terminate()
            server.wait(LONG)


@pytest.mark.parametrize("options", [[], ["--master"]])
def test_connecting_before_uwsgi_forks_is_refused(queen_url, options):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = start([*UWSGI, *options], listener, queen_url, stderr=subprocess.PIPE, text=True)
        try:
            assert "use --lazy-apps" in server.communicate(timeout=LONG)[1]
        finally:
            server.terminate()
