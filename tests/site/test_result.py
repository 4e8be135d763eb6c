"""A site stores the run's result, and its report has the figures of the model beside it."""

import json
import threading
from pathlib import Path

import numpy as np
import pytest

import fluffle as fl
from fluffle.site.gate.gate import Gate
from fluffle.site.page.results import _result
from fluffle.site.policy.rules import SitePolicy
from fluffle.site.service.model_store import stored_report
from fluffle.site.service.service import SiteService
from fluffle.site.training_process.copy_model_files import copy_model
from fluffle.site.training_process.process import Interrupted
from fluffle.site.training_process.protocol import Save, Saved
from fluffle.worker.tasks import registry
from tests.aggregator.scripted_sites import SiteFederation
from tests.site.in_process import in_process
from tests.site.scripted_leader import Scripted, experiment, site

__all__ = ["site"]

#: Version v has the weight v, and version 2 is the best one.
TASK = """
import numpy as np
from fluffle import ArrayTask, Examples


class Overshoots(ArrayTask):
    def weights(self):
        return {"w": np.zeros(1, np.float32)}

    def test(self):
        return Examples(np.ones((100, 1), np.float32), np.arange(100) % 2)

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 100, {}, None

    def evaluate(self, weights):
        return {"loss": abs(float(weights["w"][0]) - 2.25)}
"""


def stored(folder: Path) -> tuple[float, dict]:
    with np.load(folder / "model.npz") as arrays:
        return float(arrays["w"][0]), json.loads((folder / "report.json").read_text())


def test_an_interrupted_copy_leaves_the_earlier_model_and_its_report(tmp_path: Path) -> None:
    earlier = {tmp_path / name: "earlier" for name in ("model.npz", "report.json")}
    for file, text in earlier.items():
        file.write_text(text)

    def child_that_is_ended(request):
        if not isinstance(request, Save):
            raise Interrupted("the study is no longer approved")
        return Saved(name="model.npz", sizes={"model.npz": 9}, columns=None, classes=None)

    request = Save(weights={}, state=None, is_best=False)
    with pytest.raises(Interrupted):
        copy_model(child_that_is_ended, request, tmp_path, outdated=tmp_path / "report.json")
    assert {file: file.read_text() for file in tmp_path.iterdir()} == earlier


@pytest.mark.parametrize(("keys", "wanted"), [({"patience": 2}, 2), ({"versions": 5}, 5)])
def test_a_site_stores_the_model_that_the_organiser_gets(
    tmp_path: Path, keys: dict[str, int], wanted: int
) -> None:
    (tmp_path / "overshoots.py").write_text(TASK)
    registry.set_local_task(f"{tmp_path / 'overshoots.py'}:Overshoots", None)
    federation = SiteFederation(
        tmp_path / "run",
        ["lab"],
        initial={"trainable/w": np.zeros(1, np.float32)},
        mode="cohort",
        experiment=keys,
        training={},
        aggregation={"strategy": "fedavg"},
        evaluation={"every_updates": 0},
    )

    def start(models: Path) -> tuple[SiteService, threading.Thread]:
        policy = SitePolicy.model_validate({"evaluation": {}, "alone": {}})
        gate = Gate(federation.broker.worker("lab", 0), policy)
        service = SiteService(gate, "lab", models_folder=models, launches=in_process())
        thread = threading.Thread(target=service.run, daemon=True)
        thread.start()
        return service, thread

    _, thread = start(tmp_path / "present")
    while federation.service.outcome is None:
        assert thread.is_alive()
        federation.service.pump(0.01)
    thread.join()
    # And a site that was away at the end gets the same
    service, thread = start(tmp_path / "away")
    while not (tmp_path / "away/run/best.npz").exists():
        thread.join(0.01)
    service.stop()
    thread.join()

    run = fl.load(tmp_path / "run")
    assert (run.weights()["trainable/w"][0], run.loss) == (wanted, abs(wanted - 2.25))
    for folder in ("present", "away"):
        weight, report = stored(tmp_path / folder / "run")
        assert (weight, report["version"], report["metrics"]["loss"]) == (wanted, wanted, run.loss)
        assert report["compared_with_alone"]["metrics"]["loss"]["federated"] == run.loss
        assert report["best"]["version"] == 2


@pytest.mark.slow
@pytest.mark.tensorflow
def test_with_ditto_the_report_describes_the_personal_model_in_the_file(site: Path) -> None:
    import keras

    federation = Scripted()
    ditto = experiment(training={"algorithm": "ditto", "optimizer": "sgd", "learning_rate": 0.5})
    service = SiteService(
        Gate(federation.port),
        "lab-3",
        models_folder=site / "models",
        launches=in_process(),
        on_turn=lambda _: federation.publish(1, final=True, experiment=ditto),
    )
    federation.publish(0, experiment=ditto)
    service.run()

    model = keras.saving.load_model(site / "models/run/model.keras")
    assert model.get_weights()[0].any()  # the global model has only zeros
    with np.load(site / "data.npz") as arrays:
        loss, _ = model.evaluate(arrays["test"], arrays["test_y"], verbose=0)
    report = json.loads((site / "models/run/report.json").read_text())
    assert report["metrics"]["loss"] == pytest.approx(loss, rel=1e-4)


def test_the_result_of_a_tiny_site_says_what_it_was_trained_and_measured_on(tmp_path: Path) -> None:
    tiny = TASK.replace("(100, 1)", "(1, 1)").replace("arange(100)", "arange(1)")
    (tmp_path / "tiny.py").write_text(tiny.replace("}, 100, {}", "}, 4, {}"))
    registry.set_local_task(f"{tmp_path / 'tiny.py'}:Overshoots", None)
    federation = Scripted()
    model = {"experiment": experiment(training={}), "tensors": {"trainable/w": np.zeros(1, "f4")}}
    service = SiteService(
        Gate(federation.port, SitePolicy()),
        "lab-3",
        models_folder=tmp_path / "models",
        launches=in_process(),
        on_turn=lambda _: federation.publish(1, final=True, **model),
    )
    federation.publish(0, **model)
    service.run()

    folder = tmp_path / "models/run"
    text = (folder / "report.txt").read_text()
    assert "1 more withheld by the policy; trained on 4 examples" in text
    assert "held out   1 example\n" in text
    assert _result(folder, *stored_report(folder)).caption.endswith("site's 1 held-out example")
