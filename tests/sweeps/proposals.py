"""Reads the proposals of a sweep as sites do."""

from pathlib import Path

from fluffle.broker import Envelope
from fluffle.organiser.studies.run_series import proposals_of
from fluffle.schemas.study.proposals import Proposal
from fluffle.sweeps.as_study import study_of_sweep


def proposed(document, grid, draws=None):
    """Returns the proposals as sites read them."""
    study, runs = study_of_sweep(document, grid, draws, 1, Path(), "To learn.")
    letters = map(Envelope.of_letter, proposals_of(study, runs, Path(), None))
    return [*map(Proposal.of, letters)]
