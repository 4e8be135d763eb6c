"""A run as an object: its numbers as tables, its model, its curves, and its checks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from html import escape
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary, ref

from fluffle.aggregator import verify as checks
from fluffle.aggregator.ledger.corruption_checks import diagnose_damage
from fluffle.aggregator.ledger.facts.client_contributions import client_rows
from fluffle.aggregator.ledger.facts.failed_clients import failed_clients
from fluffle.aggregator.ledger.facts.history import history
from fluffle.aggregator.ledger.facts.personal_models import keeps_layers
from fluffle.aggregator.ledger.provenance import ARCHITECTURE
from fluffle.aggregator.ledger.summary import stored_summary, summarise
from fluffle.aggregator.ledger.view import RunFacts, open_ledger, read_machines, read_run_facts
from fluffle.base.cores import cores
from fluffle.base.logs import as_python_warnings
from fluffle.plugins.user_code import HERE, as_registered, find_local_class
from fluffle.results.client_results import with_results
from fluffle.results.clients_file import number_of
from fluffle.results.model_loading import (
    TRAINED_WITH,
    SourcePaths,
    engine_of_run,
    last_stage,
    plan_of_run,
    run_model,
)
from fluffle.results.update_rows import update_rows
from fluffle.schemas import Experiment, Plan, Tensors, UserError
from fluffle.schemas.metadata.table_encoding import Encoding
from fluffle.tabular.dataframe import as_dataframe

if TYPE_CHECKING:
    import pandas as pd
    from matplotlib.figure import Figure

#: A run's description names at most so many failed clients.
_NAMED_CLIENTS = 5


@dataclass(frozen=True)
class Verified:
    """The result of ``Run.verify``. It counts as true if the checks found no problem.

    Attributes:
        problems: A line of text for each problem.
        replayed: A line that says what the replay has recomputed, or None without a replay.
    """

    problems: tuple[str, ...]
    replayed: str | None = None

    def __bool__(self) -> bool:
        return not self.problems

    def __str__(self) -> str:
        if self.problems:
            return "wrong: " + "; ".join(self.problems)
        return "ok" + (f": {self.replayed}" if self.replayed else "")


class Run:
    """The metrics and models of a run, finished or not.

    ``fl.run`` and ``fl.load`` return this object. It reads results from the run folder whenever you
    ask for them, so it can also follow a run that is still going on.

    Attributes:
        folder: The path of the run folder.

    Example:
        >>> import fluffle as fl
        >>> run = fl.run(task="digits-lr", versions=2, clock="virtual")
        >>> [array.shape for array in run.weights().values()]
        [(64, 10), (10,)]
        >>> run.export("csv").name
        'metrics.csv'
    """

    def __init__(
        self,
        folder: str | Path,
        *,
        code: str | Path | None = None,
        data: str | Path | None = None,
        accept_changes: bool = False,
        model: Any = None,
        preprocess: Callable[[Any], Any] | None = None,
    ) -> None:
        """Open the run in a folder. The arguments are those of ``fl.load``.

        Raises:
            UserError: If the folder contains no run.
        """
        self.folder = Path(folder)
        self.code = None if code is None else Path(code)
        self._data = None if data is None else Path(data).resolve()
        self._accept_changes = accept_changes
        self._of_script = model, preprocess
        with open_ledger(self.folder) as ledger:
            self._meta = ledger.meta
        if "experiment" not in self._meta:
            raise UserError(f"{self.folder} does not contain a run yet")
        self._place = (self.folder.resolve(), self._meta.get("run_id"))

    # ---- what it is

    @property
    def id(self) -> str:
        """The run's unique id."""
        return self._meta["run_id"]

    @property
    def clock(self) -> str:
        """The run's clock, which is "real" or "virtual"."""
        return self._meta.get("clock", "real")

    @cached_property
    def experiment(self) -> Experiment:
        """All settings of the run."""
        with diagnose_damage(self.folder):
            return Experiment.stored(self._meta["experiment"])

    @property
    def summary(self) -> dict[str, Any]:
        """The summary that ``fluffle run --json`` prints."""
        if self.status != "running" and (kept := stored_summary(self.folder)):
            return kept
        with open_ledger(self.folder) as ledger:
            return {**summarise(ledger), "folder": str(self.folder)}

    @property
    def status(self) -> str:
        """One of "running", "stopped", "finished", "failed" and "aborted"."""
        return self._facts.status

    @property
    def accuracy(self) -> float | None:
        """The accuracy of ``model`` on test examples, or None if it was not measured. During the
        run, it is that of the last evaluated version.

        If only the clients have models, as with ``weights.keep``, this is the mean accuracy of
        their models. ``clients`` has that of each.
        """
        return self._facts.of_result.get("accuracy")

    @property
    def loss(self) -> float | None:
        """The loss on test examples, of the same model as ``accuracy``."""
        return self._facts.of_result.get("loss")

    # ---- its numbers

    @property
    def history(self) -> pd.DataFrame:
        """A data frame with a row for each version. It needs pandas.

        The columns are those of ``fluffle export --format csv``.
        """
        with open_ledger(self.folder) as ledger:
            return as_dataframe(history(ledger), "version")

    @property
    def updates(self) -> pd.DataFrame:
        """A data frame with a row for each aggregated update. It needs pandas."""
        return as_dataframe(update_rows(self.folder))

    @property
    def clients(self) -> pd.DataFrame:
        """A data frame with a row for each client. It needs pandas.

        A row has the client's name, its updates, dropouts, failures and traffic. Columns such as
        ``test_accuracy`` measure the global model on the client's test examples. Columns such as
        ``personal_accuracy`` come from its last counted training. With ``weights.keep``,
        ``exported_accuracy`` and ``exported_loss`` measure the client's model as ``export`` writes
        it. ``fl.baselines`` adds ``pooled_accuracy``, ``alone_accuracy`` and so on.
        """
        with open_ledger(self.folder) as ledger:
            return as_dataframe(with_results(ledger, client_rows(ledger)), "client")

    @property
    def machines(self) -> pd.DataFrame:
        """A data frame with a row for each worker, or each GPU of a host. It needs pandas.

        A row has the ``device``, the ``slots``, the ``hours`` for which the machine was held, the
        shares of this time for ``training`` and ``transfers``, its ``updates`` and its
        ``failures``. ``own_failures`` are those that were not just a client's, and ``error``
        is the last of them. Under the virtual clock, the data frame is empty.
        """
        with open_ledger(self.folder) as ledger:
            return as_dataframe([one.row() for one in read_machines(ledger)], "machine")

    # ---- its model

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the model's input columns, in order. Empty if the run did not store any."""
        facts = last_stage(self.folder).data.of_model
        return () if facts is None else facts.columns

    @property
    def classes(self) -> tuple[str, ...]:
        """The names of the model's classes, in order. Empty if the run did not store any."""
        facts = last_stage(self.folder).data.of_model
        return () if facts is None else facts.classes

    @property
    def encoding(self) -> Encoding | None:
        """How a table's columns become the model's inputs. None if the run did not store any."""
        facts = last_stage(self.folder).data.of_model
        return None if facts is None else facts.encoding

    def weights(self, version: int | str | None = None) -> Tensors:
        """Read the weights of a version.

        Args:
            version: "last", "best" or the number of a version. Default: the run's result.

        Returns:
            A dict of NumPy arrays by name.

        Raises:
            UserError: If the run folder does not contain this version. It keeps only some versions
                (``aggregation.keep_versions``).
        """
        from fluffle.results.export import read_weights

        with open_ledger(self.folder) as ledger:
            return read_weights(ledger, version).tensors

    def server_arrays(self, version: int | str | None = None) -> Tensors:
        """Read the arrays that the strategy kept beside the model, such as its prototypes.

        Args:
            version: "last", "best" or the number of a version. Default: the run's result.

        Returns:
            A dict of the arrays whose names begin with ``server/`` in the strategy's state. Its
            keys are the names without this prefix.

        Raises:
            UserError: If the run folder does not contain this version. It keeps only some versions
                (``aggregation.keep_versions``).
        """
        from fluffle.results.export import read_weights

        with open_ledger(self.folder) as ledger:
            number = read_weights(ledger, version).version
            state = ledger.store.read(ledger.file_of(number))
        return {k.removeprefix("server/"): a for k, a in state.items() if k.startswith("server/")}

    @property
    def model(self) -> Any:
        """The run's result as a compiled Keras model, or as an ``nn.Module`` for a TorchTask. For
        an ArrayTask, the value is a dict of the task's arrays.

        The result is the last version, or with ``patience`` the best one. If only the clients have
        models, as with ``weights.keep``, use ``model_of(client=…)``. If the task has a
        ``preprocess``, you can call only the models of ``model_of(preprocess=…)``.
        """
        return self.model_of()

    def model_of(
        self,
        version: int | str | None = None,
        *,
        client: int | str | None = None,
        preprocess: bool | None = None,
    ) -> Any:
        """Build the task's model with the weights of a version.

        Args:
            version: "last", "best" or the number of a version. Default: the run's result.
            client: The name or number of a client, to build this client's own model. A run with
                ``weights.keep`` needs this argument.
            preprocess: For a task with ``preprocess``. True gives a model that applies it, and so
                takes inputs like the task's data. It has the task's own model as its attribute
                ``model``. False gives the task's model, for inputs that you have prepared. Without
                this argument, the model can be read and saved, but not called.

        Returns:
            A compiled Keras model, an ``nn.Module`` for a ``TorchTask``, or a dict of arrays for an
            ``ArrayTask``.

        Raises:
            UserError: If the run folder does not contain this version. It keeps only some versions
                (``aggregation.keep_versions``).
        """
        from fluffle.results.prediction import for_inputs

        tensors, state = self.weights(version), self._state(client)
        with self._plan() as plan:
            model = run_model(self.folder, plan, self._places, tensors, state)
            if engine_of_run(self.folder, plan, self._places).uses_keras:
                from fluffle.worker.training.keras.saving import note_returned

                note_returned(model)
            return for_inputs(model, self.folder, plan, self._places, preprocess)

    def predict(
        self,
        table: Any,
        version: int | str | None = None,
        *,
        client: int | str | None = None,
        **form: Any,
    ) -> Any:
        """Apply the model to each row of a table.

        The table is encoded as the training data were, and then goes through the task's
        ``preprocess``. An ``ArrayTask`` needs the method ``predict(weights, x)``.

        Args:
            table: A data frame, or the path of a table's file. The classifier of a
                ``language_task`` also takes a list of texts.
            version: "last", "best" or the number of a version. Default: the run's result.
            client: The name or number of the client whose own model predicts. A run with
                ``weights.keep`` needs this argument.
            **form: Further arguments of ``read_inputs``, such as ``decimal`` and ``mapping``.

        Returns:
            The model's outputs for each row. The outputs for an empty row are NaN.
        """
        from fluffle.results.prediction import predictions

        tensors = self.weights(version)
        with self._plan() as plan:
            return predictions(
                self.folder, plan, self._places, tensors, table, self._state(client), **form
            )

    def confusion_matrix(self, version: int | str | None = None) -> pd.DataFrame:
        """Count how often each class is predicted for the test examples of each class.

        Args:
            version: "last", "best" or the number of a version. Default: the run's result.

        Returns:
            A data frame with a row for each true class, and a column for each predicted class. The
            predictions are those of the named metrics, such as "f1".

        Raises:
            UserError: If the model is no classifier, or the run has not saved this matrix and its
                task or test examples are gone.
        """
        from fluffle.results.export import read_weights

        with open_ledger(self.folder) as ledger:
            weights = read_weights(ledger, version)
        try:
            counts = self._confusion_counts(weights.version, weights.tensors)
        except UserError as error:
            raise UserError(f"The run has no confusion matrix: {error}") from error
        names = [*self.classes] if len(self.classes) == len(counts) else [*range(len(counts))]
        frame = as_dataframe([dict(zip(map(str, names), row, strict=True)) for row in counts])
        frame.index = frame.columns = names
        return frame.rename_axis(index="true", columns="predicted")

    def _confusion_counts(self, version: int, weights: Tensors) -> Any:
        from fluffle.results.confusion_matrix import measured_counts, stored_counts

        if self.experiment.task.holds_nothing_out:
            raise UserError("a final model has no test examples")
        if keeps_layers(self.experiment):
            raise UserError("with weights.keep, each client has its own model")
        if (counts := stored_counts(self.folder, version)) is not None:
            return counts
        # The newest task of this name may have another model.
        trained = TRAINED_WITH.get(self.folder.resolve())
        task = trained() if trained else None
        if task is None and self.experiment.task.name.startswith(f"{HERE}:"):
            raise UserError(
                "its task was made in a script. Repeat that call of fl.run with "
                f"out={str(self.folder)!r}, which trains nothing, and keep the task in a variable."
            )
        with self._plan() as plan, as_registered(task):
            return measured_counts(self.folder, plan, weights)

    def export(
        self,
        format: str,
        version: int | str | None = None,
        *,
        client: int | str | None = None,
        out: str | Path | None = None,
    ) -> Path:
        """Write a model or the run's metrics to disk, as ``fluffle export`` does.

        Args:
            format: "keras", "saved_model", "safetensors", "peft" or "npz" for a model. "csv" or
                "jsonl" for the metrics of all versions.
            version: "last", "best" or the number of a version. Default: the run's result.
            client: The name or number of a client, to write this client's own model. With
                ``weights.keep``, it has the client's kept weights and the version's shared weights.
            out: The path to write. Default: a name such as ``model.keras`` in the run folder.

        Returns:
            The path of the new file or folder.

        Raises:
            UserError: If the format does not fit the task, or the run folder no longer contains
                this version.
        """
        from fluffle.results.export import export

        which = None if version is None else str(version)
        whose = None if client is None else str(client)
        path = None if out is None else Path(out)
        with as_python_warnings(), as_registered(self._task):
            return export(self.folder, format, which, path, whose, self._places)

    def generate(
        self,
        prompt: Any,
        version: int | str | None = None,
        *,
        max_new_tokens: int = 100,
        as_question: bool | None = None,
        client: int | str | None = None,
        **options: Any,
    ) -> Any:
        """Let the model of a ``language_task`` answer a prompt or continue a text.

        Args:
            prompt: A text, the messages of a chat, or a list of such prompts. A list is faster than
                several calls, because the model is loaded only once.
            version: "last", "best" or the number of a version. Default: the run's result.
            max_new_tokens: The largest number of tokens to generate for a prompt.
            as_question: With True, the model answers a text, and with False it continues the text.
                By default, it does what it was trained for.
            client: The name or number of the client whose own model answers, in a run with
                ``weights.keep``.
            **options: Further arguments for ``generate`` of Transformers. The model samples only
                with ``do_sample=True``.

        Returns:
            The generated text, or a list of texts for a list of prompts. With
            ``num_return_sequences`` above 1, each prompt gets a list of texts.
        """
        from fluffle.results.prediction import generation

        tensors = self.weights(version)
        options |= {"max_new_tokens": max_new_tokens, "as_question": as_question}
        with self._plan() as plan:
            state = self._state(client)
            return generation(self.folder, plan, self._places, tensors, state, prompt, **options)

    def _state(self, client: int | str | None) -> Tensors | None:
        from fluffle.results.export import check_has_model, state_of

        with open_ledger(self.folder) as ledger:
            if client is None:
                check_has_model(ledger)
                return None
            return state_of(ledger, number_of(ledger, str(client)))

    @property
    def _places(self) -> SourcePaths:
        return SourcePaths(self.code, self._data, self._accept_changes, *self._of_script)

    @property
    def _task(self) -> type | None:
        """The task that was passed in Python for this run, to this object or to another."""
        if self._accept_changes:
            return None
        same = [task for run, task in _TASKS.items() if run._place == self._place]
        return _TASKS.get(self, same[-1] if same else None)

    @contextmanager
    def _plan(self) -> Iterator[Plan]:
        from fluffle.worker.engines.runtime import configure

        configure(cores())
        with (
            as_python_warnings(),
            as_registered(self._task),
            plan_of_run(self.folder, self._places) as plan,
        ):
            yield plan

    # ---- what it looks like

    def plot(self, metric: str | None = None, by: str = "time") -> Figure:
        """Plot how a metric has changed during the run.

        Args:
            metric: The metric's name. Default: the first metric that was measured during the whole
                run, which is usually the accuracy on validation examples.
            by: What the horizontal axis shows: "time", "updates", "bytes" or "cost".

        Returns:
            A Matplotlib figure.

        Raises:
            UserError: If the run has no such metric.
        """
        from fluffle.report.entry_points import plot

        return plot([self.folder], metric, by)

    def report(
        self, out: str | Path | None = None, *, target: float | None = None,
        price: float | None = None,
    ) -> Path:  # fmt: skip
        """Write a report of the run as an HTML page with figures, as ``fluffle report`` does.

        Args:
            out: The folder to write. Default: ``report`` in the run folder.
            target: An accuracy such as 0.9. The report shows the updates, time, bytes and cost that
                were needed to reach it. Default: the experiment's ``target_accuracy``.
            price: The price of one worker for one hour. Default: that of the table ``[cost]``.

        Returns:
            The path of ``report.html``.
        """
        from fluffle.report.entry_points import report

        return report([self.folder], Path(out) if out else None, target, price)

    def verify(self, replay: bool = False) -> Verified:
        """Check that the run's record is complete and consistent, as ``fluffle verify`` does.

        Args:
            replay: Whether to also recompute every version from the stored updates.

        Returns:
            A ``Verified``, which counts as true if there is no problem.

        Raises:
            UserError: If you ask for a replay of a run without ``aggregation.keep_updates``.
        """
        with open_ledger(self.folder) as ledger:
            problems = checks.verify(ledger)
            if problems or not replay:
                return Verified(tuple(problems))
            replayed = checks.replay(ledger)
        return Verified((replayed.problem,) if replayed.problem else (), str(replayed))

    # ---- in a notebook

    def __repr__(self) -> str:
        words = [value if key == "status" else f"{key} {value}" for key, value in self._shown()]
        return f"<fluffle.Run {self.folder}: {', '.join(words)}>"

    def _repr_html_(self) -> str:
        rows = [("run", str(self.folder)), *self._shown()]
        cells = "".join(
            f"<tr><th style='text-align:left'>{escape(k)}</th><td>{escape(v)}</td></tr>"
            for k, v in rows
        )
        return f"<table>{cells}</table>"

    def _shown(self) -> list[tuple[str, str]]:
        from fluffle.monitor.result_rows import version_rows
        from fluffle.monitor.terminal_display import metric_rows, progress_rows

        now = self._facts
        with open_ledger(self.folder) as ledger:
            failed = [entry.client for entry in failed_clients(ledger)]
        named = ", ".join(failed[:_NAMED_CLIENTS]) + (", …" if failed[_NAMED_CLIENTS:] else "")
        return [
            ("status", now.lapse or now.status),
            *progress_rows(now.experiment.experiment, max(0, now.version), now.elapsed_s),
            ("updates", f"{now.counted:,}"),
            *([("failures", f"{now.failures:,}")] if now.failures else []),
            *([("failed clients", named)] if failed else []),
            *version_rows(now.version, now.result_version, now.evaluated_version),
            *metric_rows(now.metrics, now.experiment.experiment.best_by),
        ]

    @property
    def _facts(self) -> RunFacts:
        with open_ledger(self.folder) as ledger:
            return read_run_facts(ledger)


#: The task that was passed in Python for each run. As an attribute, it could not be pickled.
_TASKS: WeakKeyDictionary[Run, type] = WeakKeyDictionary()


def keep_task(run: Run, name: str) -> None:
    """Let a run of this process build its model from the task that now has this name. The next
    ``torch_task`` takes the same name. A run that has stored its layers need not keep the task,
    which holds the data.
    """
    task = find_local_class(name, "task")
    if task is None:
        return
    TRAINED_WITH[run.folder.resolve()] = ref(task)
    if not (run.folder / ARCHITECTURE).exists():
        _TASKS[run] = task
