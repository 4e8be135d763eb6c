"""The experiment file as people write it: what wins, and what a mistake says."""

from pathlib import Path

import pytest

from fluffle.config.experiment_file import load_experiment
from fluffle.schemas import UserError

ROOT = Path(__file__).parents[2]


def written(folder: Path, text: str) -> Path:
    path = folder / "experiment.toml"
    path.write_text(text)
    return path


@pytest.mark.parametrize(
    "path", sorted((ROOT / "experiments").glob("*.toml")), ids=lambda p: p.stem
)
def test_every_experiment_of_ours_is_valid(path: Path) -> None:
    assert load_experiment(path).experiment.name == path.stem


def test_set_wins_over_the_environment_and_that_over_the_file(tmp_path: Path) -> None:
    path = written(tmp_path, "[aggregation]\nquorum = 1\ndeadline_s = 1\n[task]\nclients = 9")
    environment = {
        "FLUFFLE_AGGREGATION__QUORUM": "2",
        "FLUFFLE_AGGREGATION__DEADLINE_S": "2.5",
        "FLUFFLE_DATA": "/somewhere",
        "OTHER__THING": "1",
    }
    experiment = load_experiment(path, ["aggregation.quorum=3"], environment)
    assert experiment.aggregation.quorum == 3
    assert experiment.aggregation.deadline_s == 2.5
    assert experiment.task.clients == 9


def test_values_are_read_as_toml_and_else_as_strings(tmp_path: Path) -> None:
    settings = ["participation.pause_s=[1.0, 3.0]", "training.optimizer=sgd", "task.name='x y'"]
    experiment = load_experiment(written(tmp_path, ""), settings)
    assert experiment.participation.pause_s == (1.0, 3.0)
    assert experiment.training.optimizer == "sgd"
    assert experiment.task.name == "x y"


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("[aggregation]\nquorom = 3", "unknown key aggregation.quorom; did you mean aggregation.q"),
        ("[training]\nlr = 0.1", "unknown key training.lr; did you mean training.learning_rate?"),
        ("[experiment]\nnum_rounds = 9", "did you mean experiment.versions?"),
        (
            "[aggregation]\ndeadline_s = '30min'",
            "deadline_s = '30min': write the number of seconds, 1800",
        ),
        ("[experiment]\nmax_minutes = '2h'", "write the number of minutes, 120"),
        ("[aggregation]\nquorum = '3'", "write the number without quotes, 3"),
        ("[agregation]\nquorum = 3", "unknown key agregation; did you mean aggregation?"),
        ("[devices]\ndroput = 0.3", "unknown key devices.droput; did you mean devices.dropout?"),
        ("[cost]\ncurrency = 'EUR'", "cost.price_per_worker_hour is missing"),
        ("[aggregation]\nzzz = 3", "unknown key aggregation.zzz; the known keys are strategy"),
        (
            "[aggregation]\nquorum = 'three'",
            "aggregation.quorum = 'three': Input should be a",
        ),
        (
            "[experiment]\nname = ''",
            "experiment.name must be one line of 1 to 200 characters",
        ),
        ("[training]\nepochs = 0", "training.epochs = 0: Input should be greater than"),
        (
            "[aggregation]\nstrategy = 'best'",
            "aggregation.strategy = 'best' is unknown: choose one of ace",
        ),
        (
            "[aggregation]\nstrategy = 'fedprox'",
            "Set strategy = 'fedavg' and training.proximal_mu = 0.1",
        ),
        ("[aggregation]\nquorum = 11", "quorum = 11 can never be reached: at most 10 clients"),
        (
            "[participation]\nconcurrency = 2\n[aggregation]\nquorum = 3",
            "at most 2 clients train at the same time",
        ),
        (
            "[participation]\nmode = 'cohort'\nsampling_rate = 0.3\n[aggregation]\nquorum = 4",
            "can never be reached: at most 3 clients",
        ),
        (
            "[aggregation]\nstrategy = 'fedasync'\nquorum = 2",
            "fedasync makes a new version after each",
        ),
        ("[aggregation]\ndeterministic = true", "deterministic needs participation.mode"),
        ("aggregation = 3", "aggregation = 3: Input should be a valid dictionary"),
        ("[aggregation", "is not valid TOML"),
        ("[task]\nname = digits-lr", "is not valid TOML: Invalid value (at line 2, column 8)"),
    ],
)
def test_a_mistake_is_one_line_that_names_the_key(tmp_path: Path, text: str, says: str) -> None:
    with pytest.raises(UserError) as caught:
        load_experiment(written(tmp_path, text))
    assert says in str(caught.value)
    assert "\n" not in str(caught.value)


def test_a_setting_without_a_value_takes_the_key_out_of_the_file(tmp_path: Path) -> None:
    path = written(tmp_path, "[participation]\nconcurrency = 5\n[task]\nclients = 9")
    cohort = ["participation.mode=cohort", "participation.sampling_rate=0.5"]
    experiment = load_experiment(path, [*cohort, "task.clients=", "task.validation="])
    assert (experiment.task.clients, experiment.quorum) == (10, 5)


#: A table, the choice that stands in it, and a key that says nothing then.
STRANGERS = [
    ("aggregation", "strategy = 'median'", "trim = 0.1"),
    ("aggregation", "strategy = 'fedbuff'", "norm_bound = 1.0"),
    ("aggregation", "strategy = 'fedbuff'", "weighting = 'uniform'"),
    ("aggregation", "strategy = 'fedavg'", "mixing = 0.5"),
    ("aggregation", "strategy = 'fedavg'", "server_learning_rate = 0.5"),
    ("aggregation", "strategy = 'fedavgm'", "server_beta_2 = 0.9"),
    ("aggregation", "strategy = 'fedadagrad'", "server_beta_2 = 0.9"),
    ("aggregation", "strategy = 'krum'\nquorum = 5", "krum_selected = 2"),
    ("aggregation", "strategy = 'fedasync'", "server_optimizer = 'adam'"),
    ("aggregation", "strategy = 'ringmaster'\ndelay_threshold = 3", "server_beta_1 = 0.5"),
    ("aggregation", "strategy = 'scaffold'", "staleness = 'hinge'"),
    ("aggregation", "strategy = 'fednova'", "server_learning_rate = 0.5"),
    ("aggregation", "strategy = 'ca2fl'", "delay_threshold = 3"),
    ("aggregation", "strategy = 'my.py:Mine'", "max_cache_mb = 3"),
    ("aggregation", "strategy = 'fedbuff'\nserver_optimizer = 'momentum'", "server_tau = 0.1"),
    ("aggregation", "strategy = 'fedbuff'\nstaleness = 'polynomial'", "staleness_b = 2"),
    ("aggregation", "quorum = 3", "staleness = 'polynomial'"),
    ("partition", "kind = 'iid'", "alpha = 0.5"),
    ("partition", "kind = 'dirichlet'", "shards_per_client = 2"),
    ("partition", "kind = 'contiguous'", "exponent = 1.0"),
    ("partition", "kind = 'shards'", "similarity = 10"),
    ("participation", "mode = 'cohort'", "concurrency = 3"),
    ("participation", "mode = 'concurrent'", "sampling_rate = 0.5"),
    ("participation", "mode = 'concurrent'", "over_selection = 1.5"),
    ("training", "optimizer = 'adam'", "momentum = 0.9"),
    ("training", "optimizer = 'RMSprop'", "nesterov = true"),
    ("task", "name = 'mnist-mlp'", "synthetic_alpha = 0.5"),
    ("task", "name = 'digits-lr'", "synthetic_iid = true"),
    ("devices", "availability = 'always'", "period_s = 10"),
    ("devices", "availability = 'diurnal'", "on_s = 10"),
    ("devices", "availability = 'on_off'", "trace = 'trace.csv'"),
    ("devices", "preset = 'article'", "available = 0.5"),
    ("devices", "delay = 'constant'", "delay_shape = 2"),
    ("devices", "stragglers = 0.5", "delay_s = 2"),
    ("devices", "stragglers = 0.5", "dropout_at = 'upload'"),
    ("devices", "stragglers = 0.5", "byzantine_scale = 2"),
    ("devices", "hardware = 'devices.csv'", "latency_s = 2"),
]


@pytest.mark.parametrize(("table", "choice", "key"), STRANGERS)
def test_a_key_that_the_choice_does_not_use_is_left_out_and_named_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, table: str, choice: str, key: str
) -> None:
    (tmp_path / "trace.csv").write_text("client,start,end\n0,0,1\n")
    columns = "seconds_per_example,latency_s,download_bytes_per_s,upload_bytes_per_s"
    (tmp_path / "devices.csv").write_text(f"{columns}\n0.1,0.1,1000,1000\n")
    plain = "training.optimizer = 'sgd'\n" if table == "aggregation" else ""
    found = load_experiment(written(tmp_path, f"{plain}[{table}]\n{choice}\n{key}"))
    assert found == load_experiment(written(tmp_path, f"{plain}[{table}]\n{choice}"))
    assert [f"{table}.{key.split(' ')[0]} has no effect " in text for text in caplog.messages] == [
        True
    ]


def test_a_key_goes_with_what_a_preset_has_chosen(tmp_path: Path) -> None:
    text = "[devices]\npreset = 'phones'\nperiod_s = 60\ndelay_shape = 0.5\ndropout_at = 'upload'"
    devices = load_experiment(written(tmp_path, text)).devices
    assert devices is not None
    assert (devices.period_s, devices.effective("availability")) == (60, "diurnal")


def test_a_misspelt_key_of_a_strategy_is_told_from_the_keys_of_that_strategy(
    tmp_path: Path,
) -> None:
    text = "[aggregation]\nstrategy = 'trimmed-mean'\ntrimm = 0.1"
    with pytest.raises(UserError, match=r"did you mean aggregation\.trim\?"):
        load_experiment(written(tmp_path, text))


def test_a_key_that_one_table_alone_has_needs_no_table(tmp_path: Path) -> None:
    # Also one of a strategy that is named after it
    settings = ["quorum=3", "server_learning_rate=0.5", "strategy=fedadam"]
    aggregation = load_experiment(written(tmp_path, ""), settings).aggregation.model_dump()
    assert (aggregation["quorum"], aggregation["server_learning_rate"]) == (3, 0.5)


@pytest.mark.parametrize(
    ("setting", "says"),
    [
        (
            "update.bits=4",
            r"update is \[\{'kind': .*, not a table; change it in the experiment file",
        ),
        (
            "experiment.name.x=3",
            r"experiment\.name\.x cannot be set: experiment\.name is 'b', not a table$",
        ),
        ("aggregation.quorum.=5", r"aggregation\.quorum\. cannot be set: aggregation\.quorum is 3"),
        ("aggregation.quorum.x=", r"aggregation\.quorum\.x cannot be set"),
    ],
)
def test_a_setting_that_has_no_place_is_refused(tmp_path: Path, setting: str, says: str) -> None:
    (tmp_path / "b.toml").write_text(
        '[experiment]\nname = "b"\n[aggregation]\nquorum = 3\n[[update]]\nkind = "quantise"\n'
    )
    with pytest.raises(UserError, match=says):
        load_experiment(tmp_path / "b.toml", [setting])
    table, _, rest = setting.partition(".")
    key, _, value = rest.partition("=")
    variable = f"FLUFFLE_{table}__{key}".upper()
    with pytest.raises(UserError, match=says):
        load_experiment(tmp_path / "b.toml", [], {variable: value})


def test_a_file_that_is_not_there_is_said(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="there is no experiment file"):
        load_experiment(tmp_path / "none.toml")


def test_a_file_as_windows_editors_save_it_is_read(tmp_path: Path) -> None:
    path = tmp_path / "experiment.toml"
    path.write_bytes("[task]\r\nclients = 9\r\n".encode("utf-8-sig"))
    assert load_experiment(path).task.clients == 9


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-be"])
def test_a_file_in_utf_16_is_refused_with_what_to_do(tmp_path: Path, encoding: str) -> None:
    path = tmp_path / "experiment.toml"
    path.write_bytes("\ufeff[task]\nclients = 9".encode(encoding))
    with pytest.raises(UserError, match=r"is not in UTF-8, which TOML needs\. Save it as UTF-8"):
        load_experiment(path)


@pytest.mark.parametrize(
    ("setting", "says"),
    [
        ("training.optimizer=adma", r"training\.optimizer = 'adma' .* did you mean adam\?"),
        ("training.optimizer=SGDD", r"did you mean sgd\?"),
        (
            "aggregation.qorum=5",
            r"unknown key aggregation\.qorum; did you mean aggregation\.quorum",
        ),
        ("aggregation.qorum=", r"unknown key aggregation\.qorum; did you mean aggregation\.quorum"),
        ("agregation.quorum=5", r"unknown key agregation; did you mean aggregation\?"),
        ("quorum", r"write KEY=VALUE, such as aggregation\.quorum=5"),
        ("learning_rte=5", r"unknown key learning_rte; did you mean training\.learning_rate\?"),
        (
            "name=x",
            r"name is a key of experiment and of task\. Write the table too",
        ),
        ("participation.mode=cohrt", r"did you mean cohort\?"),
    ],
)
def test_a_typo_is_met_with_what_was_meant(setting: str, says: str) -> None:
    with pytest.raises(UserError, match=says):
        load_experiment(None, [setting])


@pytest.mark.parametrize("name", ["AdamW", "rmsprop", "my_package>Mine"])
def test_optimizers_of_keras_and_of_ones_own_are_none_of_our_business(name: str) -> None:
    assert load_experiment(None, [f"training.optimizer={name}"]).training.optimizer == name


@pytest.mark.parametrize(
    ("setting", "key", "value"),
    [
        ("aggregation.strategy=FedAvg", "aggregation.strategy", "fedavg"),
        ("partition.kind=Dirichlet_by_Class", "partition.kind", "dirichlet-by-class"),
        ("task.name=MNIST_MLP", "task.name", "mnist-mlp"),
        ("evaluation.test=Always", "evaluation.test", "always"),
        ("training.learning_rate=.01", "training.learning_rate", 0.01),
    ],
)
def test_a_value_in_another_spelling_is_the_same(
    tmp_path: Path, setting: str, key: str, value: object
) -> None:
    table, name = key.split(".")
    said = f'[{table}]\n{name} = "{setting.partition("=")[2]}"\n'
    files = [written(tmp_path, "")] + [written(tmp_path, said)] * isinstance(value, str)
    for path in files:
        experiment = load_experiment(path, [setting] * (path is files[0]))
        assert getattr(getattr(experiment, table), name) == value
