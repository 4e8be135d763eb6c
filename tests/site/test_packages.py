"""A study's packages, from the organiser's file to the person who approves."""

import json
from importlib.metadata import version
from pathlib import Path

import pytest

from fluffle.broker import Envelope
from fluffle.broker.rabbitmq.amqp import message_properties
from fluffle.organiser.studies.proposals import packages_to_name
from fluffle.schemas.study.proposals import Proposal
from fluffle.site.studies.store import StudyStore
from tests.cli import says
from tests.site.proposals import proposed, tasks  # noqa: F401

FILE = """\
# What the task needs
--extra-index-url https://me:secret@packages.example.org/simple
numpy>=1.26  # arrays
Pika == 1.4.4 \\
    --hash=sha256:00

ward-tools @ https://me:secret@example.org/ward_tools.whl#sha256=00
colorama; sys_platform == "win32"
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_file_as_people_save_it_names_packages_and_no_address(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, encoding: str, newline: str
) -> None:
    (tmp_path / "requirements.txt").write_text(FILE, encoding=encoding, newline=newline)
    named = ("numpy>=1.26", "Pika==1.4.4", "ward-tools", 'colorama; sys_platform == "win32"')
    assert packages_to_name(tmp_path) == named
    assert not caplog.messages


def test_what_a_proposal_cannot_name_is_said(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    assert packages_to_name(tmp_path) == ()
    (tmp_path / "requirements.txt").write_text("-r more.txt\ngit+https://me:secret@host/x\nnumpy\n")
    assert packages_to_name(tmp_path) == ("numpy",)
    assert "'-r more.txt' names no package" in caplog.text
    assert "secret" not in caplog.text
    (tmp_path / "requirements.txt").write_text("".join(f"p{n}==1.0\n" for n in range(1000)))
    assert packages_to_name(tmp_path) == ()
    assert "are too many" in caplog.text


@pytest.mark.usefixtures("tasks")
def test_the_longest_list_arrives_and_the_body_is_what_earlier_sites_read() -> None:
    Path("centre/requirements.txt").write_text("".join(f"p{n:03}==1.0.0\n" for n in range(530)))
    plain = Proposal(study=proposed(), sites=("lab-1",), sent_at=1.0, trainings=3, seed=4)
    proposal = plain.model_copy(update={"packages": packages_to_name(Path("centre"))})
    assert len(proposal.packages) == 530
    sent = Envelope.of_letter(proposal)
    arrived = message_properties.envelope(
        message_properties.properties(sent, user=None), bytes(sent.body)
    )
    assert Proposal.of(arrived) == proposal
    assert set(json.loads(proposal.body())) == {"study", "sites", "sent_at"}


@pytest.mark.usefixtures("tasks")
def test_a_site_sees_what_it_lacks_before_it_approves() -> None:
    study = proposed()
    assert "packages" not in says("site", "studies", "site", study.sha256)
    packages = ("numpy>=1", "pika<1", "ward-tools", "x; python_version < '3'", "\x1b[2J")
    StudyStore(Path("site")).keep(study, packages=packages)
    shown = says("site", "studies", "site", study.sha256)
    assert "numpy>=1: ok" in shown
    assert f"pika<1: {version('pika')} is installed" in shown
    assert "ward-tools: not installed" in shown
    assert "\\x1b[2J: not understood" in shown
    approved = says("site", "approve", "site", study.sha256, "--data", "data")
    assert "The site lacks pika<1, ward-tools, \\x1b[2J." in approved
    # A corrected list needs no new approval
    StudyStore(Path("site")).keep(study, packages=("numpy",))
    (kept,) = StudyStore(Path("site")).all()
    assert (kept.state, kept.packages) == ("approved", ("numpy",))
