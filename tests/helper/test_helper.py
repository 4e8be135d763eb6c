"""The helper: what it answers, what it refuses, and that no crash makes it answer twice."""

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.helper.ledger import HelperLedger
from fluffle.helper.service import check_helper_key, own_helper, serve_in_thread
from fluffle.schemas import Experiment, Masks, RunStamp, UnmaskRequest, UserError, encode
from fluffle.schemas.secure_masks import (
    Member,
    Sealed,
    mask_sum,
    mask_sum_noise,
    seal,
    seal_context,
    set_digest,
    sign,
    signer_key,
)
from fluffle.schemas.wire.protocol import Mismatch
from tests.helper.helped import EXPERIMENT, EXPERIMENT_TABLES, Helped

WORDS = 7
RUN = RunStamp(run_id="ward-1", run_started=1, epoch=1)


@pytest.fixture
def helped(tmp_path: Path) -> Iterator[Helped]:
    made = Helped(tmp_path)
    yield made
    made.helper.close()


def member(key: str, turn: int, weight: int = 1, run_id: str = "ward-1", fewest: int = 3) -> Member:
    update_id, client = f"{run_id}:{turn}:{turn % 10}", str(turn % 10)
    sealed = Sealed(run_id, WORDS, fewest, 4)
    seed = turn.to_bytes(32, "big")
    return Member(
        update_id, client, weight, seal(seed, key, seal_context(sealed, update_id, client))
    )


def members(key: str, *turns: int) -> list[Member]:
    return [member(key, turn, 1 + turn % 4) for turn in turns]


def asked(members: list[Member], run: RunStamp = RUN, words: int = WORDS) -> UnmaskRequest:
    return UnmaskRequest.of(run, 1, words, members)


def test_the_masks_of_a_set_are_summed_and_a_set_asked_again_is_answered_the_same(
    helped: Helped, tmp_path: Path
) -> None:
    # Given a set of three
    key = helped.helper.public_key
    three = members(key, 1, 2, 3)

    # When it is asked for, again by a later leader in another order, and again after a restart
    first = helped.ask(asked(three))
    again = helped.ask(asked(three[::-1], RUN.model_copy(update={"epoch": 2})))
    helped.helper.close()
    restarted = Helped(tmp_path)
    assert restarted.helper.public_key == key
    after = restarted.ask(asked(three))
    restarted.helper.close()

    # Then each time the answer is the weighted sum of these masks, with the same blur
    with closing(HelperLedger(tmp_path)) as ledger:
        expected = mask_sum(three, Sealed("ward-1", WORDS, 3, 4), ledger.private)
        about = set_digest("ward-1", WORDS, [one._replace(seal=b"") for one in three])
        expected += mask_sum_noise(WORDS, ledger.private, about, 4)
        assert set(ledger.unmasked()) == {m.update_id for m in three}
    for answer in (first, again, after):
        assert answer is not None
        assert answer.refused is None
        assert answer.request == asked(three).digest
        assert np.array_equal(answer.tensors["masks/words"], expected)


def test_an_update_is_unmasked_in_one_set_alone(helped: Helped) -> None:
    # Given a set that was unmasked
    key = helped.helper.public_key
    assert helped.ask(asked(members(key, 1, 2, 3))) is not None

    # When others with one of its updates are asked for, or the same with other weights
    other = helped.ask(asked(members(key, 3, 4, 5)))
    more = helped.ask(asked(members(key, 1, 2, 3, 4)))
    heavier = helped.ask(asked([m._replace(weight=4) for m in members(key, 1, 2, 3)]))

    # Then they are refused, and use nothing up
    for answer in (other, more, heavier):
        assert answer is not None
        assert "was already unmasked in another sum" in str(answer.refused)
        assert not answer.tensors
    fresh = helped.ask(asked(members(key, 4, 5, 6)))
    assert fresh is not None
    assert fresh.refused is None


def test_what_its_operator_does_not_allow_is_refused_and_uses_nothing_up(
    helped: Helped, tmp_path: Path
) -> None:
    key = helped.helper.public_key
    good = members(key, 1, 2, 3)
    foreign = RunStamp(run_id="other-1", run_started=1, epoch=1)
    longer = "ward-2-20261231-235959-00ff"
    wrong = {
        "at least 3": asked(good[:2]),
        "names an update twice": asked([*good, good[0]]),
        "two updates": asked([*good, member(key, 11)]),
        "from 1 to 4": asked([*good[:2], good[2]._replace(weight=5)]),
        "from 1 to": asked([*good[:2], good[2]._replace(weight=0)]),
        "runs named ward": asked([member(key, n, run_id="other-1") for n in (1, 2, 3)], foreign),
        "for runs named ward": asked(
            [member(key, n, run_id=longer) for n in (1, 2, 3)],
            RunStamp(run_id=longer, run_started=1, epoch=1),
        ),
        "cannot be decrypted": asked(good, words=WORDS + 1),
        "seed cannot be": asked([*good[:2], member(key, 3, fewest=2)]),
        "mask's seed cannot": asked([*good[:2], good[2]._replace(seal=good[1].seal)]),
    }
    for said, request in wrong.items():
        answer = helped.ask(request)
        assert answer is not None
        assert said in str(answer.refused)
    with closing(HelperLedger(tmp_path)) as ledger:
        assert ledger.unmasked() == {}


def test_a_helper_that_knows_its_clients_unmasks_what_they_have_signed(tmp_path: Path) -> None:
    # Given a helper whose operator knows the signing keys of three sites
    signing = {name: bytes([number]) * 32 for number, name in enumerate("abcd", 1)}
    signers = {name: signer_key(key) for name, key in signing.items() if name != "d"}
    table = {"min_clients": 3, "max_weight": 4, "signing_keys": signers}
    tables = {
        "secure_aggregation": table,
        "task": {"clients": 0},
        "participation": {"residents": list("abc")},
    }
    helped = Helped(tmp_path, Experiment.model_validate({**EXPERIMENT_TABLES, **tables}))

    def signed(name: str, version: int, by: str = "") -> Member:
        """Of this site's, signed by another's key, perhaps, or by none."""
        update_id = f"ward-1:{name}:v{version}.0"
        about = seal_context(Sealed("ward-1", WORDS, 3, 4), update_id, name)
        key, seed = helped.helper.public_key, os.urandom(32)
        signature = b"" if by == "-" else sign(seed, signing[by or name], key, about)
        return Member(update_id, name, 1, seal(seed + signature, key, about))

    # When an aggregator invents a client, or speaks for one, or leaves signatures out
    a, b = signed("a", 1), signed("b", 1)
    wrong = {
        "is not known": [a, b, signed("d", 1)],
        "key of another client": [a, b, signed("c", 1, by="d")],
        "not signed": [signed(name, 2, by="-") for name in "abc"],
    }
    # Then it gets nothing, and the sum of three sites' own updates as ever
    for said, invented in wrong.items():
        answer = helped.ask(asked(invented))
        assert answer is not None
        assert said in str(answer.refused)
    answer = helped.ask(asked([a, b, signed("c", 1)]))
    assert answer is not None
    assert answer.refused is None
    helped.helper.close()


def test_what_is_no_request_is_taken_away_without_an_answer(helped: Helped) -> None:
    # Given a message of another kind, bytes, and a set whose parts do not fit
    good = asked(members(helped.helper.public_key, 1, 2, 3))
    parts = dict(good.tensors)
    odd = [
        Masks(run=RUN, version=1, request="0" * 64, tensors={}),
        good.model_copy(update={"tensors": {}}),
        good.model_copy(update={"tensors": parts | {"members/weights": np.ones(2, np.int64)}}),
        good.model_copy(update={"tensors": parts | {"members/weights": np.ones(3)}}),
        good.model_copy(update={"tensors": parts | {"members/names": np.zeros(9, np.uint8)}}),
    ]
    for message in odd:
        assert helped.ask(message) is None
    helped.port.ask_helper(Envelope(b"no message"))
    assert helped.helper.pump(1.0)
    assert helped.port.receive_masks(0.0) is None

    # When a real one follows, then it is answered
    assert helped.ask(good) is not None


#: Kills itself without a goodbye when it is about to make this step.
_STEPS = ("_unmask", "record", "answer", "ack")
_VICTIM = """
import os, signal, sys
from dataclasses import replace
from pathlib import Path
from fluffle.broker.embedded import EmbeddedHelperPort
from fluffle.helper.ledger import HelperLedger
from fluffle.helper.service import HelperService
from fluffle.schemas import decode
from fluffle.schemas.wire.protocol import Mismatch
from tests.helper.helped import Helped

step, when = sys.argv[2:]
owner = next(c for c in (HelperService, HelperLedger, EmbeddedHelperPort) if step in vars(c))
done = getattr(owner, step)

def die(*args):
    if when == "after":
        done(*args)
    os.kill(os.getpid(), signal.SIGKILL)

setattr(owner, step, die)
folder = Path(sys.argv[1])
Helped(folder).ask(decode((folder / "request").read_bytes()))
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "when"),
    [
        (_STEPS[0], "before"),
        *((step, "after") for step in _STEPS),
        # As after the step before it
        *(pytest.param(step, "before", marks=pytest.mark.slow) for step in _STEPS[1:]),
    ],
)
def test_killed_at_any_step_it_answers_this_set_or_another_never_both(
    tmp_path: Path, step: str, when: str
) -> None:
    # Given a helper that was killed while it worked on a set
    root = str(Path(__file__).parents[2])
    with closing(HelperLedger(tmp_path)) as ledger:
        key = ledger.public
    request = asked(members(key, 1, 2, 3))
    (tmp_path / "request").write_bytes(encode(request))
    words = [sys.executable, "-c", _VICTIM, str(tmp_path), step, when]
    killed = subprocess.run(words, cwd=root, env=os.environ | {"PYTHONPATH": root}, check=False)
    assert killed.returncode == -signal.SIGKILL

    # When it starts again, and is asked for an overlapping set before it is asked again
    recorded = (step, when) not in (("_unmask", "before"), ("record", "before"))
    helped = Helped(tmp_path)
    other = helped.ask(asked(members(key, 3, 4, 5)))
    first = helped.ask(request)

    # Then one of them is answered: the first where it was recorded, else whichever came first
    assert other is not None
    assert first is not None
    assert (other.refused is None) == (not recorded)
    assert (first.refused is None) == recorded
    helped.helper.close()


def test_a_helper_at_work_beside_a_run_answers_and_ends_with_it(tmp_path: Path) -> None:
    broker = EmbeddedBroker()
    port = broker.aggregator()
    port.lead(0.0)
    helper = own_helper(EXPERIMENT, broker, tmp_path)
    assert helper is not None
    with serve_in_thread(helper):
        port.ask_helper(Envelope.of(asked(members(helper.public_key, 1, 2, 3))))
        assert port.receive_masks(10.0) is not None


def test_runs_with_a_helper_of_their_own_and_runs_on_a_broker_are_told_apart(
    tmp_path: Path,
) -> None:
    secure = {"min_clients": 3, "helper_key": "0" * 64}
    named = Experiment.model_validate(
        {"secure_aggregation": secure, "admission": {"norm_factor": 0}}
    )
    with pytest.raises(UserError, match="Remove the key"):
        own_helper(named, EmbeddedBroker(), tmp_path)
    with pytest.raises(UserError, match="fluffle helper FILE"):
        check_helper_key(EXPERIMENT)
    check_helper_key(named)
    check_helper_key(Experiment())
    assert own_helper(Experiment(), EmbeddedBroker(), tmp_path) is None


def test_a_folder_without_its_key_or_that_is_no_folder_is_refused_in_a_line(tmp_path: Path) -> None:
    HelperLedger(tmp_path / "one").close()
    assert (tmp_path / "one" / "helper.key").stat().st_mode & 0o077 == 0
    (tmp_path / "one" / "helper.key").unlink()
    with pytest.raises(UserError, match="is missing"):
        HelperLedger(tmp_path / "one")
    (tmp_path / "two").write_text("")
    with pytest.raises(UserError, match="cannot use the folder"):
        HelperLedger(tmp_path / "two")
    HelperLedger(tmp_path / "three").close()
    (tmp_path / "three" / "helper.key").write_bytes(b"short")
    with pytest.raises(UserError, match="is not a key"):
        HelperLedger(tmp_path / "three")


def test_another_release_is_named_once_and_holds_up_no_version(
    helped: Helped, said: list[str]
) -> None:
    request = Envelope.of(asked(members(helped.helper.public_key, 1, 2, 3)))
    answers = []
    for content in (request.content, request.content, b"another form"):
        helped.port.ask_helper(replace(request, content=content, mismatch=Mismatch(99, "7.1.0")))
        assert helped.helper.pump(1.0)
        answers.append(helped.port.receive_masks(0.0))
    assert [one.message().refused for one in answers[:2]] == [None, None]
    assert RunStamp.of(answers[2].headers) == RUN  # so that the aggregator names the releases, too
    assert sum("but the aggregator has Fluffle 7.1.0" in line for line in said) == 1
