"""An OIDC issuer on loopback."""

import base64
import json
import os
import time
from collections.abc import Callable
from typing import Any

from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa, utils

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


class RotatingProvider:
    """An issuer that signs each token with a new P-521 key. `fetches` counts the requests for its keys."""

    def __init__(self, servers: Servers) -> None:
        self.keys: list[dict[str, str]] = []
        self.fetches = 0
        self.issuer = f"https://127.0.0.1:{servers.https(self._answer)}"
        self.token()

    def _answer(self, request: Any, _: Any) -> dict[str, Any]:
        if request.path != "/keys":
            return {"issuer": self.issuer, "jwks_uri": f"{self.issuer}/keys"}
        self.fetches += 1
        return {"keys": self.keys}

    def token(self, publish: bool = True) -> str:
        key, name = ec.generate_private_key(ec.SECP521R1()), os.urandom(8).hex()
        point = key.public_key().public_numbers()
        x, y = (encode(it.to_bytes(66, "big")) for it in (point.x, point.y))
        if publish:
            self.keys = [{"kty": "EC", "crv": "P-521", "kid": name, "x": x, "y": y}]
        claims = {"iss": self.issuer, "exp": int(time.time()) + 600, "aud": "k8s", "sub": "ann"}
        signed = ".".join(encode(json.dumps(it).encode()) for it in [{"alg": "ES512", "kid": name}, claims])
        parts = utils.decode_dss_signature(key.sign(signed.encode(), ec.ECDSA(hashes.SHA512())))
        return f"{signed}.{encode(b''.join(it.to_bytes(66, 'big') for it in parts))}"
