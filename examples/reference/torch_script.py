import torch
from torch import nn

import fluffle as fl

x = torch.randn(500, 4, generator=torch.Generator().manual_seed(0))
y = (x[:, 0] > 0).long()

task = fl.torch_task(lambda: nn.Linear(4, 2), train=(x[:400], y[:400]), test=(x[400:], y[400:]))
run = fl.run(task=task, clients=4, versions=20, learning_rate=0.1, clock="virtual", slots=1)
print(run.accuracy > 0.8, type(run.model).__name__)  # True Linear
