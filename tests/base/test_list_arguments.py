"""No argument takes the keys of a dict and ignores its values."""

from pathlib import Path
from typing import Any

import pytest

import fluffle as fl
from fluffle.worker.data.declared_classes import names_of


@pytest.fixture
def table(tmp_path: Path) -> Path:
    path = tmp_path / "visits.csv"
    path.write_text("age,size,finding\n34,S,ill\n51,M,well\n47,S,well\n")
    return path


@pytest.mark.parametrize("classes", [{"ill": 1, "well": 0}, {1: "ill", 0: "well"}])
def test_classes_get_the_numbers_that_a_dict_gives_them(table: Path, classes: Any) -> None:
    data = fl.read_csv(table, target="finding", features=["age"], classes=classes)
    assert (data.classes, data.y.tolist()) == (("well", "ill"), [1, 0, 0])
    assert fl.ClientData.of({"north": (data.x, data.y)}, classes).classes == data.classes
    assert names_of(classes) == data.classes


@pytest.mark.parametrize(
    "given",
    [
        {"classes": {"ill": 1, "well": -1}},
        {"classes": {"ill": 1, "well": 0, "fine": 0}},
        {"classes": {"ill": "yes", "well": "no"}},
        {"features": {"age": "float64"}},
        {"names": {"age": "years"}},
        {"categories": {"size": {"M": 1, "S": 0}}},
    ],
)
def test_any_other_dict_in_the_place_of_a_list_is_refused(table: Path, given: Any) -> None:
    with pytest.raises(fl.UserError, match=f"{next(iter(given))}=.* dict"):
        fl.read_csv(table, target="finding", **given)
