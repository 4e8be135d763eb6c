"""The last version at a site: a Keras model that loads, with the site's own layers."""

import json
from pathlib import Path

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.schemas import ClientUpdate
from fluffle.site.gate.gate import Gate
from fluffle.site.service.service import SiteService
from tests.site.policies import policy_of
from tests.site.scripted_leader import WEIGHTS, Scripted, experiment, site

pytestmark = [pytest.mark.tensorflow, pytest.mark.nightly]
__all__ = ["site"]


def test_the_stored_model_has_the_sites_own_layers_and_the_accuracy_of_its_report(
    site: Path,
) -> None:
    import keras

    # Given a site that keeps the bias, and shares no metrics
    federation = Scripted()
    personal = experiment(weights={"keep": ["*/bias"]})
    kernel = np.eye(4, 3, dtype=np.float32)
    sent = []

    def end_the_run(answer: object) -> None:
        sent.append(answer)
        federation.publish(
            1, final=True, experiment=personal, tensors={"trainable/dense/kernel": kernel}
        )

    gate = Gate(federation.port, policy_of({}))
    service = SiteService(gate, "lab-3", models_folder=site / "models", on_turn=end_the_run)
    federation.publish(
        0, experiment=personal, tensors={"trainable/dense/kernel": WEIGHTS["trainable/0"]}
    )
    # When it has trained once, and the run ends
    service.run()
    # Then its file is the model that it has measured
    folder = site / "models" / "run"
    model = keras.saving.load_model(folder / "model.keras")
    stored_kernel, bias = model.get_weights()
    assert stored_kernel.tobytes() == kernel.tobytes()
    assert bias.any()
    with np.load(site / "data.npz") as arrays:
        accuracy = np.mean(np.argmax(model(arrays["test"]), axis=1) == arrays["test_y"])
    report = json.loads((folder / "report.json").read_text())
    assert report["metrics"]["accuracy"] == pytest.approx(accuracy)
    assert (report["version"], report["held_out_examples"]) == (1, 20)
    assert f"{accuracy:.2%} at last" in (folder / "report.txt").read_text()
    # And only the update has left
    assert isinstance(federation.take(), ClientUpdate)
    assert gate.bytes_up == Envelope.of(sent[0]).size
