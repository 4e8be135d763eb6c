"""The named metrics have scikit-learn's values, however the examples are cut into batches."""

import math

import numpy as np
import pytest

from fluffle.schemas.metrics.criterion import NAMED
from fluffle.worker.metrics.built_in import NamedMetrics
from fluffle.worker.metrics.predictions import class_predictions, label_predictions

sklearn = pytest.importorskip("sklearn.metrics")

pytestmark = pytest.mark.extras


def measured(form, outputs, y, are_logits, **more):
    metrics = NamedMetrics(NAMED)
    for rows in np.array_split(np.arange(len(y)), 7):
        metrics.add(form(outputs[rows], y[rows], are_logits, **more))
    return {name: metrics.value(name) for name in NAMED}


def of_predictions(y, predicted, average):
    scores = {name: getattr(sklearn, f"{name}_score") for name in ("f1", "precision", "recall")}
    return {n: score(y, predicted, average=average, zero_division=0) for n, score in scores.items()}


@pytest.mark.parametrize("classes", [2, 5])
@pytest.mark.parametrize("form", ["logits", "probabilities", "unknown", "one-hot", "tokens"])
def test_classes(classes, form):
    rng = np.random.default_rng(classes)
    y = np.sort(rng.integers(classes, size=300))
    logits = rng.normal(size=(300, classes)) + np.eye(classes)[y]
    logits[:, 0] -= 9 * (classes > 2)  # a class that is never predicted
    shares = np.exp(logits) / np.exp(logits).sum(axis=1, keepdims=True)
    if form == "tokens":  # sequences of three tokens, and one that is ignored
        outputs = np.pad(logits.reshape(100, 3, classes), [(0, 0), (0, 1), (0, 0)]).swapaxes(1, 2)
        targets = np.pad(y.reshape(100, 3), [(0, 0), (0, 1)], constant_values=-100)
        found = measured(class_predictions, outputs, targets, True, axis=1, ignored=-100)
    else:
        outputs = logits if form == "logits" else shares
        targets = np.eye(classes)[y] if form == "one-hot" else y
        found = measured(
            class_predictions, outputs, targets, None if form == "unknown" else form == "logits"
        )
    expected = of_predictions(y, logits.argmax(1), "binary" if classes == 2 else "macro") | {
        "auc": sklearn.roc_auc_score(y, shares if classes > 2 else shares[:, 1], multi_class="ovr"),
        "balanced_accuracy": sklearn.balanced_accuracy_score(y, logits.argmax(1)),
        "perplexity": math.exp(sklearn.log_loss(y, shares)),
    }
    assert found == pytest.approx(expected)


@pytest.mark.parametrize("labels", [1, 3])
@pytest.mark.parametrize("are_logits", [True, False])
def test_yes_or_no_labels_with_ties(labels, are_logits):
    rng = np.random.default_rng(labels)
    y = (rng.uniform(size=(300, labels)) < 0.2).astype(int)
    logits = np.round(rng.normal(size=y.shape) + y)
    shares = 1 / (1 + np.exp(-logits))
    found = measured(label_predictions, logits if are_logits else shares, y.squeeze(), are_logits)
    expected = of_predictions(y, logits > 0, "binary" if labels == 1 else "macro") | {
        "auc": sklearn.roc_auc_score(y, shares),
        "balanced_accuracy": np.mean(
            [*map(sklearn.balanced_accuracy_score, y.T, (logits > 0).T, strict=True)]
        ),
        "perplexity": math.exp(sklearn.log_loss(y.ravel(), shares.ravel())),
    }
    assert found == pytest.approx(expected)


def test_one_class_has_no_auc_and_a_diverged_model_has_no_metric():
    y = np.zeros(14, int)
    assert math.isnan(measured(class_predictions, np.eye(2)[y], y, True)["auc"])
    assert all(
        map(math.isnan, measured(class_predictions, np.full((14, 2), np.nan), y, True).values())
    )


@pytest.mark.parametrize("positive", [0, 1])
def test_the_positive_class_is_scikit_learns_pos_label(positive):
    y, predicted = np.random.default_rng(0).integers(2, size=(2, 50))
    for batch in (
        class_predictions(np.eye(2)[predicted], y, True),
        label_predictions(predicted, y, False),
    ):
        metrics = NamedMetrics(NAMED, positive)
        metrics.add(batch)
        for name, value in of_predictions(y == positive, predicted == positive, "binary").items():
            assert metrics.value(name) == pytest.approx(value)
