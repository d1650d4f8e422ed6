"""A FastAPI gateway to two services. Run it with `uvicorn gateway:app`."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager

from fastapi import FastAPI, Request, Response
from fastapi.responses import JSONResponse
from fastapi.sse import EventSourceResponse, ServerSentEvent
from queen_rpc import Client, QueenError

STATUSES = {"no_responders": 503, "service_overloaded": 503, "unavailable": 503, "timeout": 504}
client = Client()


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with client:
        yield


app = FastAPI(lifespan=lifespan)


@app.exception_handler(QueenError)
async def report(request: Request, error: QueenError) -> Response:
    return Response(error.code, STATUSES.get(error.code, 502))


async def disconnected(request: Request) -> None:
    while (await request.receive())["type"] != "http.disconnect":
        pass


@app.get("/answer")
async def answer(question: str, request: Request) -> Response:
    call = asyncio.ensure_future(client.request("answers", question, timeout=60))
    left = asyncio.create_task(disconnected(request))
    try:
        await asyncio.wait([call, left], return_when=asyncio.FIRST_COMPLETED)
        return JSONResponse(call.result()) if call.done() else Response(status_code=499)
    finally:
        call.cancel()
        left.cancel()


@app.get("/spell", response_class=EventSourceResponse)
async def spell(word: str) -> AsyncIterator[ServerSentEvent]:
    try:
        async with aclosing(client.request_stream("spelling", word)) as letters:
            async for letter in letters:
                yield ServerSentEvent(data=letter)
        yield ServerSentEvent(event="end", data={})
    except QueenError as error:
        # The status has been sent already.
        yield ServerSentEvent(event="error", data=error.code)
