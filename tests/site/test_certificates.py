"""A key that is made at the site, and a certificate that goes with it and with nothing else."""

import stat
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509.verification import PolicyBuilder, Store
from typer.testing import CliRunner

from fluffle.commands.app import app
from fluffle.schemas import UserError
from fluffle.site.setup.folder import SiteFolder
from fluffle.site.setup.invitation import Invitation
from tests.cli import says


def refused(*words: object) -> str:
    done = CliRunner().invoke(app, [str(word) for word in words])
    assert isinstance(done.exception, UserError), done.output
    return str(done.exception)


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    """A site that was invited without a password, and an authority beside it."""
    says(
        *("site", "invite", "lab-1", "--certificate", "--out", tmp_path / "lab-1.json"),
        *("--broker", "amqps://broker.example.org/%2F"),
    )
    says("site", "init", tmp_path / "lab-1.json", tmp_path / "site")
    says("site", "authority", tmp_path / "authority")
    return tmp_path / "site"


def signed(folder: Path, name: str = "lab-1", request: str = "lab-1.request.pem") -> Path:
    out, authority = folder.parent / f"{name}.pem", folder.parent / "authority"
    says(
        *("site", "sign", name, folder / request, "--out", out),
        *("--ca", authority / "ca.pem", "--ca-key", authority / "ca.key"),
    )
    return out


def test_nothing_secret_travels_either_way(folder: Path) -> None:
    # Given an invitation, a request and the certificate that answers it
    root = folder.parent
    certificate = signed(folder)
    key = (folder / "key.pem.new").read_text()
    # Then no file that is sent has the key or a password, and only the site can read its key
    assert Invitation.read(root / "lab-1.json").password == ""
    for sent in (root / "lab-1.json", folder / "lab-1.request.pem", certificate):
        assert "PRIVATE KEY" not in sent.read_text()
        assert key.splitlines()[1] not in sent.read_text()
    assert stat.S_IMODE((folder / "key.pem.new").stat().st_mode) == 0o600
    assert stat.S_IMODE((root / "authority" / "ca.key").stat().st_mode) == 0o600
    # And before the certificate is there the site says what it waits for
    with pytest.raises(UserError, match="has no certificate yet"):
        _ = SiteFolder.read(folder).url
    # When it is accepted, the site connects with both and without a password
    assert "valid until" in says("site", "accept", folder, certificate)
    url = SiteFolder.read(folder).url
    assert "certfile=" in url
    assert "keyfile=" in url
    assert "password" not in url
    assert not (folder / "key.pem.new").exists()


def test_a_certificate_is_a_clients_and_the_authority_vouches_for_it(folder: Path) -> None:
    made = x509.load_pem_x509_certificate(signed(folder).read_bytes())
    ca = x509.load_pem_x509_certificate((folder.parent / "authority" / "ca.pem").read_bytes())
    key = load_pem_private_key((folder / "key.pem.new").read_bytes(), None)
    assert made.public_key() == key.public_key()
    made.verify_directly_issued_by(ca)
    usage = made.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    assert list(usage) == [x509.oid.ExtendedKeyUsageOID.CLIENT_AUTH]
    assert not made.extensions.get_extension_for_class(x509.BasicConstraints).value.ca
    assert PolicyBuilder().store(Store([ca])).build_client_verifier() is not None


def test_another_key_is_taken_up_when_its_certificate_comes(folder: Path) -> None:
    # Given a site with a key and its certificate
    says("site", "accept", folder, signed(folder))
    before = (folder / "key.pem").read_text(), (folder / "cert.pem").read_text()
    # When it asks for another
    says("site", "request", folder)
    # Then it goes on with the first until the answer is there
    assert (folder / "key.pem").read_text() == before[0]
    assert "certfile=" in SiteFolder.read(folder).url
    says("site", "accept", folder, signed(folder))
    assert (folder / "key.pem").read_text() != before[0]
    assert (folder / "cert.pem").read_text() != before[1]


def test_what_is_not_this_sites_is_neither_signed_nor_accepted(folder: Path) -> None:
    root = folder.parent
    authority = ["--ca", root / "authority" / "ca.pem", "--ca-key", root / "authority" / "ca.key"]
    request = folder / "lab-1.request.pem"
    # A request of another name, of a role, one that was changed, and what is none
    assert "is for 'lab-1', not for 'lab-2'" in refused(
        "site", "sign", "lab-2", request, *authority
    )
    assert "it is the name of a role" in refused("site", "sign", "aggregator", request, *authority)
    assert "is not a certificate request" in refused(
        "site", "sign", "lab-1", root / "lab-1.json", *authority
    )
    # An authority whose key is another's, and one that is there already
    says("site", "authority", root / "other")
    mixed = ["--ca", root / "authority" / "ca.pem", "--ca-key", root / "other" / "ca.key"]
    assert "is not the key of" in refused("site", "sign", "lab-1", request, *mixed)
    assert "already exists" in refused("site", "authority", root / "other")
    # A certificate of an older request, and one of another site
    first = signed(folder)
    says("site", "request", folder)
    assert "made for another request" in refused("site", "accept", folder, first)
    says(
        *("site", "invite", "lab-2", "--certificate", "--out", root / "lab-2.json"),
        *("--broker", "amqps://broker.example.org/%2F"),
    )
    says("site", "init", root / "lab-2.json", root / "two")
    second = signed(root / "two", "lab-2", "lab-2.request.pem")
    assert "is for 'lab-2', not for 'lab-1'" in refused("site", "accept", folder, second)
    assert not (folder / "cert.pem").exists()


@pytest.mark.parametrize(
    ("words", "why"),
    [
        (["--certificate", "--broker", "amqp://h/"], "that begins with amqps://"),
        (["--certificate", "--broker", "amqps://h/", "--redraw"], "remove PASSWORDS"),
        (["--broker", "amqps://h/"], "The argument PASSWORDS is missing. Name a folder"),
    ],
)
def test_an_invitation_that_cannot_be_is_refused(words: list[str], why: str) -> None:
    assert why in refused("site", "invite", "lab-1", *words)


def test_nobody_is_invited_by_the_name_of_a_role(tmp_path: Path) -> None:
    # Its rights on the broker would be replaced by a site's
    assert "it is the name of a role" in refused(
        "site", "invite", "aggregator", tmp_path / "p", "--broker", "amqps://h/"
    )
