"""What a ServerApp with its own loop learns about replies that take long."""

from pathlib import Path

import pytest

pytest.importorskip("flwr")

import fluffle as fl
from fluffle.flower.grid.journal import MessageJournal
from tests.flower.apps import write_one_number
from tests.flower.commands import flower, keys

pytestmark = pytest.mark.extras

AN_HOUR = keys("devices.delay=constant", "devices.delay_s=3600")
STRAGGLER = """
@client.query()
def query(message, context):
    return Message(RecordDict({"seen": ConfigRecord({"node": context.node_id})}), reply_to=message)

@server.main()
def main(grid, context):
    first, second = (Message(RecordDict(), node, "query") for node in grid.get_node_ids()[:2])
    began = time.time()
    assert grid.send_and_receive([first], timeout=10) == []
    ids = [first.metadata.message_id]
    assert grid.pull_messages(ids) == []
    grid.send_and_receive([second])
    late = grid.pull_messages(ids)
    assert grid.pull_messages(ids) == []
    show([[one.content["seen"]["node"], round(one.metadata.created_at - began)] for one in late])
"""


def test_a_late_reply_can_be_pulled_and_has_its_virtual_time(folder: Path) -> None:
    write_one_number(folder, STRAGGLER)
    for _ in range(2):  # the second start gets the stored replies
        found, summary = flower(folder, *AN_HOUR, "--out", "run")
        assert found == [[2, 3600]]
        assert (summary["updates_counted"], summary["dropouts"]) == (2, 1)
    assert fl.load("run").verify()


HELD_BACK = """
from pathlib import Path

@client.query()
def query(message, context):
    while not Path("go").exists():
        time.sleep(0.01)
    seen = context.state.config_records.setdefault("seen", ConfigRecord({"messages": 0}))
    seen["messages"] += 1
    return Message(RecordDict({"seen": seen}), reply_to=message)

@server.main()
def main(grid, context):
    first, second, third = (Message(RecordDict(), grid.get_node_ids()[0], "query") for _ in "123")
    assert grid.send_and_receive([first, second], timeout=0.05) == []
    Path("go").touch()
    replies = grid.send_and_receive([third])
    replies += grid.pull_messages([first.metadata.message_id, second.metadata.message_id])
    show([one.content["seen"]["messages"] for one in replies])
"""


def test_under_the_real_clock_a_late_node_answers_its_messages_in_order(folder: Path) -> None:
    write_one_number(folder, HELD_BACK)
    for _ in range(2):  # the second start gets the stored replies
        found, summary = flower(folder, "--clock", "real", "--out", "run")
        assert found == [3, 1, 2]
        assert summary["dropouts"] == 2
    assert fl.load("run").verify()


def test_a_run_of_0_3_0_repeats_without_the_late_replies_that_it_has_dropped(folder: Path) -> None:
    flower(write_one_number(folder, STRAGGLER), *AN_HOUR, "--out", "run")
    journal = MessageJournal(Path("run"))
    head, tensors = journal._read(1)
    del head["may_be_late"]
    journal._write(1, head, tensors)
    journal.close()
    assert flower(folder, *AN_HOUR, "--out", "run")[0] == []


def test_an_app_may_be_the_attribute_of_an_object(folder: Path) -> None:
    write_one_number(folder, STRAGGLER + "\nclass holder:\n    app = client\n")
    project = folder / "pyproject.toml"
    project.write_text(project.read_text().replace(":client", ":holder.app"))
    assert flower(folder, *AN_HOUR)[0] == [[2, 3600]]
