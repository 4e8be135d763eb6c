"""``fluffle evaluator``: measures versions of the global model."""

from pathlib import Path

from fluffle.commands import options


@options.credential_options
def evaluator(
    url: options.BrokerUrl,
    name: str = "",
    federation: str = "fluffle",
    stay: bool = False,
    task: options.Task = None,
    data: options.Data = None,
    connect_timeout: float = 30.0,
    metrics_port: options.MetricsPort = None,
    metrics_address: str = "127.0.0.1",
    parent: options.Parent = 0,
    run: options.OnlyRun = "",
    state: Path | None = None,
    first_epoch: options.FirstEpoch = 0,
) -> None:
    """Measure versions of the global model on held-out examples.

    state: The folder that the workers got with --state. An ArrayTask that evaluates with the states
    of clients looks there before it asks the run. Default: the same folder as for workers.
    """
    from fluffle.commands.service import (
        connect,
        default_name,
        exit_on_sigterm,
        metrics_endpoint,
        serve,
    )
    from fluffle.monitor.prometheus import EvaluatorMetrics
    from fluffle.worker.engines.device_choice import requires_gpu
    from fluffle.worker.engines.runtime import import_keras_ahead

    options.use_task(task, data, 1)
    name = name or default_name("evaluator")
    broker = connect(url, federation, name, connect_timeout)
    with metrics_endpoint(metrics_address, metrics_port, "evaluator", federation) as (
        registry,
        ready,
    ):
        from fluffle.worker.datasets.cache import state_folder
        from fluffle.worker.engines.runtime import configure
        from fluffle.worker.services.client_state_store import ClientStates
        from fluffle.worker.services.evaluator import EvaluatorService

        exit_on_sigterm()
        configure(1)
        if requires_gpu():
            import_keras_ahead(task)
        measured = EvaluatorMetrics(registry)
        port = broker.worker(name, 0)
        ready.waits = port.waits
        service = EvaluatorService(
            port,
            name,
            stay=stay,
            run_id=run,
            first_epoch=first_epoch,
            states=ClientStates(state or state_folder(), memory_bytes=0),
            on_evaluation=measured.on_evaluation,
        )
        serve(service, port.close, parent)
