"""Reads the file with the sites' tables of patients, which ``patient_table.answers`` writes."""

from pathlib import Path

from pydantic import TypeAdapter, ValidationError

from fluffle.schemas import UserError
from fluffle.schemas.study.patient_table import PatientSummary

FILE = "patients.json"
STORED = TypeAdapter(dict[str, PatientSummary | str])


def answers_in(folder: Path) -> dict[str, PatientSummary | str]:
    """Returns each site's summary or refusal in a run's folder."""
    try:
        return STORED.validate_json((folder / FILE).read_bytes())
    except FileNotFoundError:
        return {}
    except OSError, ValidationError:
        raise UserError(f"{folder / FILE} is damaged. Remove the file.") from None
