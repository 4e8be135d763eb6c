"""A Flower app's folder: its ``pyproject.toml``, its configuration and its two objects."""

import importlib
import logging
import re
import sys
import tomllib
import traceback
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, replace
from importlib.metadata import version
from pathlib import Path
from typing import Any

from fluffle.base.errors import closest_name, describe, reraise_if_fatal
from fluffle.base.toml_file import read_toml
from fluffle.config.differences import flatten_table
from fluffle.config.experiment_file import counterpart
from fluffle.plugins.user_code import explain
from fluffle.schemas import UserError

_log = logging.getLogger(__name__)

#: The number of clients if the app does not set one. Flower's simulation had the same number before
#: release 1.32, and has 2 nodes since.
_SUPERNODES = 10
#: The pairs of ``flwr run --run-config``.
_PAIR = re.compile(r"(\S+?)=('[^']*'|\"[^\"]*\"|\S+)")


@dataclass(frozen=True)
class FlowerApp:
    """What the file ``pyproject.toml`` of a Flower app says about the app."""

    folder: Path
    name: str
    #: Where the app's code has its ClientApp and its ServerApp: ``MODULE:NAME``.
    clientapp: str
    serverapp: str
    #: ``[tool.flwr.app.config]``, with dots in the names of nested keys.
    config: Mapping[str, Any]
    supernodes: int


def read_app(folder: Path) -> FlowerApp:
    """Read a Flower app. Raises: UserError if the folder does not contain a Flower app."""
    path = folder / "pyproject.toml"
    document = read_toml(
        path,
        f"{folder} is not a Flower app: it has no file pyproject.toml. Pass the same folder as to "
        "flwr run.",
    )
    flwr = table_at(document, "tool", "flwr")
    parts = table_at(flwr, "app", "components")
    for key in ("serverapp", "clientapp"):
        if not isinstance(parts.get(key), str) or parts[key].count(":") != 1:
            raise UserError(
                f"{path} must name the app's {key} in [tool.flwr.app.components], for example "
                f'{key} = "my_app.{key[:6]}_app:app"'
            )
    name = table_at(document, "project").get("name", folder.resolve().name)
    return FlowerApp(
        folder.resolve(),
        re.sub(r"[^A-Za-z0-9_.-]", "-", str(name))[:64].lstrip("._-") or "flower",
        parts["clientapp"],
        parts["serverapp"],
        dict(flatten_table(table_at(flwr, "app", "config"))),
        _supernodes(flwr),
    )


def run_config(app: FlowerApp, given: Iterable[str]) -> dict[str, Any]:
    """Returns the app's configuration, with the changes in ``--run-config``.

    Raises: UserError for a change that cannot be read, or that names an unknown key.
    """
    found = dict(app.config)
    for text in given:
        for key, value in _pairs(text, "--run-config"):
            if key not in app.config:
                ours = counterpart(key)
                close = closest_name(key, app.config)
                known = (
                    f"did you mean {close}?"
                    if close
                    else f"the known keys are {', '.join(app.config)}"
                )
                way = f"Fluffle's key is {ours}: --set {ours}={value}" if ours else known
                raise UserError(
                    f"--run-config: {key} is not in [tool.flwr.app.config] of the app; {way}"
                )
            found[key] = value
    return found


def node_config(text: str) -> dict[str, Any]:
    """Returns the pairs of one ``--node-config``."""
    return dict(_pairs(text, "--node-config"))


def with_federation_config(app: FlowerApp, given: Iterable[str]) -> FlowerApp:
    """Returns the app with the number of nodes in ``--federation-config``."""
    for text in given:
        for key, value in _pairs(text, "--federation-config"):
            if key.removeprefix("options.").replace("_", "-") != "num-supernodes":
                _log.warning(
                    f"--federation-config: {key} has no effect, only num-supernodes has. To train "
                    "several clients at the same time, use --workers."
                )
            elif type(value) is int and value > 0:
                app = replace(app, supernodes=value)
            else:
                raise UserError(f"--federation-config: {key} must be a whole number above 0")
    return app


def load(folder: Path, place: str) -> Any:
    """Returns an object of the app, such as ``my_app.client_app:app``."""
    module, _, name = place.partition(":")
    if str(folder) not in sys.path:
        sys.path.insert(0, str(folder))
    try:
        found = importlib.import_module(module)
    except BaseException as error:
        reraise_if_fatal(error)
        way = ""
        if isinstance(error, ModuleNotFoundError):
            way = f". Install what the app needs: pip install -e {folder}"
            if str(error.name).startswith("flwr."):
                way = (
                    f". Flower {version('flwr')} does not have it: install the release of Flower "
                    "that the app needs"
                )
        raise UserError(f"{place} cannot be loaded: {describe(error, 500)}{way}") from error
    app: Any = found
    for part in name.split("."):
        app = getattr(app, part, None)
    if not callable(app):
        raise UserError(f"pyproject.toml names the app {name}, but {module} does not contain it")
    return app


@contextmanager
def explain_app_errors(part: str, folder: Path) -> Iterator[None]:
    """Inside this context, an error in the app's code becomes a UserError with its file and line.

    part: ``ServerApp`` or ``ClientApp``.
    """
    try:
        yield
    except UserError:
        raise
    except (Exception, SystemExit) as error:
        files = [Path(one.filename) for one in traceback.extract_tb(error.__traceback__)]
        own = [file for file in files if file.is_relative_to(folder)]
        said = explain(error, own[-1] if own else folder)
        raise UserError(f"the {part} failed: {said}") from error


def table_at(document: Any, *path: str) -> Mapping[str, Any]:
    """Returns the table with this path. If there is no table, returns an empty one."""
    for key in path:
        document = document.get(key) if isinstance(document, Mapping) else None
    return document if isinstance(document, Mapping) else {}


def _pairs(text: str, option: str) -> Iterable[tuple[str, Any]]:
    if text.endswith(".toml"):
        return flatten_table(
            read_toml(Path(text).expanduser(), f"{option}: there is no file {text}")
        )
    pairs = _PAIR.findall(text)
    for key, value in pairs:
        if "," in value and value[0] not in "'\"{":
            raise UserError(
                f"{option}: {key} has several values. To compare values, run the command once "
                "for each value. Then run `fluffle results` with all run folders."
            )
    lines = "\n".join(f"{key} = {value}" for key, value in pairs)
    try:
        if _PAIR.sub("", text).strip():
            raise ValueError
        return flatten_table(tomllib.loads(lines))
    except ValueError:
        raise UserError(
            f"{option} {text!r}: write pairs as for flwr run, such as "
            "\"lr=0.1 batch-size=32 name='mnist'\""
        ) from None


def _supernodes(flwr: Mapping[str, Any]) -> int:
    """Returns the number of nodes in the app's federation. Newer apps leave out this number."""
    federations = table_at(flwr, "federations")
    options = table_at(federations, str(federations.get("default")), "options")
    found = options.get("num-supernodes", _SUPERNODES)
    return found if isinstance(found, int) and found > 0 else _SUPERNODES
