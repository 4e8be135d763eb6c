"""Starts each program on a fleet, and finds the trainings that have gone into its models."""

import json
import shutil
from pathlib import Path

import checkpoint
import programs
import workload
from machines import HERE, Fleet
from programs import ADMINS_KIT, FLOWER, KITS, NVFLARE, SITES, login, start_rabbitmq
from scenarios import HAS_SITES, PLACES, VANISH_S
from settings import HEARTBEAT_S, HEARTBEAT_TIMEOUT_S, ROUNDS

import fluffle
from fluffle.aggregator.ledger.view import open_ledger

#: APPFL alone would take the newest PyTorch.
APPFL = ("appfl==1.12.0", "torch==2.13.0")


class Peer(programs.Program):
    imports = HERE / "nvflare_jobs"

    def counted(self, folder: Path) -> frozenset[str]:
        return checkpoint.read(folder).trainings


class NVFlare(Peer, programs.NVFlare):
    def start(self, fleet: Fleet) -> None:
        job = fleet.folder / "job"
        job.mkdir()
        shutil.copy(programs.HERE / "nvflare_job/comm_config.json", job)
        project = (programs.HERE / "nvflare_job/project.yml").read_text()
        numbers = range(len(PLACES), len(PLACES) + len(VANISH_S))
        spares = "".join(f"  - {{name: site{one}, type: client, org: all}}\n" for one in numbers)
        (job / "project.yml").write_text(project.replace("builders:", f"{spares}builders:"))
        self.provision(fleet)
        file = fleet.folder / KITS / "centre/local/resources.json"
        resources = json.loads(file.read_text())
        resources["servers"][0]["heart_beat_timeout"] = HEARTBEAT_TIMEOUT_S
        file.write_text(json.dumps(resources))
        self.start_services(fleet, f"heart_beat_interval={HEARTBEAT_S}")
        fleet.start_centre(f"python -m supervise {ADMINS_KIT} {self.argument} {fleet.scenario}")


class Fluffle(programs.Fluffle):
    #: The processes run the same Fluffle as this script.
    imports = Path(fluffle.__file__).parents[1]

    def start(self, fleet: Fleet) -> None:
        _, seed = workload.settings(fleet.folder.parent)
        shutil.copy(HERE / "pooled_task.py", fleet.folder)
        clients = f"task.clients = {len(PLACES)}"
        users, role = "", f"--name worker-$SITE --task . {login('worker')}"
        if HAS_SITES:
            clients = f"task.clients = 0\nparticipation.residents = {SITES}"
            users = " ".join(f"--site {name}" for name in SITES)
            role = f"--client-id site$PLACE --task pooled_task.py:Clothes {login('site$PLACE')}"
        (fleet.folder / "run.toml").write_text(
            f'task.name = "pooled_task.py:Clothes"\n{clients}\n'
            f"experiment.seed = {seed}\nexperiment.versions = {workload.ROUNDS}\n"
            f"evaluation.every_updates = 0\naggregation.keep_versions = 50\n{self.argument}\n"
        )
        fleet.call(f"fluffle broker definitions users.json passwords {users}")
        start_rabbitmq(fleet)
        # The machines share no disk.
        fleet.start_sites(
            5671,
            'OWN="$LINKS_FOLDER/machine$SITE"; mkdir -p "$OWN"; HOME="$OWN" TMPDIR="$OWN" '
            f'fluffle worker --state "$OWN" {role}',
        )
        fleet.start_centre(
            "{ [ -e run ] || python -c 'import workload; workload.wait_for_start()'; } && "
            f"fluffle aggregator run.toml --out run --initial ../first.npz {login('aggregator')}"
        )

    def counted(self, folder: Path) -> frozenset[str]:
        with open_ledger(folder / "run") as ledger:
            rows = ledger.query("SELECT metrics FROM updates WHERE disposition = 'counted'")
        return frozenset(str(int(json.loads(metrics)["training"])) for (metrics,) in rows)


Contender = Peer | Fluffle


def fluffle_rounds(kind: str) -> str:
    return f"""participation.mode = "cohort"
aggregation.strategy = "fedavgm"
aggregation.server_beta_1 = {ROUNDS[kind].momentum}
aggregation.server_learning_rate = {ROUNDS[kind].rate}
"""


CONTENDERS: dict[str, Contender] = {
    "default": Fluffle("Fluffle, default"),
    "rounds": Fluffle("Fluffle, rounds", fluffle_rounds("all")),
    "fastest": Fluffle(
        "Fluffle, rounds of the fastest", f"{fluffle_rounds('fastest')}aggregation.quorum = 3"
    ),
    "flower": Peer("Flower, rounds", "flower_rounds all", FLOWER),
    "flower-fastest": Peer("Flower, rounds of the fastest", "flower_rounds fastest", FLOWER),
    "nvflare": NVFlare("NVFlare, rounds of the fastest", "rounds", NVFLARE),
    "nvflare-fedbuff": NVFlare("NVFlare, FedBuff", "fedbuff", NVFLARE),
    "fedcompass": Peer("APPFL, FedCompass", "fedcompass", APPFL),
}
