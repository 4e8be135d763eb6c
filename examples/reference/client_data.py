import fluffle as fl

data = fl.ClientData.of({"north": ([[1.0], [2.0]], [0, 1]), "south": ([[3.0]], [1])})
print(data.clients)  # ('north', 'south')
print(data.owners)  # [0 0 1]
