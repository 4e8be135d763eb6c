"""Small Flower apps, as users write them. Each client pulls the model to its own number."""

from pathlib import Path

PROJECT = """
[project]
name = "pull"
version = "1"

[tool.flwr.app.components]
serverapp = "{name}.server_app:app"
clientapp = "{name}.client_app:app"

[tool.flwr.app.config]
num-server-rounds = 4
rate = 0.5
pause = 0.0
where.name = "here"

[tool.flwr.federations]
default = "local-simulation"

[tool.flwr.federations.local-simulation]
options.num-supernodes = 4
"""

CLIENT = """
import time
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp

opened = []


def counted(message, context, call_next):
    reply = call_next(message, context)
    reply.content["metrics"]["mods"] = 1
    return reply


app = ClientApp(mods=[counted])


@app.lifespan()
def lifespan(context):
    opened.append(context.node_id)
    yield
    opened.clear()


@app.train()
def train(message, context):
    time.sleep(context.run_config["pause"])
    turns = context.state.config_records.get("mine", ConfigRecord({"turns": 0}))["turns"] + 1
    context.state["mine"] = ConfigRecord({"turns": turns})
    own = context.node_config["partition-id"]
    assert context.node_config["num-partitions"] == 4
    weights = [
        array + context.run_config["rate"] * (own - array)
        for array in message.content["arrays"].to_numpy_ndarrays()
    ]
    metrics = {
        "num-examples": own + 1,
        "round": message.content["config"]["server-round"],
        "step": message.content["config"].get("step", 0),
        "turns": turns,
        "opened": len(opened),
    }
    content = RecordDict({"arrays": ArrayRecord(weights), "metrics": MetricRecord(metrics)})
    return Message(content, reply_to=message)


@app.evaluate()
def evaluate(message, context):
    (value,) = message.content["arrays"].to_numpy_ndarrays()[0]
    turns = context.state.config_records.get("mine", ConfigRecord({"turns": 0}))["turns"]
    loss = abs(float(value) - 2)
    metrics = {"num-examples": 1, "eval_loss": loss, "both": [1.0, 2.0], "kept": turns}
    return Message(RecordDict({"metrics": MetricRecord(metrics)}), reply_to=message)
"""

SERVER = """
import json

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, MetricRecord
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg{more}

app = ServerApp()


class Slower(FedAvg):
    def configure_train(self, server_round, arrays, config, grid):
        config["step"] = server_round // 2
        return super().configure_train(server_round, arrays, config, grid)


def measured(server_round, arrays):
    (value,) = arrays.to_numpy_ndarrays()[0]
    return MetricRecord({{"accuracy": 1 / (1 + abs(float(value) - 2)), "at": server_round}})


@app.main()
def main(grid, context):
    result = {strategy}.start(
        grid=grid,
        initial_arrays=ArrayRecord([np.zeros(1), np.ones((2, 3), np.float32)]),
        num_rounds=context.run_config["num-server-rounds"],
        train_config=ConfigRecord({{"lr": 0.1}}),
        evaluate_fn=measured,
    )
    found = {{
        "arrays": [array.tolist() for array in result.arrays.to_numpy_ndarrays()],
        "train": {{k: dict(v) for k, v in result.train_metrics_clientapp.items()}},
        "clients": {{k: dict(v) for k, v in result.evaluate_metrics_clientapp.items()}},
        "server": {{k: dict(v) for k, v in result.evaluate_metrics_serverapp.items()}},
    }}
    print("RESULT " + json.dumps(found))
"""

OLDER_CLIENT = """
from flwr.client import ClientApp, NumPyClient


class Client(NumPyClient):
    def __init__(self, own):
        self.own = own

    def get_parameters(self, config):
        import numpy as np
        return [np.zeros(1)]

    def fit(self, parameters, config):
        return [a + config["rate"] * (self.own - a) for a in parameters], 1, {"own": self.own}

    def evaluate(self, parameters, config):
        return abs(float(parameters[0][0]) - 1.5), 1, {"accuracy": 0.5}


def client_fn(context):
    return Client(context.node_config["partition-id"]).to_client()


app = ClientApp(client_fn)
"""

OLDER_SERVER = """
from flwr.server import ServerApp, ServerAppComponents, ServerConfig
from flwr.server.strategy import FedAvg


def mean(metrics):
    return {"accuracy": sum(one["accuracy"] for _, one in metrics) / len(metrics)}


def server_fn(context):
    strategy = FedAvg(
        on_fit_config_fn=lambda server_round: {"rate": 1 / server_round},
        evaluate_metrics_aggregation_fn=mean,
    )
    return ServerAppComponents(strategy=strategy, config=ServerConfig(num_rounds=2))


app = ServerApp(server_fn=server_fn)
"""


def write(folder: Path, strategy: str = "Slower()", more: str = "", older: bool = False) -> Path:
    """Write an app into a new folder, whose name is that of its package; returns the folder."""
    package = folder / folder.name
    package.mkdir(parents=True)
    (folder / "pyproject.toml").write_text(PROJECT.format(name=folder.name))
    (package / "__init__.py").touch()
    server = OLDER_SERVER if older else SERVER.format(strategy=strategy, more=more)
    (package / "server_app.py").write_text(server)
    (package / "client_app.py").write_text(OLDER_CLIENT if older else CLIENT)
    return folder


#: The beginning of an app in one file, whose model is one number. Client k has the value k + 1 and
#: 10 (k + 1) examples, and moves the model towards its value.
ONE_NUMBER = """
import json
import os
import time

import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.client import NumPyClient
from flwr.clientapp import ClientApp
from flwr.common import ndarrays_to_parameters
from flwr.server import ServerAppComponents, ServerConfig
from flwr.server import strategy as older
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg

client, server = ClientApp(), ServerApp()
ZERO = dict(initial_parameters=ndarrays_to_parameters([np.zeros(1)]), fraction_evaluate=0.0)
#: The clients that have trained in this process.
trained = []


def show(result):
    print("RESULT " + json.dumps(result))


def number_in(result):
    return result.arrays.to_numpy_ndarrays()[0].item()


def start(strategy, grid, rounds=3, **more):
    return strategy.start(grid, ArrayRecord([np.zeros(1)]), rounds, **more)


def moved(model, config, context):
    own = context.node_config["partition-id"] + 1
    trained.append(own)
    turns = context.state.config_records.get("kept", {"turns": 0})["turns"] + 1
    context.state["kept"] = ConfigRecord({"turns": turns})
    return model + config.get("rate", 0.5) * (own - model), 10 * own, {"turns": turns}


@client.train()
def train(message, context):
    (model,) = message.content["arrays"].to_numpy_ndarrays()
    model, examples, metrics = moved(model, message.content["config"], context)
    metrics = MetricRecord({"num-examples": examples, **metrics})
    content = RecordDict({"arrays": ArrayRecord([model]), "metrics": metrics})
    return Message(content, reply_to=message)


@client.evaluate()
def evaluate(message, context):
    metrics = MetricRecord({"num-examples": 1, "loss": 1.0, "confusion": list(range(100))})
    return Message(RecordDict({"metrics": metrics}), reply_to=message)


class Site(NumPyClient):
    def __init__(self, node):
        self.node = node

    def fit(self, arrays, config):
        model, examples, metrics = moved(arrays[0], config, self.node)
        return [model], examples, metrics


def older_app(strategy, rounds=3, timeout=None, mods=None, **more):
    config = ServerConfig(rounds, timeout)
    parts = lambda context: ServerAppComponents(strategy=strategy(), config=config, **more)
    return ClientApp(lambda context: Site(context).to_client(), mods), ServerApp(server_fn=parts)


"""


def write_one_number(folder: Path, rest: str) -> Path:
    """Write an app with four clients: ``ONE_NUMBER``, and this code. Returns the folder."""
    folder.mkdir()
    project = PROJECT.format(name=folder.name).replace(".server_app:app", ":server")
    (folder / "pyproject.toml").write_text(project.replace(".client_app:app", ":client"))
    (folder / f"{folder.name}.py").write_text(ONE_NUMBER + rest)
    return folder


#: The server lowers the clients' rate whenever the loss gets worse.
RATE_FOLLOWS_THE_LOSS = """
plan = {"rate": 2.5, "best": np.inf}


def measure(number, arrays, config):
    loss = abs(arrays[0].item() - 3)
    if loss >= plan["best"]:
        plan["rate"] /= 4
    plan["best"] = min(plan["best"], loss)
    return loss, {"model": arrays[0].item()}


client, server = older_app(
    lambda: older.FedAvg(
        evaluate_fn=measure, on_fit_config_fn=lambda _: {"rate": plan["rate"]}, **ZERO
    ),
    rounds=6,
)
"""
