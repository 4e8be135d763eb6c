"""CSV files of devices: numbers from here on, and one line where they are none."""

import json
import os
from pathlib import Path

import pytest

from fluffle.config.device_files import check_table_sizes
from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.devices import Devices


def load(folder: Path, key: str, path: str) -> Experiment:
    file = folder / "experiment.toml"
    trace = "availability = 'trace'\n" if key == "trace" else ""
    file.write_text(f"[devices]\n{trace}{key} = {path!r}")
    return load_experiment(file)


def test_tables_lie_beside_the_experiment_file_and_travel_as_numbers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Given tables in a folder that is not where we are
    (tmp_path / "trace.csv").write_text("start,client,end\n10,0,20\n0.5,1,100\n")
    (tmp_path / "devices.csv").write_text("latency_s,seconds_per_example\n1,0.1\n2,0.2\n")
    file = tmp_path / "experiment.toml"
    file.write_text(
        "[devices]\navailability = 'trace'\ntrace = 'trace.csv'\nhardware = 'devices.csv'\n"
    )
    monkeypatch.chdir("/")
    # When the experiment is loaded
    experiment = load_experiment(file)
    # Then they are numbers in it, which a plan and a ledger bring back as they are
    assert experiment.devices is not None
    assert experiment.devices.trace == "0 10 20;1 0.5 100"
    assert experiment.devices.hardware == "0.1 1 inf inf;0.2 2 inf inf"
    assert Experiment.model_validate(json.loads(experiment.model_dump_json())) == experiment
    devices = Devices(Plan.of(experiment, "delta"))
    assert devices.next_start("0", 0.0) == 10.0
    assert {devices.outcome(str(c), 0).hardware.latency_s for c in range(30)} == {1.0, 2.0}


@pytest.mark.parametrize(
    "content",
    [
        b"\xef\xbb\xbfclient,start,end\r\n0,10,20\r\n1,0.5,100\r\n",
        b"client;start;end\n0;10;20\n1;0.5;100\n",
        b"Client\tStart\tEnd\n0\t10\t20\n1\t0.5\t100\n",
        b"client, start, end\n0, 10, 20\n1, 0.5, 100\n",
        b"client,start,end,\n0,10,20,\n  \n1,0.5,100,\n,,,\n",
        b'"client","start","end"\n"0","10","20"\n"1","0.5","100"',
        b"Availability of phones;;\nclient;start;end\n0;10;20\n1;0,5;100\n",
        b"sep=;\nclient;start;end;city\n0;10;20;Bonn\n1;0.5;100;Ulm\n",
    ],
)
def test_a_table_is_the_same_as_spreadsheets_write_it(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "table.csv").write_bytes(content)
    devices = load(tmp_path, "trace", "table.csv").devices
    assert devices is not None
    assert devices.trace == "0 10 20;1 0.5 100"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("key", "content", "says"),
    [
        ("trace", "secret\nsecret\n", "is not a CSV file with the columns client,start,end"),
        ("trace", "client,start,end\n0,1,2\n1,secret,2\n", "line 3 of"),
        ("trace", "client,start,end\n0,1,2,3\n", "line 2 of"),
        ("trace", "client,start,end\n0,1\n", "the column end has no number"),
        ("trace", "client,start,end\n0,1,2 ms\n", "the column end of"),
        ("trace", "client,start,end,\n0,1,2,3\n", "has more cells than the header"),
        ("trace", "client,start,end,end\n0,1,2,3\n", "is not a CSV file with the columns"),
        ("trace", "client,start,end\n0,2,1\n", "has an impossible value"),
        ("trace", "client,start,end\n", "has no rows"),
        ("trace", "", "is not a CSV file with the columns"),
        ("hardware", "root:x:0:0:secret:/root:/bin/bash\n", "is not a CSV file of devices"),
        ("hardware", "latency_s\nsecret\n", "line 2 of"),
        ("hardware", "name,latency_s\nsecret,1\nTotal,1\n", "is a total, not a device"),
        ("hardware", "latency_s,secret\n1,2\n", "column 2 of"),
        ("hardware", "latency_s,upload_bytes_per_sec\n1,fast\n", "column 2 of"),
        ("hardware", "latency_s\n-1\n", "line 2 of"),
        ("hardware", "latency_s\n" + '"' + "s" * 200_000 + '"', "line 2 of"),
        ("hardware", "latency_s\n" + "1\n" * 100_001, "more than 400,000 numbers"),
    ],
)
def test_what_is_no_table_is_said_in_one_line_that_quotes_nothing(
    tmp_path: Path, key: str, content: str, says: str
) -> None:
    (tmp_path / "table.csv").write_text(content)
    with pytest.raises(UserError) as caught:
        load(tmp_path, key, "table.csv")
    assert says in str(caught.value)
    assert "secret" not in str(caught.value)
    assert "\n" not in str(caught.value)


def test_files_that_are_no_text_or_never_end_are_refused(tmp_path: Path) -> None:
    (tmp_path / "binary").write_bytes(b"\xff\xfe\x00")
    with (tmp_path / "huge").open("wb") as file:
        file.truncate(33 * 1024**2)
    os.mkfifo(tmp_path / "pipe")
    for path, says in [
        ("/dev/zero", "is not a regular file"),
        ("pipe", "is not a regular file"),
        (".", "is not a regular file"),
        ("none.csv", "there is no file"),
        ("huge", "is larger than 32 MiB"),
        ("binary", "is not a CSV file in UTF-8"),
        ("x" * 5000, "cannot read"),
    ]:
        with pytest.raises(UserError, match=says):
            load(tmp_path, "hardware", path)


@pytest.mark.parametrize(
    "content",
    [
        "name,latency_s\n1,0.5\n2,1.250\n",
        "latency_s;Gerät\n0,5;Pixel 4\n1,25;3310\n",
        "phone;latency_s\niPhone;0.5\n6,7;1.250\n",
        ",latency_s\n0,0.5\n1,1.25\n",
    ],
)
def test_a_table_of_devices_may_have_a_column_of_names(tmp_path: Path, content: str) -> None:
    (tmp_path / "table.csv").write_text(content, encoding="utf-8")
    devices = load(tmp_path, "hardware", "table.csv").devices
    assert devices is not None
    assert devices.hardware == "0 0.5 inf inf;0 1.25 inf inf"


def test_a_table_that_fits_no_message_is_refused_before_anybody_waits_for_it(
    tmp_path: Path,
) -> None:
    (tmp_path / "table.csv").write_text("latency_s\n" + "0.25\n" * 2000)
    with pytest.raises(UserError, match="characters in messages"):
        check_table_sizes(load(tmp_path, "hardware", "table.csv"))
    (tmp_path / "table.csv").write_text("latency_s\n" + "0.25\n" * 1000)
    check_table_sizes(load(tmp_path, "hardware", "table.csv"))
