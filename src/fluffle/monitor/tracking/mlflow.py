"""MLflow: a run on a tracking server or in a folder. A resumed run continues its earlier MLflow
run.
"""

import os
import re
from collections.abc import Sequence
from functools import partial

os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"  # by default, MLflow sends usage data
os.environ.setdefault("MLFLOW_HTTP_REQUEST_MAX_RETRIES", "2")  # Fluffle itself repeats requests
os.environ.setdefault("MLFLOW_SUPPRESS_PRINTING_URL_TO_STDOUT", "true")  # stdout is for the summary

from mlflow import MlflowClient
from mlflow.entities import Metric, Param
from mlflow.exceptions import MlflowException

from fluffle.base.safe_names import distinct_names
from fluffle.monitor.tracking.tracker import Point, RunMetadata, scalars, without_credentials
from fluffle.schemas import UserError

#: MLflow's limits: metrics and parameters in one request, and characters in a parameter's value.
_METRICS = 1000
_PARAMETERS = 100
_LENGTH = 500
#: What MLflow refuses in a metric's name, such as the brackets of "F1 (macro)".
_REFUSED = re.compile(r"[^/\w.\- ]")
#: The tag with the run's id, by which a resumed run finds its MLflow run.
RUN_ID = "fluffle.run_id"
_STATUS = {"finished": "FINISHED", "failed": "FAILED", "aborted": "FAILED", "running": "KILLED"}


class MLflow:
    """Sends metrics to an MLflow server or a local store. A local store needs the whole package
    ``mlflow``.
    """

    def __init__(self, uri: str) -> None:
        try:
            self._client = MlflowClient(tracking_uri=uri)
        except MlflowException as error:
            said = without_credentials(str(error))
            raise UserError(f"--mlflow: {' '.join(said.split())}") from None
        self._run = ""
        self._tags: set[str] = set()
        self._last: dict[str, int] = {}

    def open(self, about: RunMetadata) -> dict[str, int]:
        """Continue the MLflow run that belongs to this run. If there is no MLflow run yet, create
        one, in the MLflow experiment that has the name of Fluffle's experiment.
        """
        client = self._client
        name = about.experiment.experiment.name
        known = client.get_experiment_by_name(name)
        experiment = known.experiment_id if known else client.create_experiment(name)
        ours = f"tags.`{RUN_ID}` = '{about.run_id}'"
        for run in client.search_runs([experiment], ours, max_results=1):
            self._run = run.info.run_id
            client.update_run(self._run, status="RUNNING")
            for name in run.data.metrics:
                found = client.get_metric_history(self._run, name)
                self._last[name] = max(metric.step for metric in found)
            return dict(self._last)
        tags = {RUN_ID: about.run_id}
        self._run = client.create_run(experiment, tags=tags, run_name=about.name).info.run_id
        parameters = [Param(k, str(v)[:_LENGTH]) for k, v in scalars(about.experiment).items()]
        for start in range(0, len(parameters), _PARAMETERS):
            client.log_batch(self._run, params=parameters[start : start + _PARAMETERS])
        return {}

    def write(self, points: Sequence[Point]) -> None:
        """Log the points that MLflow does not have yet."""
        self._tags.update(point.tag for point in points)
        names = distinct_names(self._tags, partial(_REFUSED.sub, "_"))
        metrics = [
            Metric(names[point.tag], point.value, round(point.at * 1000), point.step)
            for point in points
            if point.step > self._last.get(names[point.tag], -1)
        ]
        for start in range(0, len(metrics), _METRICS):
            self._client.log_batch(self._run, metrics=metrics[start : start + _METRICS])

    def close(self, status: str) -> None:
        """Set the final status of the MLflow run."""
        self._client.set_terminated(self._run, _STATUS[status])
