"""Keys that sites create themselves, and the organiser's certificates for these keys.

    site                         organiser
    key.pem.new stays here
    NAME.request.pem  ────────>  checks the name, signs
    key.pem, cert.pem <────────  NAME.pem

A request has the format PKCS #10 (RFC 2986). The request's common name is the client id, and
RabbitMQ uses this name as the user's name (``ssl_cert_login_from = common_name``). Keys are on the
curve P-256. An authority is a key and a certificate (PEM): Fluffle creates one, or the organiser
already has one. This module needs cryptography (fluffle[secure]).
"""

import datetime
import hashlib
import os
from collections.abc import Callable
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.asymmetric.types import CertificatePublicKeyTypes
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID

from fluffle.base.output_files import explain_os_errors
from fluffle.schemas import UserError
from fluffle.site.setup.file_writing import write_file
from fluffle.site.setup.folder import CERTIFICATE, KEY, NEW_KEY

AUTHORITY = "ca.pem"
AUTHORITY_KEY = "ca.key"
#: How long an authority is valid.
_AUTHORITY_DAYS = 3650
#: The clocks of two machines may differ by this much.
_SKEW = datetime.timedelta(hours=1)
_USAGES = (
    "digital_signature",
    "content_commitment",
    "key_encipherment",
    "data_encipherment",
    "key_agreement",
    "key_cert_sign",
    "crl_sign",
    "encipher_only",
    "decipher_only",
)


def make_authority(folder: Path) -> None:
    """Create the federation's certificate authority. Raises: UserError if there is one already."""
    for file in (AUTHORITY, AUTHORITY_KEY):
        if (folder / file).exists():
            raise UserError(
                f"{folder / file} already exists and was kept: all site certificates depend on "
                "it. Choose another folder."
            )
    key = ec.generate_private_key(ec.SECP256R1())
    name = _name("federation")
    made = (
        _builder(name, name, key.public_key(), _AUTHORITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_usage("key_cert_sign", "crl_sign"), critical=True)
        .sign(key, SHA256())
    )
    with explain_os_errors(f"create {folder}"):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    _write_key(folder / AUTHORITY_KEY, key)
    write_file(folder / AUTHORITY, made.public_bytes(Encoding.PEM).decode())


def make_request(folder: Path, name: str) -> Path:
    """Create a site's key, and a request that the organiser must sign."""
    key = ec.generate_private_key(ec.SECP256R1())
    made = x509.CertificateSigningRequestBuilder().subject_name(_name(name)).sign(key, SHA256())
    path = folder / f"{name}.request.pem"
    _write_key(folder / NEW_KEY, key)
    write_file(path, made.public_bytes(Encoding.PEM).decode())
    return path


def fingerprint(request: Path) -> str:
    """Returns the SHA-256 hash of the key in a certificate request. The organiser and the site
    compare this hash, for example by telephone.
    """
    key = _load(x509.load_pem_x509_csr, request, "a certificate request").public_key()
    form = PublicFormat.SubjectPublicKeyInfo
    return hashlib.sha256(key.public_bytes(Encoding.DER, form)).hexdigest()


def sign(name: str, request: Path, authority: Path, authority_key: Path, days: int) -> str:
    """Sign a request, and return the certificate (PEM). Raises: UserError if the names differ."""
    asked = _load(x509.load_pem_x509_csr, request, "a certificate request")
    if not asked.is_signature_valid:
        raise UserError(
            f"{request} was changed after the site had signed it. Ask the site for a new request."
        )
    _check_name(request, asked.subject, name)
    ca = _load(x509.load_pem_x509_certificate, authority, "a certificate")
    key = _load(lambda data: load_pem_private_key(data, None), authority_key, "an unencrypted key")
    if key.public_key() != ca.public_key():
        raise UserError(f"{authority_key} is not the key of {authority}")
    # Take only the name and the key from the request.
    made = (
        _builder(_name(name), ca.subject, asked.public_key(), days)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_usage("digital_signature"), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), critical=False)
        .sign(key, SHA256())  # type: ignore[arg-type]  # authorities use several kinds of keys
    )
    return made.public_bytes(Encoding.PEM).decode()


def is_of_site(name: str, content: bytes) -> bool:
    """Returns whether ``sign`` makes such a certificate for this site. Raises: ValueError."""
    made = x509.load_pem_x509_certificate(content)
    of_clients = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])
    return made.subject == _name(name) and any(one.value == of_clients for one in made.extensions)


def accept(folder: Path, name: str, certificate: Path) -> datetime.datetime:
    """Install a site's certificate and key; returns the time of expiry."""
    made = _load(x509.load_pem_x509_certificate, certificate, "a certificate")
    _check_name(certificate, made.subject, name)
    if made.not_valid_after_utc < datetime.datetime.now(datetime.UTC):
        raise UserError(f"{certificate} has expired")
    for path in (folder / NEW_KEY, folder / KEY):
        if not path.exists():
            continue
        key = _load(lambda data: load_pem_private_key(data, None), path, "an unencrypted key")
        if key.public_key() == made.public_key():
            # A process that connects between these two steps fails once and tries again.
            os.replace(path, folder / KEY)
            write_file(folder / f"{CERTIFICATE}.new", certificate.read_text())
            os.replace(folder / f"{CERTIFICATE}.new", folder / CERTIFICATE)
            return made.not_valid_after_utc
    raise UserError(
        f"{certificate} does not belong to the key in {folder}. The certificate was made for "
        "another request."
    )


def _builder(
    subject: x509.Name, issuer: x509.Name, key: CertificatePublicKeyTypes, days: int
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return x509.CertificateBuilder(
        issuer,
        subject,
        key,
        x509.random_serial_number(),
        now - _SKEW,
        now + datetime.timedelta(days=days),
    ).add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)


def _name(common: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, common)])


def _check_name(file: Path, subject: x509.Name, name: str) -> None:
    names = [one.value for one in subject.get_attributes_for_oid(x509.NameOID.COMMON_NAME)]
    if names != [name]:
        raise UserError(f"{file} is for {', '.join(map(repr, names))}, not for {name!r}")


def _usage(*what: str) -> x509.KeyUsage:
    return x509.KeyUsage(**{one: one in what for one in _USAGES})


def _write_key(path: Path, key: ec.EllipticCurvePrivateKey) -> None:
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    write_file(path, pem.decode(), private=True)


def _load[T](load: Callable[[bytes], T], path: Path, what: str) -> T:
    try:
        with explain_os_errors(f"read {path}"):
            return load(path.read_bytes())
    except ValueError, TypeError:
        raise UserError(f"{path} is not {what} (PEM)") from None
