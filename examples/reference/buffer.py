import numpy as np

import fluffle as fl

state = fl.with_model({"trainable/0": np.array([10.0])})
state = fl.add_to_buffer(state, 1.0, {"trainable/0": np.array([2.0])})
state = fl.add_to_buffer(state, 3.0, {"trainable/0": np.array([6.0])})
print(fl.buffered(state, "updates"), fl.buffered(state, "weight"))  # 2.0 4.0

stepped = fl.next_version(state, lambda key, w, total: w + fl.mean_of(state, w, total))
print(stepped["model/trainable/0"])  # [15.]
