"""Masks for secure aggregation: a client hides its update behind random numbers.

A client rounds its values x_i to whole numbers with the scale s. The client also adds random
numbers r_i, the *mask*, which it computes from a new random seed::

    y_i = (round(s x_i) + r_i) mod 2^32,   r = ChaCha20(seed), as 32-bit little-endian words

The client sends y_i and a *seal*: the seed, encrypted so that only the helper can read it. The
encryption is HPKE(seed; info), RFC 9180 base mode with X25519, HKDF-SHA256 and ChaCha20-Poly1305.
``info`` names the run, the update, its client, the number of values, and two rules: how many
clients a sum must have, and how large a weight may be. The helper can open the seal only for this
update and these rules.

The aggregator adds the masked updates with the weights w, which are whole numbers. The helper adds
the masks with the same weights. The aggregator subtracts the helper's sum from its own::

    sum_k w_k y_k - sum_k w_k r_k = sum_k w_k round(s x_k)   mod 2^32

The result is exact if the right side is within ±2^31 (``scale_of`` in
``tables/secure_aggregation.py``). The helper also adds a small random number to each value, the
``mask_sum_noise``. Without this noise, the last digits of a sum could reveal a single
update.

If a client has a signing key, the seal also contains an Ed25519 signature (RFC 8032) of the
helper's key, the seed and ``info``. With the client's public key, the helper can then verify who
made the update.

All cryptography is from the library ``cryptography``. Fluffle itself defines only the order of the
bytes in a seal.
"""

import hashlib
import hmac
import os
from collections.abc import Mapping, Sequence
from importlib import import_module
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from fluffle.base.errors import UserError, requires_extra
from fluffle.schemas.errors import DecodeError
from fluffle.schemas.tensors import Spec, Tensors, is_float, without_received

Words = NDArray[np.uint32]

SEED_BYTES = 32
#: The length of a seal: an ephemeral public key, the encrypted seed, and the tag.
SEAL_BYTES = 32 + SEED_BYTES + 16
SIGNATURE_BYTES = 64
#: The length of a seal that also contains a signature.
SIGNED_SEAL_BYTES = SEAL_BYTES + SIGNATURE_BYTES
#: The names of a masked update's tensors.
WORDS = "masked/words"
SEAL = "masked/seal"
#: How many keystream words are in memory at once: few enough to fit into a core's cache.
_BLOCK = 2**16


class Member(NamedTuple):
    """One of the updates that the aggregator asks the helper to unmask together."""

    update_id: str
    client: str
    weight: int
    seal: bytes


class Sealed(NamedTuple):
    """The facts that a client seals together with its mask: the run, the number of masked values,
    the smallest number of clients in a sum, and the largest weight. The aggregator cannot change
    sealed facts.
    """

    run_id: str
    words: int
    min_clients: int
    max_weight: int


def require_cryptography() -> None:
    """Raises: UserError if the library is missing or too old."""
    _crypto("primitives.hpke")


def public_key(private: bytes) -> str:
    """Returns the public key that belongs to this private key, as hexadecimal text."""
    return bytes(_private(private).public_key().public_bytes_raw()).hex()


def masked_names(tensors: Mapping[str, Any]) -> list[str]:
    """Returns the names of the masked tensors, in the order in which they are joined."""
    return sorted(name for name, array in without_received(tensors).items() if is_float(array))


def masked_spec(model: Mapping[str, Any], signed: bool = False) -> Spec:
    """Returns the names, dtypes and shapes of a masked update of this model."""
    words = sum(model[name].size for name in masked_names(model))
    seal_bytes = SIGNED_SEAL_BYTES if signed else SEAL_BYTES
    return {WORDS: ("uint32", (words,)), SEAL: ("uint8", (seal_bytes,))}


def mask(words: Words, key: str, about: bytes, signing_key: bytes | None = None) -> Tensors:
    """Hide the values of an update behind a random mask, in place. Returns the hidden values, and
    the seed of the mask, which only the helper can decrypt.

    words: the result of ``to_fixed_point``. key: the helper's public key. about: the result of
    ``info``.
    signing_key: the client's private key, if the client signs.
    """
    seed = os.urandom(SEED_BYTES)
    add_mask(words, seed, 1)
    signature = b"" if signing_key is None else sign(seed, signing_key, key, about)
    return {WORDS: words, SEAL: np.frombuffer(seal(seed + signature, key, about), np.uint8)}


def check_value_range(tensors: Tensors, most: float) -> None:
    """Raises: UserError if a value is too large for sums, or not finite."""
    for name in masked_names(tensors):
        if not float(np.abs(tensors[name]).max(initial=0.0)) <= most:  # NaN, too
            # The aggregator receives this text, so it must not contain the value.
            raise UserError(
                f"{name} has a value beyond secure_aggregation.max_value = {most:g}: increase "
                "that limit, or clip updates"
            )


def to_fixed_point(tensors: Tensors, scale: float, most: float) -> Words:
    """Returns all values as one vector, round(scale x) mod 2^32.

    Raises: as ``check_value_range``.
    """
    check_value_range(tensors, most)
    parts = [np.zeros(0, np.uint32)]
    for name in masked_names(tensors):
        values = np.asarray(tensors[name], np.float64).reshape(-1)
        parts.append(np.rint(values * scale).astype(np.int64).astype(np.uint32))
    return np.concatenate(parts)


def from_fixed_point(
    words: Words, like: Mapping[str, Any], scale: float
) -> dict[str, NDArray[np.float64]]:
    """Convert whole numbers back into tensors: the reverse of ``to_fixed_point``, except for
    rounding.
    """
    values = words.view(np.int32) / scale
    found = {}
    at = 0
    for name in masked_names(like):
        size = like[name].size
        found[name] = values[at : at + size].reshape(like[name].shape)
        at += size
    return found


def add_words(total: Words, words: Words, weight: int) -> None:
    """Add the words, multiplied by the weight, to ``total`` in place, mod 2^32."""
    total += words if weight == 1 else words * np.uint32(weight)


def add_mask(total: Words, seed: bytes, weight: int) -> None:
    """Add the mask of this seed, multiplied by the weight, to ``total`` in place, mod 2^32."""
    ciphers = _crypto("primitives.ciphers")
    chacha = ciphers.algorithms.ChaCha20(seed, bytes(16))
    stream = ciphers.Cipher(chacha, mode=None).encryptor()
    zeros = bytes(4 * min(_BLOCK, total.size))
    words = np.empty(len(zeros) // 4, "<u4")
    for start in range(0, total.size, _BLOCK):
        part = total[start : start + _BLOCK]
        some = words[: part.size]
        stream.update_into(memoryview(zeros)[: some.nbytes], some.view(np.uint8))
        if weight != 1:
            some *= np.uint32(weight)
        part += some


def mask_sum(
    members: Sequence[Member],
    sealed: Sealed,
    private: bytes,
    signers: Mapping[str, str] | None = None,
) -> Words:
    """Returns the weighted sum of the masks of these updates, sum_k w_k r_k mod 2^32.

    signers: the public signing key of each allowed client; None if clients do not sign.

    Raises: DecodeError if another client made the seal of an update, or if the seal belongs to
    another run or another update.
    """
    seeds = []
    for member in members:
        about = seal_context(sealed, member.update_id, member.client)
        try:
            opened = unseal(member.seal, private, about)
            if signers is not None:
                check_signature(opened, signers.get(member.client), public_key(private), about)
        except DecodeError as error:
            raise DecodeError(f"update {member.update_id}: {error}") from None
        seeds.append(opened[:SEED_BYTES])
    total = np.zeros(sealed.words, np.uint32)
    for seed, member in zip(seeds, members, strict=True):
        add_mask(total, seed, member.weight)
    return total


def mask_sum_noise(size: int, key: bytes, about: str, max_weight: int) -> Words:
    """Returns the small random numbers that the helper adds to the sum of the masks.

    key: a secret of the helper. about: identifies the updates in the sum.

    Each number can have ``max_weight`` different values, which lie around 0. Without these random
    numbers, a sum could reveal one update. If the weights of all other updates were multiples of m,
    the sum mod m would depend only on this update. The same updates always get the same numbers, so
    a request that is repeated reveals nothing more.
    """
    seed = hmac.digest(key, f"fluffle secure aggregation blur 1\n{about}".encode(), "sha256")
    words = np.zeros(size, np.uint32)
    add_mask(words, seed, 1)
    words %= np.uint32(max_weight)
    words -= np.uint32(max_weight // 2)
    return words


def seal_context(sealed: Sealed, update_id: str, client: str) -> bytes:
    """Returns the facts for which a seal is valid, as text. No fact contains a line break."""
    parts = ("fluffle secure aggregation 1", *map(str, sealed), update_id, client)
    return "\n".join(parts).encode()


def seal(seed: bytes, key: str, info: bytes) -> bytes:
    """Encrypt the seed of a mask so that only the owner of this public key can read it. Returns
    ``SEAL_BYTES`` bytes.
    """
    x25519 = _crypto("primitives.asymmetric.x25519")
    public = x25519.X25519PublicKey.from_public_bytes(bytes.fromhex(key))
    return bytes(_suite().encrypt(seed, public, info))


def unseal(sealed: bytes, private: bytes, info: bytes) -> bytes:
    """Decrypt a seal; returns the seed, and the signature if there is one.

    Raises: DecodeError if the seal was made for another key or another ``info``.
    """
    try:
        seed = bytes(_suite().decrypt(sealed, _private(private), info))
    except Exception as error:  # InvalidTag, or an error for a hostile public key
        raise DecodeError(f"a mask's seed cannot be decrypted ({type(error).__name__})") from None
    if len(seed) not in (SEED_BYTES, SEED_BYTES + SIGNATURE_BYTES):
        raise DecodeError(f"a mask's seed has {len(seed)} bytes, not {SEED_BYTES}")
    return seed


def signer_key(signing_key: bytes) -> str:
    """Returns the public key of a private signing key (32 bytes), as 64 hexadecimal digits."""
    return bytes(_signer(signing_key).public_key().public_bytes_raw()).hex()


def sign(seed: bytes, signing_key: bytes, key: str, info: bytes) -> bytes:
    """Returns the client's signature of the seed, the helper's key and ``info`` together."""
    return bytes(_signer(signing_key).sign(_signed_payload(seed, key, info)))


def check_signature(opened: bytes, signer: str | None, key: str, info: bytes) -> None:
    """Raises: DecodeError if the signature is missing, or was not made with this client's key."""
    seed = opened[:SEED_BYTES]
    signature = opened[SEED_BYTES:]
    if signer is None:
        raise DecodeError("the client's signing key is not known")
    if not signature:
        raise DecodeError("the update is not signed")
    ed25519 = _crypto("primitives.asymmetric.ed25519")
    public = ed25519.Ed25519PublicKey.from_public_bytes(bytes.fromhex(signer))
    try:
        public.verify(signature, _signed_payload(seed, key, info))
    except Exception:  # InvalidSignature; the library is imported late
        raise DecodeError("the update was signed with the key of another client") from None


def _signed_payload(seed: bytes, key: str, info: bytes) -> bytes:
    return b"fluffle secure aggregation signature 1\n" + bytes.fromhex(key) + seed + info


def _signer(signing_key: bytes) -> Any:
    ed25519 = _crypto("primitives.asymmetric.ed25519")
    return ed25519.Ed25519PrivateKey.from_private_bytes(signing_key)


def set_digest(run_id: str, words: int, members: Sequence[Member]) -> str:
    """Returns a hash of these updates, their weights and their seals. Their order has no effect."""
    digest = hashlib.sha256(f"{run_id}\n{words}\n".encode())
    for update_id, client, weight, sealed in sorted(members):
        digest.update(f"{update_id}\n{client}\n{weight}\n{sealed.hex()}\n".encode())
    return digest.hexdigest()


def _suite() -> Any:
    hpke = _crypto("primitives.hpke")
    return hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)


def _private(private: bytes) -> Any:
    return _crypto("primitives.asymmetric.x25519").X25519PrivateKey.from_private_bytes(private)


def _crypto(module: str) -> Any:
    """Returns a module of cryptography, which only secure aggregation needs."""
    with requires_extra("secure", "secure_aggregation needs the library cryptography, with HPKE"):
        return import_module(f"cryptography.hazmat.{module}")
