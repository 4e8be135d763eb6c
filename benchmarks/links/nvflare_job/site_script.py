"""A client of NVFlare."""

import nvflare.client as flare
import workload

flare.init()
site = flare.get_site_name()
(workload.folder() / f"{site}.started").touch()
while flare.is_running():
    model = flare.receive()
    weights, examples = workload.train(model.params, int(site[-1]), model.current_round)
    # Quantisation harms a difference less than it harms the weights.
    difference = {name: weights[name] - model.params[name] for name in weights}
    meta = {"NUM_STEPS_CURRENT_ROUND": examples}
    flare.send(flare.FLModel(params=difference, params_type=flare.ParamsType.DIFF, meta=meta))
