import fluffle as fl

experiment = fl.Experiment(
    task={"name": "digits-lr", "clients": 20},
    aggregation={"strategy": "fedbuff", "quorum": 5},
)
print(experiment.aggregation.quorum)  # 5
print(experiment.experiment.seed)  # 42
