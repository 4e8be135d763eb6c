import numpy as np

import fluffle as fl

np.savez("all.npz", x=np.eye(3), y=[0, 1, 0], who=["north", "north", "south"])

data = fl.read_npz("all.npz", client="who")
print(data.clients, data.x.shape)  # ('north', 'south') (3, 3)
