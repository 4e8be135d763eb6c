"""Measures the aggregator's memory and time with sites and a very large model. See README.md."""

import argparse
import json
import os
import re
import signal
from pathlib import Path

from federation import Federation
from measure import federation

EXPERIMENT = """
[experiment]
name = "sites"
versions = 1000
[task]
name = "heavy.py:Heavy"
clients = 0
parameters = {{ mb = {mb} }}
[participation]
residents = {sites}
identity = "none"
[aggregation]
strategy = "{strategy}"
[evaluation]
every_updates = 0
"""


def measure(strategy: str, sites: int, mb: int, versions: int) -> str:
    """Returns a row of the table."""
    names = [f"site-{number}" for number in range(sites)]
    experiment = EXPERIMENT.format(mb=mb, sites=json.dumps(names), strategy=strategy)
    with federation() as (fed, watch):
        fed.lead(experiment)
        fed.evaluate()  # it makes version 0
        fed.wait_for(0)
        fed.members.pop("evaluator").kill()
        for name in names:
            fed.site(name, "heavy.py:Heavy")
        counted = "SELECT COUNT(DISTINCT client) FROM updates WHERE version > 0"
        fed.wait(lambda: fed.ask(counted) == [(sites,)], "an update of each site")
        first, began_s, cpu_s = fed.version, watch.now_s, watch.cpu_s()["aggregator"]
        fed.wait_for(first + versions)
        made = fed.version - first
        seconds = (watch.now_s - began_s) / made
        cpu_s = (watch.cpu_s()["aggregator"] - cpu_s) / made
        peak = _peak_mb(fed)
        remembered = len(fed.ask("SELECT entry FROM cache WHERE entry NOT LIKE '%/%'"))
        fed.kill("aggregator", signal.SIGTERM)
        fed.members["aggregator"].wait()
        fed.lead(experiment)
        fed.wait_for(fed.version + 2)
        cells = f"{peak:,.0f} MB | {_peak_mb(fed):,.0f} MB | {seconds:.1f} s | {cpu_s:.1f} s"
        return f"| `{strategy}` | {sites} | {remembered} | {cells} |"


def _peak_mb(fed: Federation) -> float:
    """Returns the aggregator's largest resident memory so far, including mapped files."""
    status = Path(f"/proc/{fed.members['aggregator'].pid}/status").read_text()
    return int(re.findall(r"VmHWM:\s*(\d+)", status)[0]) * 1024 / 10**6


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mb", type=int, default=250)
    parser.add_argument("--sites", type=int, nargs="+", default=[4, 8])
    parser.add_argument("--strategies", nargs="+", default=["balanced", "paced"])
    parser.add_argument("--versions", type=int, default=8, help="after each site has counted")
    options = parser.parse_args()
    print("| strategy | sites | remembered | peak memory | after a restart | a version | its CPU |")
    for sites in options.sites:
        for strategy in options.strategies:
            row = measure(strategy, sites, options.mb, options.versions)
            print(f"{row} load {os.getloadavg()[0]:.1f}", flush=True)


if __name__ == "__main__":
    main()
