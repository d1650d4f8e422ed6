"""The web backend. It serves the page, issues its tokens, caches the stock and accepts orders."""

import asyncio
import os
import secrets
import time
from contextlib import asynccontextmanager, suppress
from typing import Annotated
from uuid import UUID

import jwt
from common import PRODUCTS
from fastapi import Depends, FastAPI, Header, HTTPException, Request
from fastapi.responses import JSONResponse
from fastapi.staticfiles import StaticFiles
from queen_rpc import Client, QueenError
from starlette.middleware.body_limit import RequestBodyLimitMiddleware
from starlette.middleware.sessions import SessionMiddleware

BODY_BYTES_MAX = 16 * 1024
CACHE_MAX_AGE_S = 30
cache = {}


def sign(subject, role, scope):
    now = int(time.time())
    claims = {"sub": subject, "role": role, "queen_scope": scope, "iat": now, "exp": now + 600}
    return jwt.encode(claims, os.environ["JWT_SECRET"])


def own_token():
    ephemeral = {"produce": ["quotes", "shop"], "consume": ["stock.changed"]}
    scope = {"ephemeral": ephemeral, "durable": {"produce": ["orders"]}, "kv": {"consume": ["orders", "reserved"]}}
    return sign("gateway", "read-write", scope)


client = Client(token=own_token)


async def invalidate():
    cache.clear()
    # Pages reload only now, because they could otherwise get the old entry.
    with suppress(QueenError):
        await client.publish("shop", "stock changed")


@asynccontextmanager
async def lifespan(_app):
    async def follow(changes):
        async for _change in changes:
            await invalidate()

    async with client:
        following = asyncio.create_task(follow(await client.subscribe("stock.changed", on_gap=invalidate)))
        yield
    await following


app = FastAPI(lifespan=lifespan)
# Without a limit, FastAPI reads a body of any size into memory.
app.add_middleware(RequestBodyLimitMiddleware, max_body_size=BODY_BYTES_MAX)
app.add_middleware(
    SessionMiddleware, secret_key=os.environ["SESSION_SECRET"], session_cookie="shop", same_site="strict"
)


async def current_user(request: Request):
    """Each browser is a guest with a signed cookie. Replace this with your login."""
    if "user" not in request.session:
        request.session["user"] = f"guest-{secrets.token_hex(6)}"
    return request.session["user"]


User = Annotated[str, Depends(current_user)]


@app.exception_handler(QueenError)
async def failed_call(_request, error):
    """Only an application error is meant for the user. Other messages can contain internal details."""
    if error.handler_code:
        return JSONResponse({"detail": error.message}, 422)
    print(f"gateway: {error!r}", flush=True)
    return JSONResponse({"detail": "The shop is unavailable. Please try again."}, 503)


@app.post("/api/session")
async def session(user: User):
    scope = {"ephemeral": {"produce": ["advice"], "consume": ["shop", "user:{sub}"]}}
    return {"user": user, "broker": os.environ["QUEEN_URL"], "token": sign(user, "end-user", scope)}


async def load_products():
    reserved = {item: await client.kv.get("reserved", item, 0) for item in PRODUCTS}
    return {item: tea | {"stock": tea["stock"] - reserved[item]} for item, tea in PRODUCTS.items()}


@app.get("/api/products")
async def products():
    """Caches the load instead of its result, so that an invalidation during the load is not lost."""
    load, expires = cache.get("products", (None, 0))
    # The maximum age covers a change whose notification is late or has failed.
    cached = time.monotonic() < expires and not (load.done() and load.exception())
    if not cached:
        load = asyncio.create_task(load_products())
        cache["products"] = load, time.monotonic() + CACHE_MAX_AGE_S
    return {"cached": cached, "products": await asyncio.shield(load)}


@app.post("/api/quote")
async def quote(cart: dict):
    try:
        return await client.request("quotes", cart, timeout=5)
    except (TypeError, ValueError) as error:  # The library cannot send NaN or a very large integer.
        raise HTTPException(422, "The cart is invalid.") from error


async def push(order_key, event, **fields):
    """The broker drops a repeated key of a partition, so the page can safely retry."""
    await client.push("orders", {"event": event, **fields}, partition=order_key, key=event)


@app.post("/api/orders", status_code=202)
async def place(cart: dict, user: User, idempotency_key: Annotated[UUID, Header()]):
    # The price comes from the service, never from the page.
    order = await quote(cart) | {"id": str(idempotency_key), "user": user, "placed": time.time()}
    await push(f"{user}:{idempotency_key}", "place", order=order)


@app.post("/api/orders/{order_id}/pay", status_code=202)
async def pay(order_id: UUID, user: User):
    if not await client.kv.get("orders", f"{user}:{order_id}"):
        raise HTTPException(404, "There is no such order.")
    await push(f"{user}:{order_id}", "pay")


@app.get("/api/orders")
async def orders(user: User):
    found = [entry.value async for entry in client.kv.list("orders", f"{user}:")]
    return sorted(found, key=lambda order: -order["placed"])


app.mount("/queen-rpc", StaticFiles(directory="node_modules/queen-rpc/clients/javascript"))
app.mount("/", StaticFiles(directory="page", html=True))
