"""JSON Web Tokens."""

import base64
import hmac
import json
import time


def token(secret: str, /, **claims: object) -> str:
    """Signs the claims with HS256. The token expires in an hour, unless they include `exp`."""
    claims.setdefault("exp", int(time.time()) + 3600)
    signed = _encode(b'{"alg":"HS256","typ":"JWT"}') + b"." + _encode(json.dumps(claims).encode())
    return (signed + b"." + _encode(hmac.digest(secret.encode(), signed, "sha256"))).decode()


def _encode(data: bytes) -> bytes:
    return base64.urlsafe_b64encode(data).rstrip(b"=")
