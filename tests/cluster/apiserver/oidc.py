"""An OIDC issuer on loopback."""

import base64
import json
import time
from collections.abc import Callable
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from harness.servers import Servers


def encode(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()


def provider(servers: Servers, **usual: Any) -> tuple[str, Callable[..., str]]:
    """An OIDC issuer's URL, and a function that makes its ID tokens with the `usual` claims."""
    key = rsa.generate_private_key(65537, 2048)
    modulus = encode(key.public_key().public_numbers().n.to_bytes(256, "big"))

    def answer(request: Any, _: Any) -> dict[str, Any]:
        if request.path == "/keys":
            return {"keys": [{"kty": "RSA", "kid": "1", "n": modulus, "e": "AQAB"}]}
        return {"issuer": issuer, "jwks_uri": f"{issuer}/keys"}

    def token(signer: rsa.RSAPrivateKey = key, **changed: Any) -> str:
        claims = dict(iss=issuer, exp=int(time.time()) + 600) | usual | changed
        signed = ".".join(
            encode(json.dumps(part).encode()) for part in [{"alg": "RS256", "kid": "1"}, claims]
        )
        return f"{signed}.{encode(signer.sign(signed.encode(), padding.PKCS1v15(), hashes.SHA256()))}"

    issuer = f"https://127.0.0.1:{servers.https(answer)}"
    return issuer, token
