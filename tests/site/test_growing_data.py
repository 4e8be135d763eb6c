"""A running site follows the files of its own task."""

import pickle

import pytest

import fluffle as fl
from tests.integration.processes import wait_until
from tests.site.growing_site import HEADER, TASK, Shop, lines, shop
from tests.site.training_process.harness import Lab, lab, need_sandbox, task_with

__all__ = ["lab", "shop"]
pytestmark = pytest.mark.slow

ENDLESS = {"experiment": {"versions": "endless"}}
WINDOW = {"task": {"name": "shop.py:Shop", "clients": 0, "window": 150}}


def kept(before: dict[int, int], after: dict[int, int], rows: range) -> dict[int, int]:
    """Checks that the site has these rows, on their old sides. Returns all sides so far."""
    assert sorted(after) == [*rows]
    assert after | before == before | after
    return before | after


@pytest.mark.nightly
@pytest.mark.parametrize("sandbox", [False, pytest.param(True, marks=pytest.mark.nightly)])
def test_rows_keep_their_sides_however_the_file_changes(shop: Shop, sandbox: bool) -> None:
    if sandbox:
        need_sandbox()
    shop.start(code={"sandbox": sandbox})
    sides = shop.sides()
    assert [*sides.values()].count(2) == 50

    shop.append(lines(range(200, 301))[:-5])  # the last target is cut
    first = shop.news().data_edition
    sides = kept(sides, shop.sides(), range(300))

    new = shop.data.with_name("new.csv")
    new.write_text(HEADER + lines(range(400, 99, -1)))
    new.replace(shop.data)
    assert shop.news().data_edition > first
    sides = kept(sides, shop.sides(), range(100, 401))

    shop.stop()
    shop.data.write_text(HEADER + lines(range(50, 500)))
    shop.start(code={"sandbox": sandbox})
    kept(sides, shop.sides(), range(50, 500))
    # No result was withheld for an overlap, and each names its rows.
    editions = [one.data_edition or 0 for one in shop.evaluations]
    assert editions == sorted({*editions})
    assert (len(editions), editions[1]) == (4, first)


@pytest.mark.nightly
def test_a_broken_file_or_a_new_category_gets_one_line(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    folder = shop.folder / "days"
    folder.mkdir()
    shop.data.rename(folder / "1.csv")
    shop.data = folder
    shop.start()
    sides = shop.sides()
    (folder / "2.csv").write_text(HEADER + "a,200,1,2,3,4\n" + lines(range(201, 210)))
    wait_until(lambda: "keeps its earlier rows" in caplog.text)
    wait_until(lambda: "keeps its earlier rows" in shop.service.activity)
    assert shop.sides() == sides
    for day in (2, 3):
        (folder / f"{day}.csv").write_text(
            HEADER + lines(range(day * 100, day * 100 + 100), 2, "c")
        )
        shop.news()
    kept(sides, shop.sides(), range(400))
    assert "earlier rows" not in shop.service.activity
    assert caplog.text.count("keeps its earlier rows") == 1
    assert caplog.text.count("is none of the categories") == 1


def health(shop: Shop, **wanted: object) -> None:
    def fits(one: object) -> bool:
        told = getattr(one, "health", None)
        return bool(told) and all(getattr(told, name) == wanted[name] for name in wanted)

    shop.receive(fits)


def test_bad_rows_hold_up_no_good_ones_also_after_a_restart(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    shop.tables = ENDLESS
    shop.start()
    sides = shop.sides()
    shop.append("a,900,,1\na,901,oops,1\na,902,,3\na,903,5,\n" + lines(range(200, 300)))
    health(shop, bad_rows=4, is_unreadable=False)
    kept(sides, shop.sides(), range(300))
    assert "4 bad rows left out" in caplog.text
    shop.start(metrics={"may_leave": ["loss"]})
    kept(sides, shop.sides(), range(300))
    health(shop, bad_rows=None, rows=None)
    shop.append("a,904,,1\n" * 400)
    health(shop, is_unreadable=True)


def test_a_window_keeps_the_last_rows_on_their_sides_and_the_centre_learns_of_them(
    shop: Shop,
) -> None:
    shop.tables = ENDLESS | WINDOW
    shop.start(is_open=True)
    sides = kept({}, shop.sides(), range(50, 200))
    shop.append(lines(range(200, 260)) + lines(range(260, 263), kind="new"))
    health(shop, unknown_categories=3, version_in_use=1)
    kept(sides, shop.sides(), range(113, 263))


def test_a_site_with_a_policy_refuses_a_window(shop: Shop, said: list[str]) -> None:
    shop.tables = WINDOW
    shop.start()
    shop.publish(2)
    wait_until(lambda: any("but the run has task.window" in line for line in said))


@pytest.mark.nightly
@pytest.mark.parametrize("is_open", [False, True])
def test_only_a_site_without_a_policy_uses_a_worse_version_that_is_held(
    shop: Shop, is_open: bool
) -> None:
    shop.tables = ENDLESS
    shop.start(is_open=is_open)
    shop.answer(2)
    shop.tables = {"experiment": {"versions": "endless", "hold": True}}
    shop.publish(40)
    if is_open:
        health(shop, version_in_use=2)
    else:
        shop.receive(lambda one: one.type == "client-update")
    assert shop.in_use() == ((2, 40) if is_open else (1, 2))


def test_the_error_for_a_bad_cell_can_travel_to_another_process(shop: Shop) -> None:
    shop.append("a,900,,1\n")
    with pytest.raises(fl.UserError, match="the cell is empty") as raised:
        fl.read_csv(shop.data, target="y", features=["x"])
    assert str(pickle.loads(pickle.dumps(raised.value))) == str(raised.value)


@pytest.mark.nightly
def test_a_reading_that_has_failed_is_repeated(shop: Shop) -> None:
    trouble = shop.folder / "trouble"
    check = f"\n        assert not __import__('os').path.exists({str(trouble)!r})\n        kinds ="
    shop.task.write_text(TASK.replace("\n        kinds =", check))
    shop.tables = ENDLESS
    shop.start()
    sides = shop.sides()
    trouble.touch()
    shop.append(lines(range(200, 300)))
    health(shop, is_unreadable=True)
    trouble.unlink()
    health(shop, is_unreadable=False)
    kept(sides, shop.sides(), range(300))


@pytest.mark.nightly
def test_a_reader_of_the_task_gets_no_half_row(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    own = """
        table = np.loadtxt(self.data_dir, delimiter=",", skiprows=1, usecols=(1, 2, 3))
        return fl.ClientData(table[:, :2], table[:, 2])
        kinds ="""
    shop.task.write_text(TASK.replace("\n        kinds =", own))
    shop.start()
    sides = shop.sides()
    text = lines(range(200, 300))
    shop.append(text[:-5])
    wait_until(lambda: "has no line break yet" in caplog.text)
    shop.append(text[-5:])
    shop.news()
    kept(sides, shop.sides(), range(300))


@pytest.mark.nightly
def test_a_site_that_has_no_sides_yet_keeps_those_of_its_run(shop: Shop) -> None:
    shop.start(follows=False)  # it stores what release 0.9.0 has stored
    sides = shop.sides()
    shop.stop()
    shop.data.write_text(HEADER + lines(range(7, 300)))
    shop.start()
    kept(sides, shop.sides(), range(7, 300))
    assert len(shop.evaluations) == 2


@pytest.mark.nightly
def test_a_site_that_has_answered_before_its_restart_tells_of_new_rows(shop: Shop) -> None:
    shop.start()
    shop.answer()
    shop.stop()
    shop.append(lines(range(200, 300)))
    shop.start()
    shop.publish(2.01, answered="1")
    assert shop.news().data_edition
    assert shop.in_use() == (2, 2.01)


@pytest.mark.nightly
def test_a_site_with_too_few_rows_takes_part_when_it_has_enough(shop: Shop) -> None:
    shop.start(statistics={"min_count": 200})
    shop.publish(2)
    shop.receive(lambda one: getattr(one, "kind", "") == "unable")
    shop.leader.ack([shop.leader.receive(60)])  # its report of the failed turn
    shop.append(lines(range(200, 400)))
    assert shop.receive(lambda one: one.type == "client-update").examples > 200


def test_a_study_takes_no_new_rows_drops_deleted_ones_and_has_no_current_model(lab: Lab) -> None:
    rows = lab.data / "rows.csv"
    rows.write_text("1\n")
    size = '(self.data_dir / "rows.csv").stat().st_size'
    body = f'metrics["rows"] = vars(self).setdefault("n", {size})'
    lab.approve(task_with(body))
    lab.start()
    assert lab.answer(1).metrics == {"rows": 2}
    rows.write_text("1\n2\n")
    update = lab.answer(2)
    assert (update.metrics, update.optional_facts()) == ({"rows": 2}, {})
    reading = lab.children()
    rows.write_text("2\n3\n4\n")  # longer than before, but without the first patient
    wait_until(lambda: not reading & lab.children())
    assert lab.answer(3).metrics == {"rows": 6}
    assert not (lab.folder / "current").exists()


def test_a_privacy_budget_takes_no_new_rows_and_drops_deleted_ones(
    shop: Shop, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "fluffle")
    shop.tables = {"update": [{"kind": "clip", "norm": 1.0}, {"kind": "noise", "std": 100.0}]}
    shop.start(privacy={"epsilon": 10.0}, steps={"clip_norm": 1.0, "noise_std": 100.0})
    assert shop.answer().examples == 150
    shop.append(lines(range(200, 300)))
    update = shop.answer()
    assert (update.examples, update.optional_facts()) == (150, {})
    assert shop.evaluations[-1].version_in_use is None
    shop.data.write_text(HEADER + lines(range(4, 200)))
    wait_until(lambda: "rows have been deleted or changed" in caplog.text)
    assert shop.answer().examples == 147
