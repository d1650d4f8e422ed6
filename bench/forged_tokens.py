"""Measures a valid client's latency while eight connections pipeline forged RS256 tokens.

    python3 bench/forged_tokens.py BROKER [SECONDS]

Needs openssl. The broker has one shard, which all connections share.
"""

import base64
import http.client
import json
import os
import socket
import subprocess
import sys
import tempfile
import time

from broker import running

PATH = "/api/v1/ephemeral/pop?queue=q"
CONNECTIONS, PIPELINE_DEPTH = 8, 64


def encode(data):
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def message(subject):
    parts = {"alg": "RS256"}, {"exp": 2**32, "role": "admin", "sub": subject}
    return ".".join(encode(json.dumps(part).encode()) for part in parts)


def openssl(*arguments, input=None):
    return subprocess.run(["openssl", *arguments], input=input, capture_output=True, check=True).stdout


def flood(port, signature):
    """Sends batches of distinct tokens until the broker stops."""
    connection = socket.create_connection(("127.0.0.1", port))
    responses = connection.makefile("rb")
    head = f"GET {PATH} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer"
    while True:
        tokens = (f"{message(os.urandom(8).hex())}.{signature}" for _ in range(PIPELINE_DEPTH))
        connection.sendall("".join(f"{head} {token}\r\n\r\n" for token in tokens).encode())
        for _ in range(PIPELINE_DEPTH):
            while b" 401 " not in next(responses):
                pass


def measure(label, port, token, seconds):
    client = http.client.HTTPConnection("127.0.0.1", port)
    latencies_ms = []
    end = time.perf_counter() + seconds
    while (start := time.perf_counter()) < end:
        client.request("GET", PATH, headers={"authorization": f"Bearer {token}"})
        response = client.getresponse()
        assert response.read() and response.status == 200
        latencies_ms.append((time.perf_counter() - start) * 1000)
        time.sleep(0.002)
    p50, p99 = (sorted(latencies_ms)[int(len(latencies_ms) * share)] for share in (0.5, 0.99))
    client.request("GET", "/metrics")
    total = json.load(client.getresponse())["requests"]["total"]
    print(f"{label}: p50 {p50:.2f} ms, p99 {p99:.2f} ms, {len(latencies_ms)} samples, {total} requests so far", flush=True)


def main(binary, seconds="10"):
    with tempfile.NamedTemporaryFile() as key:
        openssl("genrsa", "-out", key.name, "2048")
        public_key = openssl("rsa", "-in", key.name, "-pubout").decode()
        signature = encode(openssl("dgst", "-sha256", "-sign", key.name, input=message("valid").encode()))
    token = f"{message('valid')}.{signature}"
    with running(binary, "--shards=1", "--jwt-enabled=on", "--jwt-algorithm=rs256", f"--jwt-public-key={public_key}") as (port, _):
        measure("idle", port, token, float(seconds))
        for _ in range(CONNECTIONS):
            if os.fork() == 0:
                try:
                    flood(port, signature)
                finally:
                    os._exit(0)
        measure("flooded", port, token, float(seconds))


if __name__ == "__main__":
    main(*sys.argv[1:])
