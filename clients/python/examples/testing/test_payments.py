from queen_rpc import Job


def pay(job):
    job.put("orders", job.partition, "paid", ttl=3600)
    job.push("receipts", job.payload)


def test_payment_sends_a_receipt():
    job = Job({"cents": 450}, partition="order-7")
    pay(job)
    assert job.writes == [
        {"op": "put", "namespace": "orders", "key": "order-7", "value": "paid", "ttl": 3600},
        {"op": "push", "queue": "receipts", "payload": {"cents": 450}},
    ]
