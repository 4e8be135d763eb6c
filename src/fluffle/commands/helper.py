"""``fluffle helper``: unmasks sums of updates for secure aggregation."""

import os
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from fluffle.base.errors import UserError
from fluffle.commands import options


@options.credential_options
def helper(
    file: options.ExperimentFile,
    url: options.BrokerUrl,
    out: Annotated[Path, typer.Option()],
    settings: options.Settings = None,
    federation: str = "fluffle",
    connect_timeout: float = 30.0,
    metrics_port: options.MetricsPort = None,
    metrics_address: str = "127.0.0.1",
) -> None:
    """Unmask sums of updates for secure aggregation. The helper never sees one client's update.

    FILE is the helper's own copy of the experiment. The helper works only for the run named in
    FILE, and obeys FILE's limits min_clients and max_weight. The first start creates a key and
    prints its public part.

    out: The helper's folder, with its key and ledger.
    """
    from fluffle.commands.service import connect, exit_on_sigterm, metrics_endpoint, serve
    from fluffle.config.experiment_file import load_experiment
    from fluffle.helper.ledger import HelperLedger
    from fluffle.helper.service import HelperService

    experiment = load_experiment(file, settings or [], os.environ)
    table = experiment.secure_aggregation
    if table is None:
        raise UserError(f"{file} has no table [secure_aggregation], so it needs no helper.")
    with closing(HelperLedger(out)) as ledger:
        if table.helper_key != ledger.public:
            raise UserError(
                f"The helper's public key is {ledger.public}. Write helper_key = "
                f'"{ledger.public}" under [secure_aggregation] in {file}, here and on the '
                "aggregator's machine. Then start the helper again."
            )
    broker = connect(url, federation, "helper", connect_timeout)
    exit_on_sigterm()
    with metrics_endpoint(metrics_address, metrics_port, "helper", federation) as (_, ready):
        port = broker.helper()
        ready.waits = port.waits
        service = HelperService(experiment, port, out)
        serve(service, service.close, 0)
