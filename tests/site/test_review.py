"""What a person reads about a study of several runs, and what the site then tries."""

import json
from pathlib import Path

import pytest

from fluffle.schemas.study.allowed_variation import Variation
from fluffle.site.studies.protection_text import protection_lines
from fluffle.site.studies.store import StudyStore
from tests.cli import says
from tests.docs import ROOT
from tests.site.changed_proposals import CLIP, changed
from tests.site.column_study import MAPPING, proposed
from tests.site.policies import write_policy
from tests.site.proposals import refusal
from tests.site.proposals import tasks as tasks

CODE = (ROOT / "examples/heart/heart.py").read_text().replace("class Heart", "class Logistic")


@pytest.mark.parametrize(
    ("key", "variation", "expected"),
    [
        ("update", Variation(values=(CLIP, "")), "none:"),
        ("update", Variation(values=(CLIP.replace("1.0", "0.5"), CLIP)), "length of at most 1.0"),
        ("privacy.noise_multiplier", Variation(between=(0.5, 2.0)), "noise of 0.5 times"),
        ("privacy.clip_norm", Variation(values=("1.0", "3.0", "2.0")), "length of 3.0,"),
        ("update", Variation(values=('[{kind = "cast"}]',)), "No step protects"),
        ("update", Variation(values=('[{kind = "own.py:Step"}]',)), "Only its code says"),
        ("update", Variation(values=("[1]",)), "cannot read the steps"),
        ("dp_sgd.epsilon", Variation(between=(1.0, 3.0)), "epsilon of at most 3 "),
        ("secure_aggregation.min_clients", Variation(values=("3", "5")), "at least 3 sites"),
        ("aggregation.strategy", Variation(values=("", '"scaffold"')), "control variate"),
    ],
)
def test_the_weakest_protection_is_shown(key, variation, expected):
    study = changed(settings={"update": CLIP}, varies={key: variation}).study
    assert expected in "\n".join(protection_lines(study))


@pytest.mark.nightly
@pytest.mark.parametrize(("asked", "role"), [(30, "trains"), (0, "only validates")])
def test_a_study_with_folds_is_read_approved_like_the_last_and_checked(tasks, asked, role):
    earlier = proposed(CODE)
    write_policy("site", "evaluation = { intervals = true }")
    Path("own.toml").write_text(MAPPING)
    says("site", "approve", "site", earlier.sha256, "--data=export.csv", "--mapping=own.toml")
    Path("own.toml").unlink()
    settings = earlier.settings | {"task.folds": "2", "task.fold": "7"}  # no run may have this fold
    varies = {
        "task.fold": Variation(values=("0", "1")),
        "training.batch_size": Variation(between=(8.0, 16.0)),
    }
    study = earlier.model_copy(update={"settings": settings, "varies": varies})
    studies = StudyStore(Path("site"))
    studies.keep(study, asked, evaluations=4)
    like = f"--like {earlier.sha256[:12]}"

    shown = says("site", "studies", "site", study.sha256)
    for text in (
        "2 folds",
        "from 8 to 16",
        f"{asked} trainings and 4 eval",
        "standard errors",
        like,
    ):
        assert text in shown
    assert not any(text in shown for text in ("task.fold =", "batch_size =", "1e+09"))
    assert ("both trained on and measured" in shown) == ("all weights" in shown) == bool(asked)
    (listed,) = json.loads(says("site", "studies", "site", study.sha256, "--json"))["studies"]
    assert (listed["role"], listed["compared_with"]) == (role, earlier.sha256)
    assert not listed["settings"].keys() & listed["varies"].keys()

    assert like in refusal("site", "approve", "site", study.sha256)
    assert "does not fit" in refusal("site", "approve", "site", study.sha256, "--data=export.csv")
    says("site", "approve", "site", study.sha256, *like.split())
    old, new = studies.decisions()
    assert (new.data, new.mapping, new.trainings, new.evaluations) == (
        old.data,
        old.mapping,
        asked,
        4,
    )
    assert "used up" not in says("site", "studies", "site")
    tried = says("site", "check", "site", "--offline", "--study", study.sha256)
    assert ("fold 0 of 2" if asked else "examples: 60") in tried
