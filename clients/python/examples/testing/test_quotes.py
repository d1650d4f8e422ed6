import pytest
from queen_rpc import QueenError


def test_quote(client):
    client.serve("quotes", lambda order: 3 * order["count"], concurrency=1)
    assert client.request("quotes", {"count": 2}) == 6


def test_missing_service(client):
    with pytest.raises(QueenError, match="no_responders"):
        client.request("quotes", {"count": 2}, timeout=4)
