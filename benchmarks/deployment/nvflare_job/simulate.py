"""The job in NVFlare's simulator, with a process for each client."""

import sys
from pathlib import Path

import workload
from controller import Timed
from nvflare.job_config.api import FedJob
from nvflare.job_config.script_runner import FrameworkType, ScriptRunner

#: With the default of 2 s, the waiting for tasks would decide the result.
POLL_S = 0.05

clients = workload.CLIENTS
job = FedJob(name="adding", min_clients=clients)
controller = Timed(
    num_clients=clients, num_rounds=workload.rounds(), persistor_id="", task_check_period=POLL_S
)
job.to_server(controller)
job.to_server({"server": {"task_request_interval": POLL_S}})
script = Path(__file__).with_name("site_script.py")
job.to_clients(ScriptRunner(script=str(script), framework=FrameworkType.NUMPY))
workspace = workload.folder() / "workspace"
sys.exit(job.simulator_run(str(workspace), n_clients=clients, threads=clients))
