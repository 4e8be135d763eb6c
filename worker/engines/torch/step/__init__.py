"""One step on a batch: the forward pass, the loss, the metrics and the optimizer."""
