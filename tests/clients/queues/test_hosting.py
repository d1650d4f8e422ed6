"""Tests the jobs of SyncClient in web servers that fork or use greenlets."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from harness import HOST, Http, wait_until
from remote import HERE
from servers import LONG

GUNICORN = "-m gunicorn --workers=2 --bind=fd://{fd} jobs_app".split()
UWSGI = ["-c", "import pyuwsgi, sys; pyuwsgi.run(sys.argv[1:])"]
UWSGI += "--processes=2 --threads=4 --die-on-term --need-app --module=jobs_app --http-socket=fd://{fd}".split()
SERVERS = {
    "gunicorn": [*GUNICORN, "--threads=4"],
    "gunicorn_preload": [*GUNICORN, "--threads=4", "--preload"],
    "gevent": [*GUNICORN, "--worker-class=gevent", "--worker-connections=4"],
    "uwsgi_lazy_apps": [*UWSGI, "--master", "--lazy-apps"],
}


@pytest.mark.parametrize("host", SERVERS)
def test_every_process_pushes_and_jobs_run_once(broker, name, host):
    pids = []

    def get(number):
        body = Http(f"http://{HOST}:{listener.getsockname()[1]}").get(f"/?{number}")
        assert body["key"] == str(number)
        return body["pid"]

    def both_processes_have_pushed():
        pids.extend(pool.map(get, range(len(pids), len(pids) + 16)))
        return len(set(pids)) == 2

    with socket.create_server((HOST, 0)) as listener, ThreadPoolExecutor(8) as pool:
        command = [sys.executable, *(argument.format(fd=listener.fileno()) for argument in SERVERS[host])]
        env = os.environ | {"QUEEN_URL": broker.url, "NAME": name}
        server = subprocess.Popen(command, cwd=HERE, env=env, pass_fds=[listener.fileno()])
        try:
            wait_until(both_processes_have_pushed)
            broker.wait_until_consumed(name)
            assert broker.value(name, "sum") == sum(range(len(pids)))
        finally:
            server.terminate()
            server.wait(LONG)
