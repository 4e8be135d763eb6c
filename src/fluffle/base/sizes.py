"""Readable sizes in bytes. MB is 10^6 bytes in every text; limits in MiB are named MiB."""

MB = 10**6
GB = 10**9
#: The unit of RabbitMQ's limits and of our buffers.
MIB = 2**20

_UNITS = ((1e18, "EB"), (1e15, "PB"), (1e12, "TB"), (1e9, "GB"), (1e6, "MB"), (1e3, "kB"))
#: From this share of a unit on, a size is written in this unit: 999,600 bytes are 1.00 MB.
_ROUNDED_UP = 0.9995


def bytes_unit(most: float) -> tuple[float, str]:
    """Returns a unit for sizes up to ``most`` bytes, such as ``(1e6, "MB")``."""
    return next(((by, name) for by, name in _UNITS if most >= by * _ROUNDED_UP), (1.0, "bytes"))


def human_bytes(size: float) -> str:
    """Returns a size as text with three digits and a decimal unit, for example ``44.7 MB``."""
    by, name = bytes_unit(size)
    return f"{size / by:.3g} {name}"
