"""NVFlare's FedAvg, which gives each model to measure.py."""

import time

import workload
from nvflare.app_common.abstract.fl_model import FLModel
from nvflare.app_common.workflows.fedavg import FedAvg


class Publishing(FedAvg):
    def load_model(self):
        while len([*workload.folder().glob("site*.started")]) < workload.SITES:
            time.sleep(0.5)
        workload.wait_for_start()
        weights = workload.first_weights()
        workload.publish(0, weights)
        return FLModel(params=weights)

    def save_model(self, model):
        workload.publish(self.current_round + 1, model.params)
