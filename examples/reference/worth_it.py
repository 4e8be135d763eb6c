import fluffle as fl

run = fl.run("synthetic", versions=3, clock="virtual")

rows = fl.baselines(run, clients=2)
print([row["trained_as"] for row in rows])  # ['federated', 'pooled', 'alone']
print(run.clients["alone_accuracy"].count())  # 2
