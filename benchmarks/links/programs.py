"""Starts each program on a federation's hosts, with TLS, and reads the models that it makes."""

import shutil
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import workload
from federation import HERE, Federation
from network import CENTRE

import fluffle as fl
from fluffle.aggregator.ledger.view import open_ledger
from fluffle.broker.admin.private_server import CONF, find_server
from fluffle.schemas import UserError

SITES = [f"site{number}" for number in range(workload.SITES)]
PORT = 8002
FLOWER = ("flwr==1.47.0",)
NVFLARE = ("nvflare==2.9.0",)
#: NVFlare's quantisation imports these, also for NumPy's arrays.
QUANTISING = (*NVFLARE, "torch==2.14.1", "bitsandbytes==0.51.0", "safetensors")
KITS = "kits/links/prod_00"
ADMINS_KIT = f'"$HOME/{KITS}/admin@example.org"'


@dataclass
class Program:
    """A row of the tables."""

    title: str
    #: A script, Fluffle's keys, or NVFlare's quantisation.
    argument: str = ""
    #: The packages of the program's own environment.
    packages: tuple[str, ...] = ()

    def python(self) -> Path:
        """Returns the program's Python. Installs the packages if they are missing."""
        if not self.packages:
            return Path(sys.executable)
        folder = HERE.parents[1] / ".venv-peers" / "+".join(self.packages).replace("==", "-")
        python, stamp = folder / "bin/python", folder / "installed"
        if not stamp.exists():
            subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
            subprocess.run([python, "-m", "pip", "install", "-q", *self.packages], check=True)
            stamp.touch()
        return python

    def start(self, federation: Federation) -> None:
        """Start all processes. The centre then calls ``workload.wait_for_start``."""
        command = f"python -m {self.argument} {CENTRE} {PORT}"
        federation.start_centre(command)
        federation.start_sites(PORT, f"{command} $SITE")

    def version(self, folder: Path, number: int) -> tuple[float, workload.Weights] | None:
        """Returns when a version was made, and its weights; None if it does not exist yet."""
        file = folder / f"version{number}.npz"
        if not file.exists():
            return None
        weights = dict(np.load(file))
        file.unlink()
        return float(weights.pop("made_at")), weights


class SuperLink(Program):
    def start(self, federation: Federation) -> None:
        folder = federation.folder
        shutil.copytree(HERE / "flower_app", folder / "app")
        (folder / ".flwr").mkdir()
        (folder / ".flwr/config.toml").write_text(
            f'[superlink]\ndefault = "own"\n[superlink.own]\naddress = "{CENTRE}:{PORT}"\n'
            f'root-certificates = "{folder}/centre.pem"'
        )
        federation.start_centre(
            f"flower-superlink --host {CENTRE} --port {PORT} --ssl-certfile centre.pem "
            "--ssl-keyfile centre.key --ssl-ca-certfile centre.pem"
        )
        federation.start_sites(
            PORT,
            f'FLWR_HOME="$HOME/site$SITE" flower-supernode --superlink {CENTRE}:{PORT} '
            "--root-certificates centre.pem --node-config partition-id=$SITE",
        )
        federation.call("flwr run app own")


class NVFlare(Program):
    def start(self, federation: Federation) -> None:
        shutil.copytree(HERE / "nvflare_job", federation.folder / "job")
        self.provision(federation)
        self.start_services(federation)
        federation.call(f"python job/submit.py {ADMINS_KIT} {self.argument}")

    def provision(self, federation: Federation) -> None:
        """Make the kits from the files in the run's folder ``job``."""
        federation.call("python -m nvflare.lighter.provision -p job/project.yml -w kits")
        kits = federation.folder / KITS
        for kit in (kits / "centre", *kits.glob("site*")):
            shutil.copy(federation.folder / "job/comm_config.json", kit / "local")
        # By default, all servers of a machine keep their jobs in one folder.
        local = kits / "centre/local"
        resources = (local / "resources.json.default").read_text()
        (local / "resources.json").write_text(resources.replace("/tmp/nvflare", str(local.parent)))

    def start_services(self, federation: Federation, clients_keys: str = "") -> None:
        app = "python -u -m nvflare.private.fed.app"
        keys = "--set secure_train=true org=all config_folder=config"
        federation.start_centre(
            f'{app}.server.server_train -m "$HOME/{KITS}/centre" -s fed_server.json {keys}'
        )
        federation.start_sites(
            PORT,
            f'{app}.client.client_train -m "$HOME/{KITS}/site$SITE" -s fed_client.json {keys} '
            f"uid=site$SITE {clients_keys}",
        )


class Fluffle(Program):
    def start(self, federation: Federation) -> None:
        _, seed = workload.settings(federation.folder.parent)
        self.write_experiment(
            federation.folder,
            f"task.clients = 0\nparticipation.residents = {SITES}\nexperiment.seed = {seed}\n"
            f"experiment.versions = {workload.ROUNDS}\nevaluation.every_updates = 0",
        )
        sites = " ".join(f"--site {name}" for name in SITES)
        federation.call(f"fluffle broker definitions users.json passwords {sites}")
        start_rabbitmq(federation)
        federation.start_sites(
            5671,
            f"fluffle worker --client-id site$SITE --task task.py:Clothes {login('site$SITE')}",
        )
        federation.start_centre(
            "python -c 'import workload; workload.wait_for_start()' && "
            f"fluffle aggregator run.toml --out run --initial ../first.npz {login('aggregator')}"
        )

    def write_experiment(self, folder: Path, keys: str) -> None:
        shutil.copy(HERE / "task.py", folder)
        (folder / "run.toml").write_text(
            'task.name = "task.py:Clothes"\n'
            f"aggregation.keep_versions = 50\n{self.argument}\n{keys}\n"
        )

    def version(self, folder: Path, number: int) -> tuple[float, workload.Weights] | None:
        try:
            with open_ledger(folder / "run") as ledger:
                times = dict(ledger.query("SELECT version, made_at FROM versions"))
        except UserError:  # the aggregator is still starting
            return None
        if number not in times:
            return None
        tensors = fl.load(folder / "run").weights(number)
        return times[number], {name.removeprefix("trainable/"): tensors[name] for name in tensors}


def start_rabbitmq(federation: Federation) -> None:
    """Start a broker with Fluffle's recommended settings."""
    folder = federation.folder
    (folder / "rabbitmq.conf").write_text(
        f"{CONF.read_text()}listeners.ssl.default = 5671\n"
        f"ssl_options.certfile = {folder}/centre.pem\nssl_options.keyfile = {folder}/centre.key\n"
        f"load_definitions = {folder}/users.json\n"
    )
    federation.start_centre(
        'RABBITMQ_CONFIG_FILE="$HOME/rabbitmq.conf" RABBITMQ_CONF_ENV_FILE="$HOME/none" '
        'RABBITMQ_ENABLED_PLUGINS_FILE="$HOME/plugins" RABBITMQ_MNESIA_BASE="$HOME/queues" '
        'RABBITMQ_LOG_BASE="$HOME" RABBITMQ_NODENAME=centre@localhost '
        f"{find_server()}/rabbitmq-server"
    )


def login(user: str) -> str:
    """Returns the options with which a command of Fluffle connects as this user."""
    files = f"--tls-ca centre.pem --password-file passwords/{user}"
    return f"--broker amqps://{user}@{CENTRE}/%2F {files}"


ROUNDS = """aggregation.strategy = "fedavg"
aggregation.quorum = 4
aggregation.deadline_s = 600
"""
BITS = "transfer.bits = 8"
AUTO = 'transfer.bits = "auto"'
PROGRAMS = {
    "tcp": Program("rounds over plain TCP", "sockets"),
    "default": Fluffle("Fluffle, default"),
    "default-8": Fluffle("Fluffle, default, 8 bits", BITS),
    "default-auto": Fluffle("Fluffle, default, auto", AUTO),
    "rounds": Fluffle("Fluffle, rounds", ROUNDS),
    "rounds-8": Fluffle("Fluffle, rounds, 8 bits", ROUNDS + BITS),
    "rounds-auto": Fluffle("Fluffle, rounds, auto", ROUNDS + AUTO),
    "nvflare": NVFlare("NVFlare", "", NVFLARE),
    "nvflare-16": NVFlare("NVFlare, float16", "float16", QUANTISING),
    "nvflare-ada": NVFlare("NVFlare, AdaQuant", "adaquant", QUANTISING),
    "flower": SuperLink("Flower, SuperLink", "", FLOWER),
    "flower-grpc": Program("Flower, gRPC server", "flower_grpc", FLOWER),
}
