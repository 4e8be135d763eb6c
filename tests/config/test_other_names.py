"""A word of another framework leads to its counterpart, wherever the user writes it."""

import inspect
import re
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

import fluffle as fl
from fluffle.commands.app import app
from fluffle.config.experiment_file import load_experiment
from fluffle.config.key_reference import find
from fluffle.config.python_arguments import resolve
from fluffle.schemas.other_names import OTHER_NAMES, hint_for

ROOT = Path(__file__).parents[2]
FUNCTIONS = (fl.run, fl.keras_task, fl.torch_task, fl.read_csv, fl.ClientData.split)


def arguments(*functions: Any) -> set[str]:
    return {name for one in functions for name in inspect.signature(one).parameters} - {"self"}


def refusal(function: Any, /, *args: Any, **kwargs: Any) -> str:
    with pytest.raises(fl.UserError) as told:
        function(*args, **kwargs)
    assert "\n" not in str(told.value)
    return str(told.value)


def test_every_counterpart_exists() -> None:
    text = " ".join(OTHER_NAMES)
    for key in set(re.findall(rf"\b(?:{'|'.join(fl.Experiment.model_fields)})\.\w+", text)):
        assert find(key)
    assert set(re.findall(r"(\w+)=", text)) <= arguments(*FUNCTIONS) | {"task"}
    assert all((ROOT / page).exists() for page in re.findall(r"\w+/\w+\.\w+", text))


@pytest.mark.slow
def test_every_word_leads_to_its_counterpart_in_python_files_and_flags() -> None:
    for ours, words in OTHER_NAMES.items():
        for word in () if ours.endswith("=") else filter(str.isidentifier, words.split()):
            assert ours in refusal(resolve, {"transfer": {word: 1}})
            if word not in ("weight_decay", "server_learning_rate"):  # these are keys, too
                assert ours in refusal(resolve, {}, {word: 1})
                assert ours in refusal(resolve, {}, {word: [object()]})
                assert ours in refusal(load_experiment, None, [f"{word}=1"])
                flag = "--" + word.replace("_", "-")
                assert ours in str(CliRunner().invoke(app, ["run", "no.toml", flag, "1"]).exception)


def test_a_key_in_the_wrong_place_leads_to_its_table() -> None:
    assert "experiment.patience" in refusal(resolve, {"training": {"patience": 3}})
    assert "training.epochs" in refusal(resolve, {"epochs": 3})
    assert "server_learning_rate" in refusal(resolve, {"aggregation": {"learning_rate": 1}})
    assert "kind" in refusal(resolve, {"partition": {"name": "iid"}})
    assert "mean training?" in refusal(resolve, {"train": {"epochs": 3}})
    assert "experiment.versions" in refusal(find, "num_rounds")


def test_a_function_names_its_own_argument_first() -> None:
    split = fl.ClientData.of({"a": ([[1], [2]], [0, 1])}).split
    for word, ours in {"test_size": "test=", "random_state": "seed=", "n_splits": "folds="}.items():
        assert ours in refusal(split, **{word: 2})
    assert "delimiter=" in refusal(fl.read_csv, "t.csv", sep=";")
    with pytest.raises(TypeError, match="standardize="):
        fl.read_frame(None, standardise=True)


@pytest.mark.tensorflow
@pytest.mark.slow
def test_all_of_fit_and_compile_has_a_counterpart() -> None:
    import keras

    assert all(map(hint_for, arguments(keras.Model.fit, keras.Model.compile)))
    assert "training.optimizer" in refusal(resolve, {}, {"optimizer": keras.optimizers.Adam()})
    assert "keras_task" in refusal(resolve, {}, {"task": keras.Sequential()})


@pytest.mark.extras
@pytest.mark.slow
def test_the_objects_of_flower_and_scikit_learn_have_a_counterpart() -> None:
    strategy = pytest.importorskip("flwr.server.strategy")
    linear = pytest.importorskip("sklearn.linear_model")
    ensemble = pytest.importorskip("sklearn.ensemble")
    for word in arguments(strategy.FedAdam, strategy.FedAvgM, strategy.FedProx, strategy.Krum):
        assert hint_for(word), word
    for key, kind, way in (
        ("strategy", strategy.FedAvg, "fluffle flower"),
        ("task", linear.LogisticRegression, "--kind sklearn"),
        ("task", ensemble.RandomForestClassifier, "limits.md"),
    ):
        for given in (kind, kind()):
            assert way in refusal(resolve, {}, {key: given})
            assert way in refusal(resolve, given)
