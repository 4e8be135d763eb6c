"""What a site's policy lets through, what its gate withholds, and the log in which all of it is."""

import errno
import itertools
import json
import os
import resource
import threading
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from fluffle.broker import Envelope, Recalled
from fluffle.schemas import (
    ClientUpdate,
    Evaluation,
    Event,
    GlobalModel,
    UserError,
    encode,
    transforms,
)
from fluffle.schemas.secure_masks import Member, Sealed, from_fixed_point, mask_sum, public_key
from fluffle.schemas.study.statistics import Statistics
from fluffle.schemas.tables.update_steps import Clip, Custom, Noise
from fluffle.schemas.wire.pause_header import PauseReport
from fluffle.site import audit_log
from fluffle.site.audit_log import AuditLog
from fluffle.site.gate.budgets import DAY_S, HOUR_S
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.reloading import PolicyFile
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.progress_reports import ProgressReporter
from fluffle.worker.training.progress import WorkPhase, begin_phase
from tests.site.gate_harness import HELPER, NOON, RUN, Inbox, Outbox, Site, plan

STEPS = [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 2.0}]


def test_the_reports_of_one_training_have_one_line_in_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "fluffle.site.service.progress_reports.LONG_S", 1.0
    )  # the download begins before
    monkeypatch.setattr("fluffle.site.service.progress_reports.OFTEN_S", 0.001)
    site = Site(tmp_path)
    with ProgressReporter(site.gate, "lab", threading.Event(), lambda: None).during(RUN, 0):
        begin_phase(WorkPhase.DOWNLOAD)
        assert site.leader.receive(1.1) is None
        begin_phase(WorkPhase.TRAINING)
        events = [site.leader.receive(20.0).envelope.message() for _ in range(3)]
    assert {(event.kind, event.client) for event in events} == {("training", "lab")}
    assert [entry["what"] for entry in audit_log.read(site.path)] == ["begin", "event"]


def test_what_nothing_is_said_about_passes_and_all_of_it_is_in_the_log(tmp_path: Path) -> None:
    # Given a site without a word on anything
    site = Site(tmp_path)
    site.model()
    # When it joins, sends an update and a failure
    site.gate.emit(Envelope.of(Event(run=RUN, kind="joined", worker="lab")))
    assert site.send() == ""
    assert site.fail() == ""
    # Then they are with the broker, and the log says what and when, before and after
    assert site.arrived() == 3
    whats = [entry["what"] for entry in audit_log.read(site.path)]
    assert whats == ["begin", "received", "event", *["sending", "confirmed"] * 2]


@pytest.mark.parametrize(
    ("policy", "facts"),
    [({}, '{"straggler_epochs":2}'), ({"metrics": {"may_leave": ["loss"]}}, None)],
)
def test_optional_facts_leave_like_metrics_and_are_in_the_log(
    tmp_path: Path, policy: dict[str, Any], facts: str | None
) -> None:
    site = Site(tmp_path, policy)
    site.model()
    site.send()
    (update,) = site.taken()
    site.gate.submit(Envelope.of(update.model_copy(update={"straggler_epochs": 2})))
    assert site.leader.receive(0.0).envelope.headers.get("facts") == facts
    assert [*audit_log.read(site.path)][-2].get("facts") == facts


@pytest.mark.parametrize(
    ("policy", "steps", "why"),
    [
        ({"steps": {"clip_norm": 1.0}}, [], "requires that updates are clipped to 1 or less"),
        ({"steps": {"clip_norm": 0.5}}, STEPS, "requires that updates are clipped to 0.5 or less"),
        ({"steps": {"noise_std": 2.5}}, STEPS, "requires noise with a standard deviation of 2.5"),
        (
            {"steps": {"clip_norm": 1.0, "noise_std": 1.0}, "privacy": {"epsilon": 50.0}},
            STEPS[::-1],
            "clipping before the noise",
        ),
        # The noise is on what was clipped at 1000
        (
            {"steps": {"clip_norm": 1.0, "noise_std": 1.0}},
            [{"kind": "clip", "norm": 1000.0}, STEPS[1], STEPS[0]],
            "clipping before the noise",
        ),
    ],
)
def test_a_run_that_does_less_than_the_policy_wants_gets_nothing(
    tmp_path: Path, policy: dict[str, Any], steps: list[dict[str, Any]], why: str, said: list[str]
) -> None:
    # Given
    site = Site(tmp_path, policy)
    # When a model with such a plan comes, and code of the site sends an update all the same
    site.model(by=plan(*steps))
    assert why in site.gate.objection_to(
        GlobalModel(run=RUN, version=0, plan=plan(*steps), tensors={})
    )
    # Then it does not leave, and both logs say why
    assert why in site.send()
    assert site.arrived() == 0
    assert any(why in line for line in said)


def test_no_step_of_a_runs_own_comes_between_clipping_and_noise() -> None:
    # Given a run that makes the clipped delta larger before it gets its noise
    clip, noise = Clip(kind="clip", norm=1.0), Noise(kind="noise", std=2.0)
    louder = Custom(kind="louder", parameters={"factor": 1000.0})
    # Then no policy takes part, whatever it asks for
    for wanted in ({}, {"steps": {"clip_norm": 1.0, "noise_std": 2.0}}):
        policy = SitePolicy.model_validate(wanted)
        assert policy.objection_to(plan().model_copy(update={"update": (clip, noise)})) == ""
        objection = policy.objection_to(plan().model_copy(update={"update": (clip, louder, noise)}))
        assert "does not allow custom steps" in objection


def test_an_update_is_judged_before_it_is_masked_and_leaves_masked(tmp_path: Path) -> None:
    # Given a site with a policy, and a run with secure aggregation
    pinned = {"helper": {"key": public_key(HELPER)}}
    site = Site(tmp_path, pinned | {"steps": {"clip_norm": 1.0}, "metrics": {"may_leave": []}})
    site.model(by=plan(STEPS[0], secure={}))
    # When it sends what the policy does not allow, or what has no room
    assert "not clipped" in site.send(trainable__0=[3, 0, 0, 0])
    # Then nothing leaves; and of what it allows nobody but the helper can take the mask off
    assert site.arrived() == 0
    assert site.send() == ""
    (update,) = site.taken()
    assert isinstance(update, ClientUpdate)
    assert update.metrics == {}
    assert {*update.tensors} == {"masked/words", "masked/seal"}
    member = Member(update.update_id, "lab", 1, update.tensors["masked/seal"].tobytes())
    words = np.asarray(update.tensors["masked/words"], np.uint32).copy()
    words -= mask_sum([member], Sealed("run", 4, 3, 16), HELPER)
    secure = plan(secure={}).secure
    assert secure is not None
    like = {"trainable/0": np.zeros(4)}
    assert from_fixed_point(words, like, secure.scale)["trainable/0"].tolist() == [0.5, 0, 0, 0]
    # And a run that masks for another helper, or for none, or wants a signature, is refused
    for other, why in (
        (plan(STEPS[0], secure={"helper_key": "0" * 64}), "but this site accepts only"),
        (plan(STEPS[0]), "send updates without a mask"),
        (
            plan(
                STEPS[0],
                secure={"signing_keys": dict.fromkeys(("lab", "lab-2", "lab-3"), "0" * 64)},
            ),
            "requires signed updates",
        ),
    ):
        assert why in site.gate.objection_to(
            GlobalModel(run=RUN, version=0, plan=other, tensors={})
        )


def test_what_gets_no_noise_leaves_where_it_is_named_alone(tmp_path: Path) -> None:
    wanted = {"steps": {"noise_std": 2.0}}
    site = Site(tmp_path / "silent", wanted)
    site.model(by=plan(*STEPS))
    assert "adds no noise" in site.send(non_trainable__0=[0])
    site = Site(tmp_path / "said", wanted | {"tensors": {"may_leave": ["*"]}})
    site.model(by=plan(*STEPS))
    assert site.send(non_trainable__0=[0]) == ""


def test_steps_behind_top_k_are_none_of_those_that_a_policy_wants() -> None:
    # Given a run that chooses values first, which tells of those that it leaves out
    chosen = {"kind": "top_k", "share": 0.5, "error_feedback": False}
    policy = SitePolicy.model_validate({"steps": {"clip_norm": 1.0, "noise_std": 1.0}})
    assert policy.objection_to(plan(*STEPS, chosen)) == ""
    # Then clipping and noise that come later do not count
    assert "requires that updates are clipped" in policy.objection_to(plan(chosen, *STEPS))
    assert "requires noise" in policy.objection_to(plan(STEPS[0], chosen, STEPS[1]))


def test_noisy_values_leave_in_whatever_form() -> None:
    # Given what a run sends of an update that was clipped, made noisy, and then made small
    model = {"trainable/0": ("float32", (8,))}
    small = [{"kind": "top_k", "share": 0.5, "error_feedback": False}, {"kind": "quantise"}]
    names = transforms.sent_spec(plan(*STEPS, *small).update or (), model)
    # Then all of it has had its noise
    steps = {"clip_norm": 1.0, "noise_std": 1.0}
    policy = SitePolicy.model_validate({"steps": steps, "privacy": {"epsilon": 50.0}})
    assert policy.objection_to_tensors(names) == ""


def test_the_log_says_what_a_message_is_and_not_what_its_properties_say(tmp_path: Path) -> None:
    # Given a model whose properties are made for who opens the log's table
    site = Site(tmp_path)
    formula = '=HYPERLINK("https://example.org")'
    model = GlobalModel(run=RUN, version=0, plan=plan(), tensors={"trainable/0": np.zeros(4)})
    about = model.headers() | {"run_id": formula}
    site.leader.publish_model(Envelope(encode(model), formula, formula, about))
    assert site.gate.wait_model(None, 1.0) is not None
    assert site.last("received")["run_id"] == "run"
    assert "HYPERLINK" not in site.path.read_text()


def test_a_model_that_comes_as_another_of_the_same_version_is_in_the_log(tmp_path: Path) -> None:
    site = Site(tmp_path)
    for attempt, by in ((0, plan()), (0, plan()), (1, plan(STEPS[0]))):
        site.model(attempt, by)
    assert [e["what"] for e in audit_log.read(site.path)] == ["begin", "received", "received"]


def test_an_update_that_is_not_what_its_plan_says_is_withheld(tmp_path: Path) -> None:
    # Given a site that wants clipping, in a run that promises it
    site = Site(tmp_path, {"steps": {"clip_norm": 1.0}, "tensors": {"may_leave": ["trainable/*"]}})
    site.model(by=plan(STEPS[0]))
    # When an update is longer, has other tensors, or is of a model that nobody has seen
    assert "not clipped" in site.send(trainable__0=[3, 0, 0, 0])
    assert "does not allow non_trainable/0 to leave" in site.send(non_trainable__0=[0])
    assert "that this site did not receive" in site.send(version=7)
    # Or is no message of a site at all
    evaluation = Evaluation(run=RUN, version=0, worker="lab", metrics={"accuracy": 1.0}, examples=1)
    site.gate.submit(Envelope.of(evaluation))
    assert "may not send messages of type evaluation" in site.last("withheld")["why"]
    site.gate.submit(Envelope(b"\x00rows of patients", "client-update"))
    assert "not a message of Fluffle" in site.last("withheld")["why"]
    # Then none of them leaves, and what is as it should be does
    assert site.arrived() == 0
    assert site.send() == ""
    assert site.arrived() == 1


def test_budgets_hold_over_restarts_and_come_back_with_time(tmp_path: Path) -> None:
    # Given a site that sends two updates an hour, and some bytes a day
    site = Site(tmp_path, {"traffic": {"updates_an_hour": 2}})
    site.now = float(next(iter(audit_log.read(site.path)))["at"])
    site.model()
    assert site.fail() == ""  # which tells something, too
    site.gate.close()
    site.log.close()
    site.start()  # whatever is restarted
    site.model()
    assert site.send() == ""
    # When it would send a third
    assert "has sent 2 updates within an hour, the policy's limit" in site.send()
    # Then it does not even take a model
    assert site.gate.wait_model(None, 0.0) is None
    # Until an hour has passed
    site.now += HOUR_S + 60
    assert site.gate.wait_model(None, 1.0) is not None
    assert site.send() == ""
    assert site.arrived() == 3


def test_letters_are_no_updates(tmp_path: Path) -> None:
    site = Site(tmp_path, {"traffic": {"updates_an_hour": 1}})
    letters = Outbox()
    site.gate = Gate(site.broker.worker("lab", 0), site.policy, site.log, letterbox=letters)
    assert site.gate.send_letter(Statistics(request_id="before"))
    site.model()
    assert site.send() == ""
    assert not site.gate.is_open
    assert site.gate.sends_letters
    assert site.gate.send_letter(Statistics(request_id="after"))
    assert len(letters) == 2


def test_a_letter_is_received_once_also_after_a_restart(tmp_path: Path) -> None:
    site = Site(tmp_path)
    letter = Statistics(request_id="one")
    received = []
    for _ in range(2):
        letters = Inbox(letter, letter)
        gate = Gate(site.broker.worker("lab", 0), site.policy, site.log, letterbox=letters)
        received += iter(gate.receive_letter, None)
    assert [one.body for one in received] == [letter.body()]


def test_bytes_that_are_no_message_do_not_leave_as_an_event(tmp_path: Path) -> None:
    site = Site(tmp_path)
    site.gate.emit(Envelope(b"a patient's row", Event.type))
    assert site.last("withheld")["type"] == "unreadable"
    assert site.arrived() == 0


def test_a_metric_beyond_the_policys_number_stays_at_the_site(tmp_path: Path) -> None:
    site = Site(tmp_path, {"numbers": {"per_message": 1}, "metrics": {"may_leave": ["*"]}})
    site.model()
    assert site.send() == ""
    assert [update.metrics for update in site.taken()] == [{"loss": 0.5}]


def test_letters_use_up_the_bytes_of_a_day(tmp_path: Path) -> None:
    letter = Statistics(request_id="one")
    site = Site(tmp_path, {"traffic": {"bytes_a_day": 2 * Envelope.of_letter(letter).size}})
    letters = Outbox()
    gate = Gate(site.broker.worker("lab", 0), site.policy, site.log, letterbox=letters)
    assert [gate.send_letter(letter) for _ in range(3)] == [True, True, False]
    assert len(letters) == 2
    assert not gate.sends_letters


@pytest.fixture
def policy_file(tmp_path: Path) -> Path:
    (tmp_path / "policy.toml").touch()
    return tmp_path / "policy.toml"


def site_with(policy_file: Path) -> Site:
    site = Site(policy_file.parent)
    site.gate = Gate(site.broker.worker("lab", 0), PolicyFile(policy_file), site.log)
    site.model()
    return site


def test_nothing_leaves_until_a_broken_policy_is_repaired(policy_file: Path) -> None:
    site = site_with(policy_file)
    policy_file.write_text("[traffic")
    assert site.send() == "the policy cannot be read"
    site.gate.emit(Envelope.of(Event(run=RUN, kind="training", worker="lab")))
    assert site.arrived() == 0
    policy_file.write_text("")
    assert site.send() == ""
    assert site.arrived() == 1


def test_no_report_leaves_before_a_changed_policy_is_read(policy_file: Path) -> None:
    site = site_with(policy_file)
    report = (Event(run=RUN, kind="training", worker="lab"), *[PauseReport(0, False)] * 2, True)
    assert site.gate.report(*report)
    policy_file.write_text("traffic.bytes_a_day = 1")
    assert not site.gate.report(*report)
    assert site.arrived() == 1


def test_an_update_is_recalled_if_its_approval_ends_before_it_has_left(policy_file: Path) -> None:
    site = site_with(policy_file)
    site.gate.submit_only_if(lambda: False)
    with pytest.raises(Recalled):
        site.send()
    assert site.last("recalled")
    assert site.arrived() == 0


def test_a_policy_that_changes_before_an_update_has_left_judges_it(policy_file: Path) -> None:
    def changes_the_policy() -> bool:
        policy_file.write_text("traffic.bytes_a_day = 1")
        return True

    site = site_with(policy_file)
    site.gate.submit_only_if(changes_the_policy)
    assert "more than 1 bytes a day" in site.send()
    assert site.arrived() == 0


def test_bytes_of_a_day_are_counted(tmp_path: Path) -> None:
    # Given a site that may send one update and a half a day
    free = Site(tmp_path / "free")
    free.model()
    free.send()
    size = [*audit_log.read(free.path)][-2]["bytes"]
    site = Site(tmp_path / "held", {"traffic": {"bytes_a_day": size * 3 // 2}})
    site.now = float(next(iter(audit_log.read(site.path)))["at"])
    site.model()
    # Then a second one waits for the next day
    assert site.send() == ""
    assert "bytes a day" in site.send()
    site.now += DAY_S + 60
    assert site.send() == ""


@pytest.mark.parametrize("restarts", [0, 2])
def test_what_a_clock_that_was_ahead_has_dated_counts_for_an_hour_and_no_longer(
    restarts: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given a site whose clock was two days ahead when it sent all that it may send in an hour
    site = Site(tmp_path, {"traffic": {"updates_an_hour": 1}})
    monkeypatch.setattr("time.time", lambda: site.now)
    site.now = NOON + 2 * DAY_S
    site.model()
    assert site.send() == ""
    # When the clock is right again
    site.now = NOON
    assert site.gate.wait_model(None, 0.0) is None  # it counts as sent now
    for _ in range(restarts):
        site.gate.close()
        site.log.close()
        site.start()
        assert site.gate.wait_model(None, 0.0) is None
        site.now += HOUR_S / 3
    # Then the site goes on after an hour
    site.now = NOON + HOUR_S + 60
    site.model()
    assert site.send() == ""


def test_epsilon_is_of_all_runs_together(tmp_path: Path) -> None:
    # Given a site whose every update costs rho = (2 * 1 / 2)^2 / 2 = 0.5
    policy = {
        "steps": {"clip_norm": 1.0, "noise_std": 2.0},
        "privacy": {"epsilon": 9.0, "delta": 1e-5},
    }
    site = Site(tmp_path, policy)
    site.model(by=plan(*STEPS))
    # Then the second is within 9: 1 + 2 sqrt(ln(1e5)) = 7.79; and the third not: 9.81
    assert site.policy.epsilon_of(1.0) == pytest.approx(7.786, abs=1e-3)
    assert site.send() == ""
    site.gate.close()
    site.log.close()
    site.start()
    site.model(by=plan(*STEPS))
    assert site.send() == ""
    assert "epsilon would be 9.81, but the policy allows at most 9" in site.send()
    # For which it need not even train
    next_one = GlobalModel(run=RUN, version=1, plan=plan(*STEPS), tensors={})
    assert "epsilon would be 9.81" in site.gate.objection_to(next_one)
    # And what gets no noise does not leave: other tensors, metrics, that a training failed
    assert "adds no noise" in site.send(non_trainable__0=[0])
    assert "could reveal something" in site.fail()
    assert [update.metrics for update in site.taken() if isinstance(update, ClientUpdate)] == [
        {},
        {},
    ]


@pytest.mark.parametrize(
    ("hours", "at", "opens"),
    [
        ("22:00-06:00", "23:00", True),
        ("22:00-06:00", "05:59", True),
        ("22:00-06:00", "06:00", False),
        ("08:00-18:00", "12:00", True),
        ("08:00-18:00", "18:00", False),
    ],
)
def test_outside_its_hours_a_site_neither_trains_nor_sends(
    tmp_path: Path, hours: str, at: str, opens: bool
) -> None:
    from datetime import datetime

    site = Site(tmp_path, {"hours": {"open": "00:00-23:59"}})
    site.now = datetime.fromisoformat("2026-11-23T12:00").timestamp()
    site.model()
    site.gate._policy = SitePolicy.model_validate({"hours": {"open": hours}})
    site.now = datetime.fromisoformat(f"2026-11-24T{at}").timestamp()
    assert (site.gate.wait_model(None, 0.0) is not None) == opens
    assert (site.send() == "") == opens


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[trafic]\n", "trafic: Extra inputs"),
        ("[privacy]\nepsilon = 1.0\n", "needs clip_norm and noise_std"),
        ('[hours]\nopen = "late"\n', "write the hours as 22:00-06:00"),
        ('[tasks]\nsha256 = ["abc"]\n', "64 digits"),
        ("[steps\n", "is not valid TOML"),
    ],
)
def test_a_policy_with_a_slip_in_it_is_refused(tmp_path: Path, text: str, says: str) -> None:
    file = tmp_path / "policy.toml"
    file.write_text(text)
    with pytest.raises(UserError, match=says) as caught:
        SitePolicy.read(file)
    assert "\n" not in str(caught.value)


# ---- the log


def edited(lines: list[dict[str, Any]]) -> None:
    lines[2]["bytes"] = 99


def rehashed(lines: list[dict[str, Any]]) -> None:
    lines[2]["bytes"] = 99
    lines[2]["sha256"] = audit_log._hash(lines[2])


def removed(lines: list[dict[str, Any]]) -> None:
    del lines[3]


def added(lines: list[dict[str, Any]]) -> None:
    lines.insert(2, dict(lines[1]))


def moved(lines: list[dict[str, Any]]) -> None:
    lines[1], lines[2] = lines[2], lines[1]


def made_anew(lines: list[dict[str, Any]]) -> None:
    """As who knows how the chain is made."""
    lines[2]["bytes"] = 99
    for before, line in itertools.pairwise(lines):
        line["before"] = before["sha256"]
        line["sha256"] = audit_log._hash(line)


@pytest.mark.parametrize("edit", [edited, rehashed, removed, added, moved, made_anew])
def test_every_edit_of_the_log_is_found(
    tmp_path: Path, edit: Callable[[list[dict[str, Any]]], None]
) -> None:
    # Given a log
    log = AuditLog(tmp_path / "audit.jsonl")
    for number in range(5):
        log.add("sending", bytes=number)
    log.close()
    assert audit_log.verify(log.path)[0] == 6
    # When somebody edits it
    lines = [json.loads(line) for line in log.path.read_text().splitlines()]
    edit(lines)
    log.path.write_text("".join(json.dumps(line) + "\n" for line in lines))
    # Then it is said where
    with pytest.raises(UserError, match=r"audit\.jsonl(: line \d| does not contain)"):
        audit_log.verify(log.path)
    with pytest.raises(UserError):
        AuditLog(log.path)


def test_what_reads_the_same_to_json_alone_is_an_edit(tmp_path: Path) -> None:
    log = AuditLog(tmp_path / "audit.jsonl")
    log.add("sending", bytes=1)
    # A person who reads the line, or searches for it, sees the first of two
    written = log.path.read_text().replace('"bytes": 1', '"bytes": 0, "bytes": 1')
    log.path.write_text(written)
    with pytest.raises(UserError, match="line 2"):
        audit_log.verify(log.path)


def test_a_log_that_is_gone_is_missed(tmp_path: Path) -> None:
    log = AuditLog(tmp_path / "audit.jsonl")
    log.close()
    log.path.unlink()
    for look in (AuditLog, audit_log.verify):
        with pytest.raises(UserError, match="is missing, but"):
            look(log.path)


def test_a_line_that_has_no_room_on_the_disk_is_not_there_by_half(tmp_path: Path) -> None:
    # Given a log, and a disk that takes ten bytes more
    log = AuditLog(tmp_path / "audit.jsonl")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (log.path.stat().st_size + 10, limits[1]))
    try:
        with pytest.raises(UserError, match="sends nothing without the log"):
            log.add("sending", bytes=1)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    # When there is room again, then it goes on where it was
    log.add("sending", bytes=2)
    assert audit_log.verify(log.path)[0] == 2


def test_a_hash_that_cannot_be_kept_beside_the_log_does_not_break_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log = AuditLog(tmp_path / "audit.jsonl")

    def full(*_: object) -> int:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as disk:
        disk.setattr(os, "pwrite", full)
        with pytest.raises(UserError, match="sends nothing without the log"):
            log.add("sending", bytes=1)
    # When there is room again, then the next line follows the one that is there
    log.add("sending", bytes=2)
    assert audit_log.verify(log.path)[0] == 3


def test_what_is_cut_off_at_the_end_is_missed(tmp_path: Path) -> None:
    log = AuditLog(tmp_path / "audit.jsonl")
    log.add("sending", bytes=1)
    _, head = audit_log.verify(log.path)
    lines = log.path.read_text().splitlines(keepends=True)
    log.path.write_text("".join(lines[:-1]))
    with pytest.raises(UserError, match="the end of the log was cut off"):
        audit_log.verify(log.path)
    # And where the hash beside it is gone as well, by who has kept it elsewhere
    kept = log.path.with_name("audit.jsonl.head")
    kept.unlink()
    audit_log.verify(log.path)
    with pytest.raises(UserError, match="the end of the log was cut off"):
        audit_log.verify(log.path, head)
    # But a line that a power cut left half written is removed, and that is in the log
    log.path.write_text("".join(lines) + '{"n": 2, "at"')
    again = AuditLog(log.path)
    assert [*again.entries()][-1]["cut_short"] == 13
    assert audit_log.verify(log.path, head)[0] == 3


def test_a_byte_that_is_no_text_is_named_by_its_line(tmp_path: Path) -> None:
    log = audit_log.AuditLog(tmp_path / "audit.jsonl")
    log.add("policy")
    log.close()
    log.path.write_bytes(log.path.read_bytes().replace(b"policy", b"p\xf6licy"))
    with pytest.raises(UserError, match="line 2 is not an entry"):
        audit_log.verify(log.path)
