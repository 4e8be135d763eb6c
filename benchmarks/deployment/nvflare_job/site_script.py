"""A client of NVFlare."""

import nvflare.client as flare
import workload


def answer(number):
    model = flare.receive()
    if model.current_round == 0:
        workload.wait_for_all()
    weights = workload.train(dict(model.params), number)
    meta = {"NUM_STEPS_CURRENT_ROUND": workload.examples(number)}
    flare.send(flare.FLModel(params=weights, meta=meta))


flare.init()
while flare.is_running():
    answer(int(flare.get_site_name().removeprefix("site-")) - 1)
