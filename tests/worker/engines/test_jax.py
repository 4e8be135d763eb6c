"""The JAX engine trains what TensorFlow's does; a process has one engine, so each has its own."""

import json
import os
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("jax", reason="the extra jax is not installed")
pytest.importorskip("tensorflow")

from fluffle import Algorithm
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.engines.registry import make_trainer
from tests.worker.both_engines import CASES, DEEPER, PAIRS
from tests.worker.xla import quick_flags

#: A fixture is two processes that compile dozens of programs.
pytestmark = [pytest.mark.tensorflow, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
Outcomes = dict[str, np.ndarray]


@pytest.fixture(scope="module")
def outcomes(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcomes]:
    """What each engine gives, by its name; compiled quickly."""
    flags = {"XLA_FLAGS": quick_flags()}
    return by_engine(tmp_path_factory.mktemp("engines"), environment=flags)


@pytest.fixture(scope="module")
def deeper(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcomes]:
    """The same of layers that take longer; compiled as for users."""
    return by_engine(tmp_path_factory.mktemp("deeper"), "deeper")


@pytest.fixture(scope="module")
def turns(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Outcomes]:
    """What client algorithms make on each engine."""
    return by_engine(tmp_path_factory.mktemp("algorithms"), "algorithms")


def by_engine(
    folder: Path, *words: str, environment: dict[str, str] | None = None
) -> dict[str, Outcomes]:
    found = {}
    for engine in ("jax", "tensorflow"):
        file = folder / f"{engine}.npz"
        command = [sys.executable, "-m", "tests.worker.both_engines", engine, str(file), *words]
        subprocess.run(command, check=True, cwd=ROOT, env={**os.environ, **(environment or {})})
        found[engine] = {name.replace("|", "/"): a for name, a in np.load(file).items()}
    return found


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
def test_both_engines_train_the_same(outcomes: dict[str, Outcomes], case: str) -> None:
    compare(outcomes, case)


@pytest.mark.nightly
@pytest.mark.parametrize("case", DEEPER)
def test_both_train_larger_layers_the_same(deeper: dict[str, Outcomes], case: str) -> None:
    compare(deeper, case)


@pytest.mark.nightly
@pytest.mark.parametrize("case", [", ".join(pair) for pair in PAIRS])
def test_client_algorithms_do_the_same_on_both(turns: dict[str, Outcomes], case: str) -> None:
    compare(turns, case)


def compare(outcomes: dict[str, Outcomes], case: str) -> None:
    ours, theirs = outcomes["jax"], outcomes["tensorflow"]
    names = [name for name in theirs if name.startswith(f"{case}/")]
    assert sorted(names) == sorted(name for name in ours if name.startswith(f"{case}/"))
    for name in names:
        assert ours[name].dtype == theirs[name].dtype
        np.testing.assert_allclose(ours[name], theirs[name], rtol=1e-4, atol=1e-5, err_msg=name)


@pytest.mark.slow
def test_both_engines_measure_what_decisions_are_made_on(outcomes: dict[str, Outcomes]) -> None:
    assert all("nesterov/evaluated/validation_loss" in found for found in outcomes.values())


@pytest.mark.slow
def test_what_would_be_trained_otherwise_than_it_is_meant_is_refused(
    outcomes: dict[str, Outcomes],
) -> None:
    found = outcomes["jax"]
    assert "the model has 3 outputs, so labels must be 0 to 2" in str(found["refused/Far"])
    assert "target_accuracy would never stop the run" in str(found["refused/Unmeasured"])


@pytest.mark.slow
def test_clients_of_a_small_model_train_together_by_default(
    outcomes: dict[str, Outcomes],
) -> None:
    assert outcomes["jax"]["lanes"].tolist() == [8, 8, 8, 1]


@pytest.mark.nightly
def test_programs_for_cuda_keep_the_examples_on_the_gpu() -> None:
    command = [sys.executable, "-m", "tests.worker.engines.jax_for_cuda"]
    environment = os.environ | {"XLA_FLAGS": quick_flags()}
    said = subprocess.run(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE, check=True)
    facts = json.loads(said.stdout)
    # A training and an evaluation get the same bytes from the host, whatever the data set is.
    assert len(facts["uint8"]) == 2
    assert facts["uint8"] == facts["int32"] == facts["larger"]
    assert not any(program["outside"] for program in facts["uint8"])
    # A GPU takes many more small models than a CPU. Of large ones, it takes as many as fit.
    assert facts["lanes"] == [8, 256, 256, 8, 1, 8]


@pytest.mark.slow
def test_runs_on_jax_do_not_import_tensorflow(outcomes: dict[str, Outcomes]) -> None:
    # Given runs from the first seed to the saved model: Keras would import it to see if it is there
    assert outcomes["jax"]["imported"].tolist() == ["jax"]


@pytest.mark.nightly
@pytest.mark.parametrize("check", ["lanes", "simulations", "memory"])
def test_as_on_a_gpu(check: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.worker.engines.jax_played_gpu", check, tmp_path]
    environment = os.environ | ({} if check == "memory" else {"XLA_FLAGS": quick_flags()})
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert ("The memory is too small for 48 clients" in done.stdout) == (check == "memory")


def test_what_it_does_without_is_said() -> None:
    from fluffle.worker.engines.jax.support_checks import check_plan

    # Given a plan that a leader of another release has let through
    plan = Plan.of(Experiment.model_validate({"training": {"engine": "jax"}}), "delta")
    steps = plan.training.model_copy(update={"steps": 3})
    with pytest.raises(UserError, match=r"does not support training\.steps"):
        check_plan(plan.model_copy(update={"training": steps}))


@pytest.mark.slow
def test_an_algorithm_of_ones_own_has_to_say_that_it_trains_on_jax() -> None:
    from fluffle.worker.engines.jax.support_checks import check_algorithm

    class ForTensorFlow(Algorithm):
        """As most are."""

    tables = {"training": {"engine": "jax", "algorithm": "near.py:Near"}}
    plan = Plan.of(Experiment.model_validate(tables), "delta")
    with pytest.raises(
        UserError, match=r"'near\.py:Near' works only with TensorFlow\. Remove training"
    ):
        check_algorithm(plan, ForTensorFlow())


@pytest.mark.slow
def test_a_process_with_another_engine_says_so() -> None:
    plan = Plan.of(Experiment.model_validate({"training": {"engine": "jax"}}), "delta")
    with pytest.raises(UserError, match="Start the process with FLUFFLE_ENGINE=jax"):
        make_trainer(plan)


@pytest.mark.slow
def test_lanes_are_for_jax(caplog: pytest.LogCaptureFixture) -> None:
    Experiment.model_validate({"training": {"lanes": 4}})
    assert "training.lanes has no effect without training.engine" in caplog.text


@pytest.mark.slow
def test_a_run_has_the_same_bytes_on_any_number_of_slots(outcomes: dict[str, Outcomes]) -> None:
    one, three = (str(outcomes["jax"][f"slots/{slots}"]) for slots in (1, 3))
    assert len(one) == 64
    assert one == three


@pytest.mark.nightly
def test_slots_and_threads_change_no_byte_as_users_have_it_compiled(
    deeper: dict[str, Outcomes],
) -> None:
    for how, slots in (("slots", (1, 3)), ("threads", (2, 6))):
        one, more = (str(deeper["jax"][f"{how}/{count}"]) for count in slots)
        assert one == more


@pytest.mark.slow
def test_threads_that_share_steps_give_the_same_bytes_whoever_shares_them(
    outcomes: dict[str, Outcomes],
) -> None:
    two, six = (str(outcomes["jax"][f"threads/{slots}"]) for slots in (2, 6))
    assert len(two) == 64
    assert two == six


@pytest.mark.slow
def test_of_those_that_share_a_step_one_fails_alone(outcomes: dict[str, Outcomes]) -> None:
    failed, *others = sorted(
        (str(outcomes["jax"][f"broken/{client}"]) for client in range(4)), key=len, reverse=True
    )
    assert "example 5" in failed
    assert others == ["3", "3", "3"]


@pytest.mark.slow
def test_padding_changes_no_result() -> None:
    command = [sys.executable, "-m", "tests.worker.engines.jax_padding"]
    environment = os.environ | {"XLA_FLAGS": quick_flags()}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert done.stdout.splitlines() == ["plain", "an own layer for each example"]


@pytest.mark.nightly
def test_examples_without_room_on_the_device_give_the_same_bytes() -> None:
    command = [sys.executable, "-m", "tests.worker.engines.jax_from_host"]
    environment = {**os.environ, "XLA_FLAGS": quick_flags()}
    said = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert said.returncode == 0, said.stderr[-2000:]
    assert said.stdout.count("copies its examples to the GPU") == 4
