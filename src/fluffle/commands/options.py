"""Options that several commands share, and their checks."""

import inspect
import os
import re
import shlex
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Annotated, Any, get_type_hints

import typer

from fluffle.base.errors import UserError, printable
from fluffle.commands.help_text import PlainCommand

#: The meanings of arguments and options that several commands have. A command's docstring describes
#: its other options, and shared names that have another meaning in this command.
_SHARED = """\
accept_changes: Continue in --out although the code or the data have changed.
api: Change the broker at once, through RabbitMQ's management API: https://ADMIN@HOST:15671.
api_password_file: File with the administrator's password.
clock: real or virtual. The virtual clock simulates time, but clients still train.
connect_timeout: When the command starts, it tries to connect for this many seconds. inf: no limit.
data: The path that the task reads as self.data_dir. Default: the folder of the task's file.
federation: The prefix of the names of all queues and exchanges on the broker.
file: The experiment file (TOML), or the name of a built-in experiment, for example mnist.
folder: A run folder.
helper: Include a user for the helper of secure aggregation.
initial: Weights of version 0: a Keras model (.keras), a state_dict of PyTorch (.safetensors, .pt),
    an adapter of PEFT, a .npz of `fluffle export`, or a file from a run's weights folder.
json: Print the result as one JSON object on stdout.
metrics_address: The address for metrics. 0.0.0.0: every machine can connect. `::`: also over IPv6.
metrics_port: Serve Prometheus metrics on this port. 0: any free port.
mlflow: Write metrics to this MLflow tracking server or store.
name: The worker's name. Default: host name and process id.
names: Names for the lines of figures and the rows of tables. Repeat the option for each name, in
    the order of the lines.
onlooker: Include a user for fluffle watch. This user can only read.
passwords: Folder with a password file for each user. Missing passwords are created.
pool: Include a user for ordinary workers.
redraw: Create a new password for this user. You can repeat this option.
settings: Change a key of the experiment, such as aggregation.quorum=5.
site: The client id of a site. Repeat the option for each site.
stay: After a run, wait for the next one instead of ending.
task: The task's class, as FILE.py:Class. It replaces the experiment's task, but a worker or an
    evaluator refuses other code than the run's. Or the folder of the file that the experiment
    names. Default: the folder in the environment variable FLUFFLE_TASK.
tensorboard: Write event files for TensorBoard into this folder, with a subfolder for each run.
tracker: Your own tracker: PATH/FILE.py:Class.
vhost: RabbitMQ's virtual host.
wandb: Write an offline run for Weights & Biases into this folder.
"""


def _class_or_folder(context: typer.Context, task: str | None) -> str | None:
    """Returns the class in ``--task``. A folder names none, and replaces ``FLUFFLE_TASK``."""
    if not (task and os.path.isdir(task)):
        return task
    from fluffle.plugins.registry import FOLDER, preserve_env_var

    context.with_resource(preserve_env_var(FOLDER))
    os.environ[FOLDER] = task
    return None


def _experiments(incomplete: str) -> list[str]:
    from fluffle.config.lookup import completions

    return completions(incomplete)


Task = Annotated[str | None, typer.Option(callback=_class_or_folder)]
ExperimentFile = Annotated[Path, typer.Argument(autocompletion=_experiments)]
AcceptChanges = Annotated[bool, typer.Option("--accept-changes", envvar="FLUFFLE_ACCEPT_CHANGES")]
Settings = Annotated[list[str] | None, typer.Option("--set", metavar="KEY=VALUE")]
BrokerUrl = Annotated[
    str, typer.Option("--broker", envvar="FLUFFLE_BROKER", help="amqp://user:password@host/vhost")
]
AnyBroker = Annotated[
    str,
    typer.Option(
        "--broker",
        envvar="FLUFFLE_BROKER",
        help="embedded (in this process), local (a private RabbitMQ node) or amqp://…",
    ),
]
Federations = Annotated[
    str,
    typer.Option(
        "--federation",
        help=(
            "The prefix of the names of all queues and exchanges on the broker. A worker accepts "
            "several prefixes, separated by commas."
        ),
    ),
]
Data = Annotated[Path | None, typer.Option(envvar="FLUFFLE_TASK_DATA")]
Hosts = Annotated[Path | None, typer.Option(metavar="FILE")]
MetricsPort = Annotated[int | None, typer.Option(min=0, max=65535)]
WandbDir = Annotated[Path | None, typer.Option(metavar="DIR")]
MLflowUri = Annotated[str | None, typer.Option(metavar="URI")]
Trackers = Annotated[list[str] | None, typer.Option(metavar="NAME")]
Json = Annotated[
    bool,
    typer.Option(
        "--json", help="Print the summary as one JSON object, as the last line on stdout."
    ),
]
OneObject = Annotated[bool, typer.Option("--json")]
OneLine = Annotated[bool, typer.Option("--json", help="Print one JSON object on one line.")]
Parent = Annotated[int, typer.Option(hidden=True, help="End when the process with this id ends.")]
OnlyRun = Annotated[
    str, typer.Option("--run", hidden=True, help="Work only for the run with this id.")
]
FirstEpoch = Annotated[int, typer.Option(hidden=True, help="Ignore leaders before this epoch.")]
Names = Annotated[list[str] | None, typer.Option("--name")]

#: Flag -> its help. The environment variable of a flag is FLUFFLE_ plus the flag's name.
_WAY = {
    "--tls-ca": "The certificate of the authority that signed RabbitMQ's certificate (PEM).",
    "--tls-cert": "Your client certificate (PEM).",
    "--tls-key": "The key of your client certificate (PEM, unencrypted).",
    "--password-file": "A file with the password of the user in the broker's URL.",
    "--proxy": "The HTTP proxy to the broker: http://user@host:3128.",
    "--proxy-password-file": "A file with the password of the user in the proxy's URL.",
}

#: Further options about a broker: parameter -> flag.
_OF_A_BROKER = {
    "federation": "--federation",
    "connect_timeout": "--connect-timeout",
    "api": "--api",
    "parameters": "--parameters",
}


def credential_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the options for passwords and certificates to a command that has the parameter ``url``.
    The command receives the values of these options inside the URL.

    If these options are given without a broker, the command ends with an error.
    """
    options = {flag.strip("-").replace("-", "_"): flag for flag in _WAY}
    parameters = inspect.signature(command).parameters

    @wraps(command)
    def complete(context: typer.Context, **given: Any) -> None:
        _check_broker_is_named(context, given["url"], options)
        if "context" in parameters:
            given["context"] = context
        files = [given.pop(name) for name in options]
        if given["url"].startswith("amqp"):  # not embedded, local or none
            from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters

            given["url"] = add_url_parameters(given["url"], *files)
        command(**given)

    hints = get_type_hints(command, include_extras=True)
    for name, flag in options.items():
        option = typer.Option(flag, envvar=f"FLUFFLE_{name.upper()}", help=_WAY[flag])
        kind = str if flag == "--proxy" else Path
        hints[name] = Annotated[kind | None, option]
    hints["context"] = typer.Context
    context = inspect.Parameter("context", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    own = {"context": context, **parameters}.values()
    added = [inspect.Parameter(n, inspect.Parameter.KEYWORD_ONLY, default=None) for n in options]
    complete.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [one.replace(annotation=hints[one.name]) for one in (*own, *added)]
    )
    complete.__annotations__ = hints
    return complete


def broker_for(context: typer.Context, url: str, clock: str) -> str:
    """Returns the broker for a run with this clock. Under the virtual clock, FLUFFLE_BROKER has no
    effect, because it may be set for other commands in this shell.
    """
    named = not str(context.get_parameter_source("url")).endswith("ENVIRONMENT")
    return url if named or clock != "virtual" else "embedded"


def is_option_given(context: typer.Context, name: str) -> bool:
    """Returns whether the command line has the option of this parameter."""
    source = context.get_parameter_source(name)
    return source is not None and source.name == "COMMANDLINE"


def _check_broker_is_named(context: typer.Context, url: str, secrets: Mapping[str, str]) -> None:
    """Raises: UserError if the command line has an option that has no effect without a broker.
    There is no error if the option comes from an environment variable.
    """
    if url.startswith("amqp"):
        return
    for name, flag in (secrets if url == "local" else {**_OF_A_BROKER, **secrets}).items():
        if is_option_given(context, name):
            raise UserError(
                f"{flag} has no effect without a broker. Add --broker amqp://…, or remove {flag}."
            )


def _meanings(text: str) -> tuple[str, dict[str, str]]:
    """Splits a docstring into its text and the meanings of its options. The docstring ends with a
    line for each option, such as ``out: The run folder.``
    """
    about, *found = re.split(r"^(\w+): ", text, flags=re.MULTILINE)
    meanings = zip(found[::2], found[1::2], strict=True)
    return about.strip(), {name: " ".join(meaning.split()) for name, meaning in meanings}


class Command(PlainCommand):
    """A command. The command's docstring ends with the meanings of its own options.

    If a user writes a key of the experiment as an option, the error explains ``--set``.
    """

    def __init__(self, *args: Any, help: str | None, params: list[Any], **others: Any) -> None:
        about, own = _meanings(help or "")
        _, shared = _meanings(_SHARED)
        assert own.keys() <= {one.name for one in params}, (
            "the docstring explains an option that does not exist"
        )
        for one in params:
            one.help = own.get(one.name) or one.help or shared.get(one.name)
        super().__init__(*args, help=about, params=params, **others)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Parse the words of the command line."""
        options = {name for one in self.params for name in (*one.opts, *one.secondary_opts)}
        if "--set" not in options:
            return super().parse_args(ctx, args)
        from fluffle.config.experiment_file import full_name
        from fluffle.schemas.other_names import advice_for, keys_for

        for index, word in enumerate(args):
            flag, equals, value = word.partition("=")
            after = args[index + 1] if index + 1 < len(args) else "VALUE"
            if flag.startswith("--") and flag not in options and not ctx.resilient_parsing:
                keys = keys_for(flag[2:])
                with suppress(UserError):  # the option is not a key of an experiment either
                    keys = [full_name(flag[2:].replace("-", "_"))]
                if keys:
                    given = shlex.quote(value if equals else after)
                    if not keys[0].endswith("." + flag[2:].replace("-", "_")):
                        given = "VALUE"  # the other framework may count in another unit
                    set_it = " or ".join(f"--set {key}={given}" for key in keys)
                    raise UserError(
                        f"{flag} is not an option but a key of the experiment. Write {set_it}"
                    )
                if advice := advice_for(flag[2:]):
                    raise UserError(f"{flag} is not an option. {advice}")
        return super().parse_args(ctx, args)


def broker_of(url: str) -> str:
    """Returns the broker's URL; "" for an embedded or private broker, which ends with its run."""
    return "" if url in ("embedded", "local") else url


def federations_of(text: str) -> list[str]:
    """Returns the federations in a text such as ``a,b``. Raises: UserError if one appears twice."""
    found = text.split(",")
    if len(set(found)) < len(found):
        raise UserError(f"--federation {printable(text, 80)} names a federation twice")
    return found


def use_task(task: str | None, data: Path | None, slots: int) -> None:
    """Load the file of ``--task`` and remember ``--data``."""
    if task is None and data is None:
        return
    from fluffle.worker.engines.runtime import configure
    from fluffle.worker.tasks.registry import set_local_task

    if task is not None:
        configure(slots)  # before the user's code, which may import TensorFlow
    set_local_task(task, data)
