"""The products, and the broker's HTTP API for durable queues, keys and timers."""

import json
import os
from pathlib import Path

import httpx

PRODUCTS = json.loads(Path(__file__).with_name("products.json").read_text())
http = httpx.AsyncClient(base_url=f"{os.environ['QUEEN_URL']}/api/v1", timeout=10)


async def api(token, path, body=None, **query):
    """Sends a POST if there is a body, and otherwise a GET. Returns None for an empty response."""
    method = "GET" if body is None else "POST"
    response = await http.request(method, path, json=body, params=query, headers={"Authorization": f"Bearer {token}"})
    return response.raise_for_status().json() if response.status_code != 204 else None
