"""No run of a Flower app trains without the app's privacy, also if Fluffle aggregates."""

import re
from pathlib import Path

import pytest

pytest.importorskip("flwr")

import fluffle as fl
from fluffle.schemas import UserError
from tests.flower.apps import write
from tests.flower.commands import flower, log_of

pytestmark = pytest.mark.extras

ON_SERVER = "DifferentialPrivacyServerSideFixedClipping"
REPLACED = ("--set", "aggregation.strategy=fedavg")
#: A user's own classes around a strategy.
AROUND = f"""
from flwr.serverapp.strategy import {ON_SERVER}, Strategy


class Saving({ON_SERVER}): ...


class Around(Strategy):
    def __init__(self, inner):
        self.inner = inner

    def configure_train(self, *given):
        return self.inner.configure_train(*given)

    def aggregate_train(self, *given):
        return self.inner.aggregate_train(*given)

    def configure_evaluate(self, *given):
        return []

    def aggregate_evaluate(self, *given): ...

    def summary(self): ...
"""
SECURE_SERVER = """
from flwr.server import LegacyContext, ServerApp, ServerConfig
from flwr.server.strategy import FedAvg
from flwr.server.workflow import DefaultWorkflow, SecAggPlusWorkflow

app = ServerApp()


@app.main()
def main(grid, context):
    context = LegacyContext(context=context, config=ServerConfig(num_rounds=2), strategy=FedAvg())
    DefaultWorkflow(fit_workflow=SecAggPlusWorkflow(3, 2))(grid, context)
"""


def change(folder: Path, part: str, old: str, new: str) -> None:
    file = folder / folder.name / f"{part}_app.py"
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))


def wrapped(folder: Path, wrapper: str, arguments: str, older: bool) -> Path:
    """Writes an app whose FedAvg is inside one of Flower's wrappers."""
    if not older:
        return write(folder, f"{wrapper}(FedAvg(), {arguments})", f", {wrapper}")
    write(folder, older=True)
    change(folder, "server", "import FedAvg", f"import FedAvg, {wrapper}")
    change(folder, "server", "strategy=strategy", f"strategy={wrapper}(strategy, {arguments})")
    return folder


def advice_for(folder: Path) -> list[str]:
    with pytest.raises(UserError, match="differential privacy") as refusal:
        flower(folder, *REPLACED)
    return [word for pair in re.findall(r"--set \S+", str(refusal.value)) for word in pair.split()]


@pytest.mark.parametrize("older", [False, True])
def test_the_advice_for_privacy_on_the_server_gives_a_run_that_clips_and_adds_noise(
    folder: Path, older: bool
) -> None:
    # Given an app that clips updates to 0.1, and that no other strategy can replace
    wrapped(folder, ON_SERVER, "0.01, 0.1, 4", older)
    advice = advice_for(folder)
    # When the user follows the advice
    _, summary = flower(folder, *advice)
    # Then the model has moved by at most 0.1 in each round, although clients pull it much further
    run = fl.load(summary["folder"])
    moved = sum(((array - (array.ndim > 1)) ** 2).sum() for array in run.model.values()) ** 0.5
    assert 0.02 * summary["versions"] < moved < 0.1 * summary["versions"]
    assert run.experiment.privacy.noise_multiplier == 0.01
    assert summary["epsilon"] > 0


@pytest.mark.parametrize("older", [False, True])
def test_the_advice_for_adaptive_clipping_gives_a_private_run(folder: Path, older: bool) -> None:
    wrapper = "DifferentialPrivacyServerSideAdaptiveClipping"
    wrapped(folder, wrapper, "0.1, 4, clipped_count_stddev=1.0", older)
    _, summary = flower(folder, *advice_for(folder))
    privacy = fl.load(summary["folder"]).experiment.privacy
    assert privacy.clip_quantile == 0.5
    assert privacy.noise_multiplier >= 0.1


@pytest.mark.parametrize(
    ("wrapper", "arguments", "older"),
    [
        ("DifferentialPrivacyClientSideFixedClipping", "1.0, 0.1, 4", False),
        ("DifferentialPrivacyClientSideFixedClipping", "1.0, 0.1, 4", True),
        ("DifferentialPrivacyClientSideAdaptiveClipping", "0.1, 4", False),
        ("DPFedAvgFixed", "4, 0.1", True),
    ],
)
def test_privacy_that_needs_the_clients_cannot_be_replaced(
    folder: Path, wrapper: str, arguments: str, older: bool
) -> None:
    wrapped(folder, wrapper, arguments, older)
    assert advice_for(folder) == []


@pytest.mark.parametrize(
    "strategy", ["Saving(FedAvg(), 1.0, 0.1, 4)", f"Around({ON_SERVER}(FedAvg(), 1.0, 0.1, 4))"]
)
def test_privacy_inside_a_users_own_class_is_refused(folder: Path, strategy: str) -> None:
    assert advice_for(write(folder, strategy, AROUND)) == []


def test_a_replaced_wrapper_of_the_user_runs_and_is_named(folder: Path) -> None:
    code, log = log_of(write(folder, "Around(FedAvg())", AROUND), *REPLACED)
    assert code == 0
    assert "Not called: Around.aggregate_train" in log
    assert "adds noise, the run has no such protection" in log


def test_a_secure_workflow_is_refused_and_the_command_ends(folder: Path) -> None:
    write(folder, older=True)
    (folder / folder.name / "server_app.py").write_text(SECURE_SERVER)
    code, log = log_of(folder, *REPLACED)
    assert code == 2
    assert "set [secure_aggregation]" in log


def test_a_mod_for_secure_aggregation_is_refused(folder: Path) -> None:
    write(folder, older=True)
    with_mod = "from flwr.client.mod import secagg_mod\napp = ClientApp(client_fn, [secagg_mod])"
    change(folder, "client", "app = ClientApp(client_fn)", with_mod)
    with pytest.raises(UserError, match="Flower's secure aggregation"):
        flower(folder, *REPLACED)


@pytest.mark.parametrize(("clock", "repeats"), [("virtual", True), ("real", False)])
def test_the_seed_decides_local_noise_only_in_a_simulation(
    folder: Path, clock: str, repeats: bool
) -> None:
    # Given clients that clip their updates to 0.01, and add noise of about 0.005
    write(folder, "FedAvg()")
    with_mod = "from flwr.clientapp.mod import LocalDpMod\n"
    with_mod += "@app.train(mods=[LocalDpMod(0.01, 0.01, 10.0, 1e-5)])"
    change(folder, "client", "@app.train()", with_mod)
    # When the app runs twice, then the updates are clipped, and only a simulation repeats its noise
    words = ("--clock", clock, "-c", "num-server-rounds=1")
    first, second = (flower(folder, *words)[0]["arrays"] for _ in range(2))
    assert abs(first[0][0]) < 0.05
    assert (first[0] == pytest.approx(second[0], abs=1e-9)) == repeats
