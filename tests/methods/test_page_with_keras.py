"""The examples of docs/own-method.md with a Keras model."""

import pytest

from tests.methods.page import (
    EXAMPLES,
    METHODS,
    check_scaffold,
    run_as_the_page_says,
    save_files,
)

in_tensorflow = pytest.mark.tensorflow


def test_each_example_is_short() -> None:
    assert max(len(path.read_text().splitlines()) for path in EXAMPLES) <= 80


@in_tensorflow
@pytest.mark.nightly
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize("clock", ["virtual", pytest.param("real", marks=pytest.mark.rabbitmq)])
def test_a_method_learns_and_is_replayed(method, clock, start, tmp_path, monkeypatch, request):
    save_files(tmp_path)
    monkeypatch.chdir(tmp_path)
    url = request.getfixturevalue("rabbitmq").url if clock == "real" else None
    more = ["--federation", request.getfixturevalue("federation")] if url else []
    run_as_the_page_says(start, method, more, url)


@in_tensorflow
@pytest.mark.slow
def test_scaffold_follows_its_equations_on_tensorflow(start, tmp_path) -> None:
    check_scaffold(start, tmp_path, "task.name=line.py:Keras")


@pytest.mark.nightly
@pytest.mark.parametrize("client", ["Client", pytest.param("OwnLoss", marks=pytest.mark.nightly)])
def test_scaffold_follows_its_equations_on_jax(client, start, tmp_path) -> None:
    settings = ("training.engine=jax", f"training.algorithm=line.py:{client}")
    check_scaffold(start, tmp_path, "task.name=line.py:Keras", *settings, fresh=True)


@in_tensorflow
@pytest.mark.slow
def test_extras_without_an_algorithm_that_reads_them_fail_the_run(start, tmp_path) -> None:
    save_files(tmp_path)
    file = tmp_path / "scaffold.toml"
    file.write_text(file.read_text().replace('algorithm = "scaffold.py:Client"\n', ""))
    started = start("run", file, "--clock", "virtual", "--out", tmp_path / "run")
    assert started.wait() == 2
    assert "the strategy sends c/trainable/0, but no client algorithm reads it" in started.output
