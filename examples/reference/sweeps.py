import fluffle as fl

grid = {"learning_rate": [0.01, 0.03]}
try:
    runs: fl.Sweep = fl.sweep("synthetic", grid, seeds=2, versions=2, epochs=1, out="runs/rates")
except fl.SweepStopped as stopped:  # after Ctrl-C
    runs = stopped.sweep
print(len(runs.runs))  # 4
print(len(runs.table_rows()))  # 2
