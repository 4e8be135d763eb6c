"""OAuth 2 tokens made for a test, and a server that takes them."""

import base64
import json
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import padding, rsa

from tests.node import Node

#: Within the federations of a test: everything.
EVERYTHING = ("configure:*/*", "write:*/*", "read:*/*")
_KEY_ID = "site-tokens"


class Issuer:
    """Whoever issues tokens, with a signing key that is its own."""

    def __init__(self) -> None:
        self._key = rsa.generate_private_key(public_exponent=65537, key_size=2048)

    @property
    def public_key(self) -> bytes:
        """PEM."""
        return self._key.public_key().public_bytes(
            serialization.Encoding.PEM, serialization.PublicFormat.SubjectPublicKeyInfo
        )

    def token(
        self, user: str | None, life_s: float, scopes: Sequence[str] = EVERYTHING, **claims: object
    ) -> str:
        """A signed one (RFC 7515, RS256); ``user`` is its ``sub``."""
        now = int(time.time())
        head = {"alg": "RS256", "typ": "JWT", "kid": _KEY_ID}
        said = {
            "aud": ["rabbitmq"],
            "scope": [f"rabbitmq.{scope}" for scope in scopes],
            "iat": now,
            "exp": now + int(life_s),
            **({"sub": user} if user else {}),
            **claims,
        }
        text = ".".join(_written(json.dumps(part).encode()) for part in (head, said))
        signature = self._key.sign(text.encode(), padding.PKCS1v15(), hashes.SHA256())
        return f"{text}.{_written(signature)}"

    def renew(self, file: Path, token: str) -> None:
        """Into its file, at once as a whole."""
        new = file.with_name(f"{file.name}.new")
        new.write_text(token)
        new.replace(file)


class TokenNode(Node):
    """A server that takes an issuer's tokens, and its own user's password."""

    def __init__(self, issuer: Issuer, key: Path) -> None:
        """key: a file for the issuer's public key, which the server reads."""
        key.write_bytes(issuer.public_key)
        super().__init__(
            settings={
                "auth_backends.1": "rabbit_auth_backend_oauth2",
                "auth_backends.2": "rabbit_auth_backend_internal",
                "auth_oauth2.resource_server_id": "rabbitmq",
                "auth_oauth2.default_key": _KEY_ID,
                f"auth_oauth2.signing_keys.{_KEY_ID}": str(key),
            },
            plugins=["rabbitmq_auth_backend_oauth2"],
        )

    def url_of(self, user: str) -> str:
        """Without a password."""
        return f"amqp://{user}@{self.host}:{self.tcp_port}/%2F"


@contextmanager
def all_along(action: Callable[[], None], every_s: float) -> Iterator[None]:
    """Does it now, and so often beside the test, which may be slow."""
    over = threading.Event()

    def go() -> None:
        while not over.wait(every_s):
            action()

    action()
    thread = threading.Thread(target=go)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def _written(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).rstrip(b"=").decode()
