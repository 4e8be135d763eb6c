"""A user's weights come back from a run in their own form, or are refused in one line."""

import numpy as np
import pytest

from fluffle.schemas import UserError
from fluffle.schemas.tensors import DTYPES, named
from fluffle.site.join.weight_forms import WeightForm, tensors_like
from fluffle.worker.tasks.named_arrays import from_user_arrays

ARRAYS = [np.full((number + 1, 2), number, np.float32) for number in range(12)]
FORMS = {
    "array": ARRAYS[3],
    "list": [*ARRAYS, np.array(7)],
    "dict": {
        "dense/kernel:0": ARRAYS[1].astype(DTYPES["bfloat16"]),
        "mask": np.array([0, -np.inf], np.float32),
        "steps": np.array(2**60 + 1),
    },
}


def leaves(weights):
    if isinstance(weights, dict):
        return weights
    return dict(enumerate(weights if isinstance(weights, list) else [weights]))


@pytest.mark.parametrize("weights", FORMS.values(), ids=FORMS)
def test_weights_come_back_as_they_were_in_any_order_of_the_tensors(weights):
    form = WeightForm(weights)
    model = dict(reversed(form.first.items()))
    back = form.for_user(model)
    assert type(back) is type(weights)
    assert [*leaves(back)] == [*leaves(weights)]
    for key, array in leaves(back).items():
        np.testing.assert_array_equal(array, leaves(weights)[key], strict=True)
        assert not any(np.shares_memory(array, one) for one in model.values())
    sent = tensors_like(model, back)
    assert {k: a.tobytes() for k, a in sent.items()} == {k: a.tobytes() for k, a in model.items()}


def test_without_an_example_the_names_of_the_model_decide_the_form():
    saved_list = from_user_arrays({f"arr_{n}": one for n, one in enumerate(ARRAYS)}, "")
    assert [one.shape for one in WeightForm(None).for_user(saved_list)] == [a.shape for a in ARRAYS]
    assert [*WeightForm(None).for_user({"trainable/w": ARRAYS[0]})] == ["w"]


def test_each_side_keeps_its_own_precision():
    model = {"trainable/w": np.ones(2, np.float32)}
    assert WeightForm({"w": np.zeros(2)}).for_user(model)["w"].dtype == np.float64
    assert tensors_like(model, {"w": np.zeros(2)})["trainable/w"].dtype == np.float32


@pytest.mark.parametrize(
    ("weights", "said"),
    [
        ({"w": np.ones(3), "n": 1}, r"'w' does not fit: your model has \(3,\), but the run needs"),
        ({"w": np.ones(2)}, "'n' does not fit: your model does not contain"),
        ({"w": np.ones(2), "n": 1, "b": 0.0}, "'b' does not fit: the run's model has no such"),
        ({"w": np.ones(2), "n": 1.5}, "your model has float64, but the run needs int64"),
        ([np.ones(2), 1], "have names, such as 'w'"),
        (object(), r"not a object. Pass model.state_dict\(\)"),
    ],
)
def test_weights_of_another_model_are_refused(weights, said):
    model = {"trainable/w": np.ones(2), "non_trainable/n": np.array(1)}
    with pytest.raises(UserError, match=said):
        tensors_like(model, weights)
    with pytest.raises(UserError, match=said):
        WeightForm(weights).for_user(model)


def test_a_list_is_not_matched_with_two_numbered_groups():
    with pytest.raises(UserError, match="their order is not known"):
        tensors_like(named("trainable", ARRAYS[:1]) | named("non_trainable", ARRAYS[:1]), ARRAYS)


@pytest.mark.extras
@pytest.mark.slow
@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
def test_a_state_dict_comes_back_as_tensors_that_the_module_loads(dtype):
    import torch

    def module():
        layers = torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2)
        return torch.nn.Sequential(*layers).to(getattr(torch, dtype))

    first, second = module(), module()
    first(torch.randn(4, 3, dtype=getattr(torch, dtype)))
    model = WeightForm(first.state_dict()).first
    assert {"non_trainable/1.running_var", "non_trainable/1.num_batches_tracked"} < {*model}
    back = WeightForm(second.state_dict()).for_user(model)
    torch.testing.assert_close(back, dict(first.state_dict()), rtol=0, atol=0)
    second.load_state_dict(back)


@pytest.mark.tensorflow
@pytest.mark.slow
def test_the_statistics_of_a_trained_keras_model_are_not_trained():
    import keras

    net = keras.Sequential([keras.Input((3,)), keras.layers.BatchNormalization()])
    net(np.arange(6.0).reshape(2, 3), training=True)
    form = WeightForm(net.weights)
    assert [*form.first] == ["trainable/0", "trainable/1", "non_trainable/2", "non_trainable/3"]
    net.set_weights(form.for_user(form.first))
    assert tensors_like(form.first, net.get_weights()).keys() == form.first.keys()
