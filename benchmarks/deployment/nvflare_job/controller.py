"""NVFlare's FedAvg, which saves each model without fsync."""

import workload
from nvflare.app_common.abstract.fl_model import FLModel
from nvflare.app_common.workflows.fedavg import FedAvg


class Timed(FedAvg):
    def load_model(self):
        return FLModel(params=workload.first_weights())

    def save_model(self, model):
        super().save_model(model)
        workload.end_round()
        if self.current_round + 1 == self.num_rounds:
            workload.end_run(model.params)
