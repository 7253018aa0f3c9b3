"""Keys and tokens like those of Kubernetes' service accounts."""

import json
from typing import Any

import jwt
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from jwt.algorithms import ECAlgorithm, RSAAlgorithm

from raftkv.server.auth.access_file import TokenRules

ISSUER = "https://kubernetes.default.svc.cluster.local"
AUDIENCE = "raftkv.io/shop/demo"
CHECKOUT = "system:serviceaccount:shop:checkout"

NOW = 1_800_000_000.0

RSA = rsa.generate_private_key(65537, 2048)
EC = ec.generate_private_key(ec.SECP256R1())


def jwks(**keys: Any) -> dict[str, Any]:
    """Return the keys in the format of `/openid/v1/jwks`."""
    listed = []
    for name, key in keys.items():
        public = key.public_key()
        kind, algorithm = (
            (RSAAlgorithm, "RS256")
            if isinstance(public, rsa.RSAPublicKey)
            else (ECAlgorithm, "ES256")
        )
        value = json.loads(kind.to_jwk(public))
        value.pop("key_ops", None)
        listed.append({**value, "kid": name, "alg": algorithm, "use": "sig"})
    return {"keys": listed}


def token(
    key: Any = RSA, kid: str | None = "first", algorithm: str = "RS256", **claims: Any
) -> str:
    """Return a signed token. Claims that are None are omitted."""
    fields = {
        "iss": ISSUER, "aud": [AUDIENCE], "sub": CHECKOUT,
        "iat": NOW - 60, "nbf": NOW - 60, "exp": NOW + 3540, **claims,
    }  # fmt: skip
    given = {name: value for name, value in fields.items() if value is not None}
    headers = {} if kid is None else {"kid": kid}
    return jwt.encode(given, jwt.Key.load(key, algorithm), headers=headers)


RULES = TokenRules(ISSUER, AUDIENCE, jwks(first=RSA, second=EC))
