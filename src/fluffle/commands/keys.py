"""``fluffle keys``: what each key of an experiment file means."""

from dataclasses import asdict
from typing import Annotated

import typer

from fluffle.commands import options
from fluffle.commands.summary import print_json
from fluffle.config import key_reference as reference


def keys(name: Annotated[str, typer.Argument()] = "", json: options.OneLine = False) -> None:
    """Explain the keys of an experiment file, with their types and defaults.

    name: The name of a table, key, strategy or step, for example aggregation, quorum or fedbuff.
    """
    found = reference.find(name) if name else list(reference.sections())
    if json:
        print_json({"sections": [asdict(section) for section in found]})
    else:
        typer.echo(reference.text_of(found), nl=False)
