from pathlib import Path

import numpy as np

import fluffle as fl


class Stay(fl.ArrayTask):
    def dataset(self):
        return fl.StudyTable(self).read().examples

    def weights(self):
        return {"w": np.zeros(fl.StudyTable(self).inputs)}

    def train(self, weights, client, rng, state):
        x, y = self.dataset()
        return {"w": np.linalg.lstsq(x, y, rcond=None)[0]}, len(y), {}, None

    def evaluate(self, weights):
        return {"days_of_men": weights["w"][1]}


Path("stays.csv").write_text("sex,days\nf,2\nm,5\n")
sex = {"name": "sex", "categories": ["f", "m"]}
days = {"name": "days", "role": "target", "range": [0, 365]}
run = fl.run(task=Stay, data="stays.csv", columns=[sex, days], clients=1, versions=1)
print(run.encoding.inputs)  # ('sex=f', 'sex=m')
