"""Which measurements a run lacks, for ``fluffle status``, the live page and the report."""

from pathlib import Path

from fluffle.aggregator.ledger.facts.failed_evaluations import FailedEvaluations
from fluffle.aggregator.ledger.facts.result import lacks_test
from fluffle.aggregator.ledger.reader import LedgerReader
from fluffle.base.command_lines import shell_command


def evaluation_warnings(ledger: LedgerReader) -> list[str]:
    """Returns a text for the evaluations that have failed, and one if test results are missing."""
    failed = FailedEvaluations.of(ledger).sentence()
    missing = lacks_test(ledger) and f"The test results are {missing_test_text(ledger.folder)}"
    return [text for text in (failed, missing) if text]


def missing_test_text(folder: Path) -> str:
    """Returns what is said about the test results of a finished run that has none."""
    return f"missing. Where the task can run, this adds them: {shell_command('export', folder)}"
