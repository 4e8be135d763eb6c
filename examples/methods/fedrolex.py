"""FedRolex (Alam et al., arXiv 2212.01548): a small client trains a window of each hidden layer's
units. The window moves by one unit with each version, and wraps around. With ``rolls = false``, it
stays at the first units, as in HeteroFL (arXiv 2010.01264), without that paper's scaler.

The model is a PyTorch chain of linear or convolutional layers with ReLU, pooling or Flatten
between them.
"""

import numpy as np

import fluffle as fl


def model_of(state):
    return {k.removeprefix("model/"): a for k, a in state.items() if k.startswith("model/")}


class FedRolex(fl.Strategy):
    sends = "weights"

    def __init__(self, widths, rolls=True):
        self.widths, self.rolls = widths, rolls

    def init(self, weights):
        return fl.with_model(weights) | {"server/start": np.array(0)}

    def for_client(self, state, client):
        model = model_of(state)
        width = self.widths[int(client) % len(self.widths)]
        layers = [name.removesuffix("weight") for name in model if name.endswith("weight")]
        submodel = {}
        inputs, before = slice(None), 0
        for layer in layers:
            shape = model[layer + "weight"].shape
            if len(shape) < 2 or (before and shape[1] % before):
                raise fl.UserError(
                    f"FedRolex takes only plain linear layers and convolutions: {layer}"
                )
            if before:  # after Flatten, each channel has several inputs in a row
                inputs = np.arange(shape[1]).reshape(before, -1)[inputs].ravel()
            units = shape[0]
            window = (state["server/start"] + np.arange(max(1, int(width * units)))) % units
            outputs = slice(None) if layer == layers[-1] else window
            submodel[layer + "weight"] = (outputs, inputs)
            if layer + "bias" in model:
                submodel[layer + "bias"] = outputs
            inputs, before = outputs, units
        return fl.Order(submodel=submodel)

    def accept(self, state, update, staleness):
        for name, index in update.submodel.items():
            shape = state[f"model/{name}"].shape
            state.setdefault(f"buffer/sum/{name}", np.zeros(shape))[index] += update.tensors[name]
            state.setdefault(f"buffer/count/{name}", np.zeros(shape))[index] += 1
        return state

    def step(self, state):
        """Each value becomes the mean of the clients that have trained it."""
        following = {"server/start": state["server/start"] + self.rolls}
        for name, x in model_of(state).items():
            count = state[f"buffer/count/{name}"]
            mean = state[f"buffer/sum/{name}"] / np.maximum(count, 1)
            following[f"model/{name}"] = np.where(count > 0, mean, x).astype(x.dtype)
        return following
