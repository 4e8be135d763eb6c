"""The model that a machine uses follows the run, but never to a clearly worse version."""

import json
from pathlib import Path

import pytest

from fluffle.base.linked_folder import replacing_folder
from fluffle.schemas import ClientUpdate
from fluffle.schemas.wire.verdict_headers import verdict_headers
from tests.integration.processes import wait_until
from tests.site.growing_site import TASK, Shop, lines, shop

__all__ = ["shop"]


@pytest.mark.slow
def test_a_clearly_worse_version_is_not_used_also_after_a_restart(shop: Shop) -> None:
    shop.start()
    slopes = [50, 1, 2, 2.001, 2.03, -40]
    assert [shop.answer(slope).version_in_use for slope in slopes] == [0, 2, 3, 4, 4, 4]
    last, used = shop.evaluations[-1], shop.evaluations[3]
    assert (last.compared_version, last.compared_metrics) == (4, used.metrics)
    assert shop.in_use() == (4, 2.001)
    encoding = json.loads((shop.current / "model.encoding.json").read_text())
    assert [column["name"] for column in encoding["columns"]] == ["row", "x", "kind"]

    shop.start()
    assert shop.answer(1).version_in_use == 4
    # Many small steps are no way to a bad model.
    for step in range(1, 120):
        shop.answer(2 + step / 2000)
    assert shop.in_use()[0] < 80


@pytest.mark.slow
def test_a_better_version_is_always_used(shop: Shop) -> None:
    """The small losses that the site has accepted must not count against a gain."""
    shop.start()
    assert [shop.answer(slope).version_in_use for slope in (2, 2.013, 2.0129)] == [1, 2, 3]


@pytest.mark.nightly
def test_other_columns_reach_the_model_only_after_the_run_has_accepted_them(shop: Shop) -> None:
    def columns() -> list[str]:
        shop.stop()
        encoding = json.loads((shop.current / "model.encoding.json").read_text())
        return [column["name"] for column in encoding["columns"]]

    def after(update: ClientUpdate, verdict: str) -> ClientUpdate:
        shop.publish(2, **verdict_headers(shop.run_id, {update.update_id: verdict}))
        return shop.receive(lambda one: isinstance(one, ClientUpdate))

    def write(header: str) -> None:
        shop.data.write_text(header + "".join(f"{n},{n},{2 * n}\n" for n in range(200)))

    shop.task.write_text(TASK.replace(", **names", ""))
    write("row,x,y\n")
    shop.start()
    shop.answer()
    assert columns() == ["row", "x"]
    write("x,row,y\n")
    shop.start()
    after(shop.answer(), "other_columns")
    assert columns() == ["row", "x"]
    shop.start()
    assert after(shop.answer(), "counted").version_in_use == shop.version
    assert columns() == ["x", "row"]


@pytest.mark.slow
def test_the_recent_rows_decide(shop: Shop) -> None:
    shop.append(lines(range(200, 700)))
    shop.start()
    shop.answer(2)
    shop.append(lines(range(700, 1000), slope=-2))
    shop.news()
    assert shop.answer(-2).version_in_use == 2
    compared = shop.evaluations[-1]  # on all rows, both measured anew
    assert 100 < compared.compared_metrics["loss"] < compared.metrics["loss"]
    assert shop.in_use() == (2, -2)


@pytest.mark.slow
def test_a_failed_run_delivers_nothing_bad_and_the_next_run_must_catch_up(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "fluffle.site")
    shop.start()
    shop.answer(2)
    shop.publish(40, final=True, failed=1)
    wait_until(lambda: "run run is over" in caplog.text)
    assert not [*shop.folder.glob("site/models/*/model.npz")]
    shop.run_id = "second"
    assert shop.answer(1).version_in_use == 0
    assert shop.in_use() == (1, 2)


@pytest.mark.slow
def test_another_architecture_must_match_the_stored_loss(shop: Shop, said: list[str]) -> None:
    size = shop.folder / "size"
    size.write_text("1000")
    shop.task.write_text(TASK.replace("1000", f"int(open({str(size)!r}).read())"))
    shop.start()
    shop.answer(2)
    assert shop.in_use() == (1, 2)
    size.write_text("1001")
    shop.run_id, shop.sides_size = "second", 1001
    shop.start()
    assert [shop.answer(slope).version_in_use for slope in (1, 1.9, 2.001)] == [0, 0, 4]
    assert shop.in_use() == (4, 2.001)
    assert any("To use the new model anyway, delete the link" in line for line in said)


def test_a_folder_is_replaced_whole_or_not_at_all(tmp_path: Path) -> None:
    link = tmp_path / "current"
    for number in range(9):
        with replacing_folder(link) as folder:
            (folder / "a").write_text(str(number))
            assert not number or (link / "a").read_text() == str(number - 1)
    with pytest.raises(FileNotFoundError), replacing_folder(link) as folder:
        (folder / "missing/a").write_text("9")
    assert (link / "a").read_text() == "8"
    assert sorted(file.read_text() for file in tmp_path.glob(".current/[0-9]/a")) == ["6", "7", "8"]
    # A container sees the hidden folder under another name.
    mounted = (tmp_path / ".current").rename(tmp_path / "mounted")
    assert (mounted / "latest/a").read_text() == "8"


def test_a_link_that_leads_straight_to_its_version_is_continued(tmp_path: Path) -> None:
    link = tmp_path / "current"
    (tmp_path / ".current/1").mkdir(parents=True)
    link.symlink_to(".current/1")
    with replacing_folder(link) as folder:
        assert link.resolve() != folder
    assert link.resolve() == folder == tmp_path / ".current/2"
