"""Submits the job to a provisioned NVFlare server.

python submit.py ADMINS_KIT [QUANTISATION]
"""

import sys
from pathlib import Path

import workload
from controller import Publishing
from nvflare import FedJob, FilterType
from nvflare.fuel.flare_api.flare_api import new_secure_session
from nvflare.job_config.script_runner import FrameworkType, ScriptRunner

#: Instead of 2 s, for which a site would wait in each round.
POLL_S = 0.5

job = FedJob(name="clothes", min_clients=workload.SITES)
job.to_server(Publishing(num_clients=workload.SITES, num_rounds=workload.ROUNDS, persistor_id=""))
job.to_server({"server": {"task_request_interval": POLL_S}})
script = Path(__file__).with_name("site_script.py")
job.to_clients(ScriptRunner(script=str(script), framework=FrameworkType.NUMPY))
job.to_clients({"get_task_timeout": 600, "submit_task_result_timeout": 600})
if sys.argv[2:]:
    from nvflare.app_opt.pt.quantization.dequantizer import ModelDequantizer
    from nvflare.app_opt.pt.quantization.quantizer import ModelQuantizer

    down = job.to_server, job.to_clients, FilterType.TASK_DATA
    up = job.to_clients, job.to_server, FilterType.TASK_RESULT
    for to_sender, to_receiver, kind in (down, up):
        to_sender(ModelQuantizer(sys.argv[2]), tasks=["train"], filter_type=kind)
        to_receiver(ModelDequantizer(), tasks=["train"], filter_type=kind)
job.export_job("jobs")
kit = Path(sys.argv[1])
session = new_secure_session(kit.name, str(kit), timeout=120)
session.submit_job(str(Path("jobs/clothes").resolve()))
session.close()
