"""``fluffle audit``: checks and exports a site's log."""

import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from fluffle.commands import options
from fluffle.commands.summary import print_json

app = typer.Typer(name="audit", help="Look at the audit log of a site.", no_args_is_help=True)

LogFile = Annotated[Path, typer.Argument(help="The site's audit.jsonl.")]
_COLUMNS = (
    "n",
    "time",
    "what",
    "type",
    "run_id",
    "version",
    "base_version",
    "bytes",
    "rho",
    "why",
    "objection",
    "message_id",
    "body_sha256",
    "sha256",
    "study",
    "state",
    "by",
    "task_sha256",
    "policy_sha256",
    "data_sha256",
    "control_variate",
    "dp_sgd",
    "texts",
)


@app.command(cls=options.Command)
def verify(log: LogFile, head: str = "", json: options.OneObject = False) -> None:
    """Check that no line of the log was changed, removed or added.

    head: A hash that an earlier check printed. The log must still contain this hash.
    """
    from fluffle.site import audit_log

    count, last = audit_log.verify(log, head)
    if json:
        print_json({"entries": count, "head": last})
    else:
        typer.echo(f"ok: {count} entries; the last hash is {last}")


@app.command(cls=options.Command)
def export(log: LogFile, out: Path | None = None) -> None:
    """Check the log, and write it as a table (CSV).

    out: The CSV file to write. Default: standard output.
    """
    from fluffle.base.output_files import check_output_file, explain_os_errors
    from fluffle.site import audit_log
    from fluffle.tabular.csv import as_csv

    audit_log.verify(log)
    entries = [
        {
            **entry,
            "time": datetime.fromtimestamp(entry["at"], UTC).isoformat(),
            "texts": " | ".join(dict.fromkeys(audit_log.texts_in(entry.get("content")))),
        }
        for entry in audit_log.read(log)
    ]
    text = as_csv([{name: entry.get(name) for name in _COLUMNS} for entry in entries])
    if out is None:
        sys.stdout.write(text)
        return
    check_output_file(out, [".csv"], "--out", [log])
    with explain_os_errors(f"write {out}"):
        out.write_text(text, encoding="utf-8")
    typer.echo(f"{out}: {len(entries)} entries")
