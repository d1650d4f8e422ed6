"""A worker of transfers.py. transfer_worker.mjs does the same."""

import asyncio

from queen_rpc import Client

client = Client()


async def apply(job):
    transfer = job.payload
    account = await client.kv.get("accounts", job.partition, {"balance": 0, "entries": 0})
    is_debit = job.partition == transfer["from"]
    balance = account["balance"] + (-transfer["amount"] if is_debit else transfer["amount"])
    job.put("accounts", job.partition, {"balance": balance, "entries": account["entries"] + 1}, ttl=86_400)
    job.push("ledger", {"id": transfer["id"], "language": "python"}, partition=job.partition)
    if is_debit:
        job.push("transfers", transfer, partition=transfer["to"])


async def main():
    await client.work("transfers", apply, concurrency=4, lease=2)
    await client.run()


asyncio.run(main())
