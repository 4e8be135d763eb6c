"""Lets the evaluator of a run among sites read its examples again when they have changed."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fluffle.schemas import Plan
from fluffle.worker.data.file_watch import FileWatch
from fluffle.worker.data.growing_rows import GrowingRows, growing
from fluffle.worker.data.reading_context import reading_context
from fluffle.worker.tasks.data_sources import examples_sha256, paths_of_readers
from fluffle.worker.tasks.registry import given_data, load_task, unload_tasks


class EvaluatorRows:
    """The examples of one run."""

    def __init__(self) -> None:
        self._rows = GrowingRows()
        self._watch = FileWatch()
        self._edition: int | None = None

    @contextmanager
    def of(self, plan: Plan, forget_task: Callable[[], object]) -> Iterator[int | None]:
        """Inside this context, the plan's task has the present examples. Yields their edition,
        which follows from them, so that evaluators with the same examples agree.
        """
        is_unread = self._edition is None and not plan.task.clients
        if has_changed := self._edition is not None and self._watch.has_changed():
            self._rows.have_changed = True
            self._watch.wait_for_rest()
            forget_task()
            unload_tasks()
        # A finished file may lack its last line break, so other runs expect no growth at first.
        rows = self._rows if plan.is_endless or self._rows.have_changed else None
        with reading_context(among_sites=plan.residents is not None), growing(rows):
            if is_unread or has_changed:
                self._read(plan, otherwise=0 if is_unread else int(time.time()))
            yield self._edition

    def _read(self, plan: Plan, otherwise: int) -> None:
        """otherwise: the edition if the task shows no arrays that could be compared."""
        before = self._edition
        self._watch.begin()
        task = load_task(plan)
        sha256 = examples_sha256(task, ("test",))
        self._rows.take_new_sides()
        self._edition = int(sha256[:12], 16) if sha256 else otherwise
        self._watch.paths = paths_of_readers(task) or [*filter(None, [given_data()])]
        self._watch.end(has_news=self._edition != before)
