"""The AUC from sites' bins, against a count of all pairs, and which bins may leave a site."""

from typing import Any

import numpy as np
import pytest

from fluffle.broker import Envelope
from fluffle.broker.embedded import EmbeddedBroker
from fluffle.broker.rabbitmq.amqp.message_properties import LONGEST_VALUE
from fluffle.schemas import Evaluation, RunStamp
from fluffle.schemas.wire.auc_bins import AucBins, pooled_auc
from fluffle.site.gate.gate import Gate
from fluffle.site.policy.rules import SitePolicy
from fluffle.worker.metrics.binary_scores import ScoreCollector
from fluffle.worker.metrics.predictions import class_predictions, label_predictions

RUN = RunStamp(run_id="run", run_started=1, epoch=1)
SHARING = {"evaluation": {"min_per_auc_bin": 10}}


def patients(seed: int, ill: int, well: int, shift: float = 0.0) -> tuple[Any, Any]:
    truth = np.arange(ill + well) < ill
    return np.random.default_rng(seed).gumbel(size=len(truth)) + 1.5 * truth + shift, truth


def evaluation(bins: AucBins | None) -> Envelope:
    result = {"metrics": {"auc": 0.8, "loss": 1.0}, "examples": 100, "auc_bins": bins}
    return Envelope.of(Evaluation(run=RUN, version=1, worker="site:lab", **result))


def leaving(policy: dict[str, Any], bins: AucBins) -> Any:
    broker = EmbeddedBroker()
    leader = broker.aggregator()
    leader.lead(1)
    leader.consume(10)
    Gate(broker.worker("lab", 0), SitePolicy.model_validate(policy)).submit(evaluation(bins))
    delivery = leader.receive(0)
    assert delivery is not None
    return AucBins.from_json(delivery.envelope.headers.get("auc_bins"))


@pytest.mark.parametrize(("ill", "within"), [(60, 0.005), (12, 0.02)])
def test_the_auc_from_bins_is_that_of_all_patients(ill: int, within: float) -> None:
    sites = [patients(seed, ill, 300, shift=2.0 * seed) for seed in range(3)]
    scores, truth = map(np.concatenate, zip(*sites, strict=True))
    exact = np.mean(scores[truth][:, None] > scores[~truth])
    bins = [leaving(SHARING, AucBins.of(*site, 10)) for site in sites]
    assert pooled_auc(bins) == pytest.approx(exact, abs=within)
    assert np.mean([pooled_auc([one]) for one in bins]) > exact + 0.1


def test_equal_scores_count_half() -> None:
    assert pooled_auc([AucBins.of(np.full(40, 0.1), np.arange(40) < 13, 10)]) == 0.5


@pytest.mark.parametrize(
    ("policy", "ill", "why"),
    [
        ({"evaluation": {}}, 50, "has no min_per_auc_bin"),
        (SHARING, 9, "only 9 held-out"),
        (SHARING, 0, "only 0 held-out"),
        ({"evaluation": {"min_per_auc_bin": 10, "may_leave": ["loss"]}}, 50, "does not name auc"),
        (SHARING | {"numbers": {"largest": 1.0}}, 50, "beyond largest"),
    ],
)
def test_metrics_leave_without_bins_that_the_policy_does_not_allow(
    policy: dict[str, Any], ill: int, why: str, said: list[str]
) -> None:
    assert leaving(policy, AucBins.of(*patients(0, ill, 50), 10)) is None
    assert any(why in line for line in said)


def test_bins_fit_into_a_header_and_leave_the_body_that_earlier_releases_read() -> None:
    scores, truth = patients(0, 100_000, 100_000, shift=-100)
    sent = evaluation(AucBins.of(scores * 1e-7, truth, 10))
    assert len(str(sent.headers["auc_bins"])) <= LONGEST_VALUE
    assert sent.body == evaluation(None).body


def test_all_forms_of_outputs_give_the_same_log_odds() -> None:
    odds = np.array([-2.0, 0.5, 3.0])
    chances = 1 / (1 + np.exp(-odds))
    y = np.array([0, 1, 1])
    for batch in (
        label_predictions(odds, y, True),
        label_predictions(chances, y, False),
        class_predictions(np.c_[np.ones(3), 1 + odds], y, True),
        class_predictions(np.c_[1 - chances, chances], y, False),
    ):
        scores = ScoreCollector()
        scores.add(batch)
        assert np.array(scores.arrays()) == pytest.approx(np.array([odds, y]))
