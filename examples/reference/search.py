import fluffle as fl

rates = {"learning_rate": fl.Range(0.001, 0.1, log=True)}
halving = fl.Halving(2, factor=3)
runs = fl.sweep("synthetic", rates, random=3, halving=halving, versions=6, epochs=1)
print(sorted(row["versions"] for row in runs.rows()))  # [2, 2, 6]
