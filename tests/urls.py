"""A broker's URL with another user or another port in it."""

from collections.abc import Sequence
from urllib.parse import urlsplit


def as_user(url: str, name: str, password: str = "secret") -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=f"{name}:{password}@{parts.hostname}:{parts.port}").geturl()


def at_port(url: str, port: int) -> str:
    parts = urlsplit(url)
    return parts._replace(netloc=f"{parts.username}:{parts.password}@127.0.0.1:{port}").geturl()


def together(urls: Sequence[str]) -> str:
    """One URL, with the hosts of all."""
    first = urlsplit(urls[0])
    user = first.netloc.rpartition("@")[0]
    hosts = ",".join(urlsplit(url).netloc.rpartition("@")[2] for url in urls)
    return first._replace(netloc=f"{user}@{hosts}").geturl()


def user_of(url: str) -> str:
    return str(urlsplit(url).username)
