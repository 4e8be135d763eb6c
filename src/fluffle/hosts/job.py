"""The job of a run's hosts: their files and packages, and how their workers start."""

import json
import logging
import os
import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path

from fluffle.aggregator.ledger.host_rentals import WorkerTally
from fluffle.base import logs
from fluffle.base.errors import UserError
from fluffle.base.sizes import human_bytes
from fluffle.hosts import copied_files
from fluffle.hosts.copied_files import Tree
from fluffle.hosts.file_parts import FileParts
from fluffle.hosts.hosts_file import Destination, HostsFile
from fluffle.hosts.installations import PYTHON
from fluffle.hosts.packages import Packages, packages_for
from fluffle.hosts.preflight import HostRequirements
from fluffle.hosts.tunnel import Service
from fluffle.plugins.user_code import locate_class
from fluffle.schemas import Plan
from fluffle.worker import datasets
from fluffle.worker.engines import onednn
from fluffle.worker.engines.device_choice import REQUIRE_GPU
from fluffle.worker.engines.interface import ENGINE
from fluffle.worker.engines.registry import engine_for
from fluffle.worker.files.reading_summary import format_names
from fluffle.worker.tasks.registry import DATA, given_data

_log = logging.getLogger(__name__)

#: Hosts get these variables of the centre without being asked. Others may hold secrets.
_PASSED_ON = (
    *(REQUIRE_GPU, "FLUFFLE_SPLIT_RULES", "FLUFFLE_CHECKPOINT_EVERY", "TF_DETERMINISTIC_OPS"),
    *("XLA_FLAGS", "JAX_DEFAULT_MATMUL_PRECISION", "CUBLAS_WORKSPACE_CONFIG"),
)
#: Each host has its own values of these variables.
_OF_A_LOGIN = {"HOME", "PATH", "USER", "LOGNAME", "SHELL", "PWD", "LANG", "TERM", "TMPDIR", "_"}
_QUOTED_NAME = re.compile(rb"""["']([A-Za-z_]\w*)["']""")
#: The centre ends the workers, and a broker that is away may come back.
WORKER = ("-m", "fluffle", "worker", "--on-host", "--stay", "--connect-timeout", "inf")


@dataclass(frozen=True)
class HostJob:
    """All that a host gets from the centre."""

    service: Service
    #: Fluffle comes first.
    trees: Sequence[Tree]
    packages: Packages
    expected: HostRequirements
    #: The arguments of Python that start a worker, and its environment variables.
    arguments: Sequence[str]
    variables: Mapping[str, str]
    #: The path from the workers' current folder to the project, as ``path_to`` returns it.
    path_to_project: str = os.curdir
    #: If a host hears nothing from the centre for so many seconds, it ends its workers.
    silence_s: float = 60.0
    #: A host that is lost sooner after it was ready, in seconds, may fail at every training.
    steady_s: float = 30.0
    workers_per_gpu: int = 1
    parts: FileParts = field(default_factory=FileParts)
    #: What is known of each worker, for the table by machine.
    tallies: defaultdict[str, WorkerTally] = field(default_factory=lambda: defaultdict(WorkerTally))
    #: Gets the name of a worker whose process has ended unasked, and the cause.
    on_end: Callable[[str, str], None] | None = None

    @property
    def slots(self) -> int:
        """How many slots each worker has."""
        return int(dict(pairwise(self.arguments)).get("--slots", 1))

    def message(self, destination: Destination, name: str, port: int) -> bytes:
        """Returns the job for one agent. It contains passwords.

        name: begins the names of the host's workers. port: the tunnel's port on the host.
        """
        listed = [
            {
                "name": tree.name,
                "variables": tree.variables,
                "files": [(file.name, file.sha256) for file in tree.files],
                "programs": [file.name for file in tree.files if file.is_program],
            }
            for tree in self.trees
        ]
        own = dict(destination.variables)
        common = {name: value for name, value in self.variables.items() if name not in own}
        job = {
            "name": name,
            "port": port,
            "python": PYTHON,
            "trees": listed,
            "arguments": self.arguments,
            "workers_per_gpu": self.workers_per_gpu,
            "path_to_project": self.path_to_project,
            "variables": own,
            "for_workers": common | self.service.variables_at(port),
            "expected": json.dumps(self.expected.model_dump(mode="json", exclude_unset=True)),
        }
        return json.dumps(job).encode()


def job_for(
    expected: HostRequirements,
    service: Service,
    arguments: Sequence[str],
    project: Path | None,
    hosts: HostsFile,
    *,
    classes: Iterable[str] = (),
    without: Collection[Path] = (),
) -> HostJob:
    """Returns the job, and logs what is copied. This process must have read the task's data.

    project: the folder of the user's files, if the run needs any.
    classes: the user's classes that the run names. without: paths that are not copied.
    Raises: UserError.
    """
    plan = expected.plan
    copied = [copied_files.fluffle_tree()]
    data = given_data()
    own = None
    if project is not None:
        own = copied_files.project_tree(project, [*without, *service.secrets, hosts.path])
        for name in classes:
            _check_is_copied(name, project, own)
        if data and (inside := copied_files.name_in(own, project, data)):
            own = replace(own, variables={**own.variables, DATA: inside})
            data = None
        copied.append(own)
    if datasets.fetched:
        copied.append(
            copied_files.data_sets_tree([one for one in datasets.fetched if one.is_dir()])
        )
    if service.authority is not None:
        copied.append(copied_files.ca_certificate_tree(service.authority))
    _log.info("Each host gets what it lacks of: %s.", "; ".join(map(_with_size, copied)))
    if secrets := [_shown(path) for tree in copied for path in tree.secrets]:
        _log.info("These hold passwords, keys or updates, and stay here: %s.", ", ".join(secrets))
    variables = {name: os.environ[name] for name in _PASSED_ON if name in os.environ}
    _log.info(_about_variables(variables, hosts, own))
    if project is not None and (hidden := copied_files.hidden_in(project)):
        _log.info(
            f"Hidden files are not copied, so hosts lack {format_names(hidden)}. If the task reads "
            "one, give it a name without the dot, or pass its values as variables."
        )
    packages = packages_for(plan, project, own, [one.plan for one in expected.further])
    place = None if data is None else _from_home(data)
    if place is not None:
        _log.info(f"--data is not copied, so each host needs these data at {place}.")
    expected = expected.model_copy(update={"data": place})
    variables |= {ENGINE: engine_for(plan).name, logs.FORMAT: "json", "FLUFFLE_LOG_LEVEL": "info"}
    variables |= onednn.for_workers()
    variables["PYTHONFAULTHANDLER"] = "1"  # after a crash, the host's log names the line
    path = os.curdir if project is None else path_to(project)
    return HostJob(service, copied, packages, expected, arguments, variables, path)


def path_to(project: Path) -> str:
    """Returns the project's path from the current folder, so that a task's relative paths mean the
    same on a host. If the project is not inside this folder, hosts start in the project.
    """
    project = Path(os.path.abspath(project))
    return str(project.relative_to(Path.cwd())) if project.is_relative_to(Path.cwd()) else os.curdir


def check_states_travel(plan: Plan) -> None:
    """Raises: UserError if clients would lose their states. plan: as workers receive it."""
    if plan.keeps_state and plan.why_states_stay:
        raise UserError(
            f"This run's clients keep states, which cannot travel between hosts, because "
            f"{plan.why_states_stay}. Run it on one machine, or use a method without states."
        )


def _check_is_copied(name: str, project: Path, tree: Tree) -> None:
    file = name.rpartition(":")[0].removesuffix(".py") + ".py"
    if (path := project.resolve() / file) in tree.secrets:
        raise UserError(f"{path} contains a password, which hosts must not get. Remove it there.")
    if all(one.name != os.path.normpath(file) for one in tree.files):
        raise UserError(
            f"--hosts copies only the folder {project}, without hidden files, runs, secrets and "
            f"what {copied_files.IGNORED} lists, so hosts would lack "
            f"{locate_class(name, project)[0]}. Move the file there, and name it by a relative "
            "path."
        )


def _about_variables(passed_on: Iterable[str], hosts: HostsFile, project: Tree | None) -> str:
    """Returns which environment variables hosts get, and how they get more."""
    names = {*passed_on, *(name for one in hosts.destinations for name, _ in one.variables)}
    got = f"only the variables {', '.join(sorted(names))}" if names else "no environment variable"
    said = f"Hosts get {got} from you. To pass one on, add the line export NAME to {hosts.path}."
    quoted: set[bytes] = set()
    for file in project.files if project else ():
        if file.name.endswith(".py") and isinstance(file.source, bytes):
            quoted.update(_QUOTED_NAME.findall(file.source))
    staying = {name.decode() for name in quoted} & (set(os.environ) - names - _OF_A_LOGIN)
    if mentioned := sorted(name for name in staying if not name.startswith("FLUFFLE_")):
        said += f" These are set only here, and your code mentions them: {', '.join(mentioned)}."
    return said


def _shown(path: Path) -> str:
    name = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
    return f"{name}/" if path.is_dir() else str(name)


def _with_size(tree: Tree) -> str:
    size = human_bytes(sum(file.size for file in tree.files))
    return f"{tree.title} ({len(tree.files):,} files, {size})"


def _from_home(path: Path) -> str:
    """A host's user has another home folder."""
    home = Path(os.path.expanduser("~")).resolve()
    is_inside = path.is_relative_to(home) and home != home.parent
    return str("~" / path.relative_to(home) if is_inside else path)
