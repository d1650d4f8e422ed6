"""A Python worker. It validates a cart, and calls another service for the cost of shipping."""

import asyncio
from typing import Literal

from common import PRODUCTS
from pydantic import BaseModel, Field
from queen_rpc import ApplicationError, Client

client = Client()


class Cart(BaseModel):
    item: str
    count: int = Field(ge=1, le=10)
    country: Literal["DE", "JP", "US"]


async def quote(cart: Cart):
    if cart.item not in PRODUCTS:
        raise ApplicationError("unknown_item", "We do not sell that.")
    shipping = await client.request("shipping", cart)  # Inherits the deadline of this call.
    return {**cart.model_dump(), "total": cart.count * PRODUCTS[cart.item]["cents"] + shipping["cents"]}


async def main():
    await client.serve("quotes", quote, concurrency=4)
    await client.run()


asyncio.run(main())
