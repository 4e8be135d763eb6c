"""``fluffle broker``: creates RabbitMQ users with minimal rights for each role and site."""

from __future__ import annotations

import json
import os
import re
import secrets
import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from fluffle.base.errors import UserError
from fluffle.base.output_files import check_output_file, check_own_file, explain_os_errors
from fluffle.commands import options

if TYPE_CHECKING:
    from fluffle.broker.admin.permissions import Rights
    from fluffle.broker.topology import Topology

app = typer.Typer(name="broker", help="Prepare a RabbitMQ server.", no_args_is_help=True)

_ROLES = ("aggregator", "evaluator", "worker", "helper", "onlooker", "admin")
#: A shell function (virtual host, column, right) that prints a right together with the one in
#: the table ``$earlier``, because set_permissions would remove those of other federations.
_ADDED = (
    "added() { "
    r"""printf '%s\n' "$earlier" | HOST="$1" NEW="$3" awk -F '\t' -v n="$2" """
    """'$1 == ENVIRON["HOST"] { old = $n } END { new = ENVIRON["NEW"]; """
    """print (old == "" ? new : index(old, new) ? old : old "|" new) }'; }"""
)

Helper = Annotated[bool, typer.Option("--helper")]
Onlooker = Annotated[bool, typer.Option("--onlooker")]
Redraw = Annotated[list[str] | None, typer.Option(metavar="USER")]
Api = Annotated[str, typer.Option(metavar="URL", envvar="FLUFFLE_API")]
ApiPassword = Annotated[Path | None, typer.Option(envvar="FLUFFLE_API_PASSWORD_FILE")]
TlsCa = Annotated[
    Path | None,
    typer.Option(envvar="FLUFFLE_TLS_CA", help="The CA certificate for the management API (PEM)."),
]


@app.command(cls=options.Command)
def users(
    passwords: Path,
    site: list[str] | None = None,
    pool: bool = True,
    helper: Helper = False,
    onlooker: Onlooker = False,
    redraw: Redraw = None,
    federation: options.Federations = "fluffle",
    vhost: str = "/",
    api: Api = "",
    api_password_file: ApiPassword = None,
    tls_ca: TlsCa = None,
) -> None:
    """Print the rabbitmqctl commands that create the users. Run these commands with sh on the
    broker's machine.

    With --api, the users are created at once, from any machine. Passwords are random and are stored
    in files that only you can read; they are not printed. Existing users also keep the rights
    that they have. To add a site, repeat the command with another --site. To change a user's
    password, repeat the command with --redraw USER. If a user already exists with another password,
    the command stops, because this user may belong to another application.
    """
    from fluffle.broker.admin.definitions import definitions_of, policies_of

    federations = options.federations_of(federation)
    rights = _rights(federations, site or (), pool, helper=helper, onlooker=onlooker)
    words = keep_passwords(passwords, rights, redraw=redraw or ())
    if api:
        from fluffle.broker.admin.existing_users import merge_existing_users
        from fluffle.broker.admin.management_api import Management

        management = Management(api, api_password_file, tls_ca)
        tables = definitions_of(federations, vhost, rights, words, sites=site or ())
        management.take(merge_existing_users(management, tables, words, redraw or ()))
        for name in rights:
            typer.echo(f"{name}: the password is in {_file_of(passwords, name)}")
        return
    typer.echo(_ADDED)
    for name, their in rights.items():
        _print_user(passwords, name, vhost, their, name in (redraw or ()))
    for name in site or ():
        _print_mark_and_limits(name, federations, vhost)
    for policy in policies_of(federations):
        flags = ("-p", vhost, "--apply-to", "queues", "--priority", str(policy.priority))
        _print(f"set_{policy.kind}", *flags, policy.name, policy.pattern, json.dumps(policy.limits))


@app.command(cls=options.Command)
def remove(
    user: str,
    passwords: Path | None = None,
    api: Api = "",
    api_password_file: ApiPassword = None,
    tls_ca: TlsCa = None,
) -> None:
    """Remove a user and close its connections. Without --api, the command only prints the
    rabbitmqctl line that removes the user.

    user: The user's name: a site's client id, or a role such as worker.
    passwords: The folder of password files. The user's file is deleted.
    """
    _check_name(user)
    if passwords is not None:
        check_own_file(_file_of(passwords, user), _is_password)
    if api:
        from fluffle.broker.admin.management_api import Management

        there = Management(api, api_password_file, tls_ca).remove_user(user)
        typer.echo(f"{user} {'was removed' if there else 'does not exist'}")
    else:
        # A shell redirects the input, as for all other lines. In $(…), the redirection is a part of
        # the option's value instead, which this command does not use.
        _print("delete_user", user, reads=None, then=" --vhost=/</dev/null")
    if passwords is not None:
        _file_of(passwords, user).unlink(missing_ok=True)


@app.command(cls=options.Command)
def definitions(
    out: Path,
    passwords: Path,
    site: list[str] | None = None,
    pool: bool = True,
    admin: bool = False,
    declared: Annotated[bool, typer.Option("--declared")] = False,
    helper: Helper = False,
    onlooker: Onlooker = False,
    redraw: Redraw = None,
    federation: options.Federations = "fluffle",
    vhost: str = "/",
) -> None:
    """Write a definitions file with the users, rights and limits from `fluffle broker users`.

    The command reads a user's password from an environment variable, such as WORKER_PASSWORD, or
    else from the user's file. If there is neither a variable nor a file, the command creates a
    password. No password is printed.

    out: The file to write. RabbitMQ reads this file if the setting load_definitions names it.
    admin: Include the user admin, for RabbitMQ's UI.
    declared: Include the exchanges and queues. The aggregator's user then has no right to create
    exchanges and queues.
    """
    from fluffle.broker.admin.definitions import definitions_of
    from fluffle.broker.admin.permissions import admin_rights

    check_output_file(out, [".json"], "OUT")
    federations = options.federations_of(federation)
    rights = _rights(federations, site or (), pool, declared, helper, onlooker)
    rights |= {"admin": admin_rights()} if admin else {}
    words = keep_passwords(passwords, rights, os.environ, redraw or ())
    tables = definitions_of(federations, vhost, rights, words, sites=site or (), declared=declared)
    with explain_os_errors(f"write {out}"):
        out.write_text(json.dumps(tables, indent=1) + "\n")
    for name in rights:
        typer.echo(f"{name}: the password is in {_file_of(passwords, name)}")


def print_site(
    passwords: Path | None, name: str, federation: str, vhost: str, rights: Rights, redraw: bool
) -> None:
    """Print the rabbitmqctl lines for one site.

    passwords: the folder of password files; None if the site has a certificate instead.
    """
    typer.echo(_ADDED)
    _print_user(passwords, name, vhost, rights, redraw)
    _print_mark_and_limits(name, [federation], vhost)


def _print_mark_and_limits(site: str, federations: Sequence[str], vhost: str) -> None:
    from fluffle.broker.admin.definitions import SITE_LIMITS, site_marks

    # rabbitmqctl has no other command that creates an exchange. In 3.12 to 4.0.5, this command
    # hangs unless it gets a file's name. The name /dev/stdin also works if rabbitmqctl runs in a
    # container. The input is a file, because Debian's rabbitmqctl becomes the user rabbitmq, who
    # may not open another user's pipe.
    marks = shlex.quote(json.dumps(site_marks(federations, vhost, [site])))
    write = (
        """(marks=$(mktemp) && trap 'rm "$marks"' EXIT && chmod a+r "$marks" && \\\n"""
        f"""printf '%s\\n' {marks} > "$marks" && \\\n"""
    )
    _print("import_definitions", "/dev/stdin", before=write, reads='"$marks"', then=")")
    _print("set_user_limits", site, json.dumps(SITE_LIMITS))


def _print_user(passwords: Path | None, name: str, vhost: str, their: Rights, redraw: bool) -> None:
    """Print the lines for a user.

    An existing user may be changed only if the user has this password or ``redraw`` is set.
    """
    from fluffle.broker.admin.existing_users import name_taken_error

    if passwords is None:
        drawn = "head -c 32 /dev/urandom | base64 | "
        _print("add_user", name, before=drawn, reads=None, then=" || \\")
        _end(name, name_taken_error(name, certificate=True))
        _print("clear_password", name)
    else:
        file = shlex.quote(str(_file_of(passwords, name).absolute()))
        if redraw:
            _print("add_user", name, reads=file, then=" 2> /dev/null || \\")
            _print("change_password", name, reads=file)
        else:  # add_user prints its errors, such as a server that does not run
            _print("authenticate_user", name, reads=file, then=" 2> /dev/null || \\")
            _print("add_user", name, reads=file, then=" || \\")
            _end(name, name_taken_error(name))
    _print("list_user_permissions", "--silent", name, before="earlier=$(", then=")")
    rights = enumerate((their.configure, their.write, their.read), 2)
    added = "".join(f' "$(added {shlex.join([vhost, str(n), right])})"' for n, right in rights)
    _print("set_permissions", "-p", vhost, name, expanded=added)


def _rights(
    federations: Sequence[str],
    sites: Sequence[str],
    pool: bool,
    declared: bool = False,
    helper: bool = False,
    onlooker: bool = False,
) -> dict[str, Rights]:
    """Returns each user's rights in all the federations, with the sites last."""
    from fluffle.broker.admin import permissions
    from fluffle.broker.topology import Topology

    for name in sites:
        check_site_name(name)

    def rights_in(names: Topology) -> dict[str, Rights]:
        of_aggregator = (
            permissions.passive_aggregator_rights if declared else permissions.aggregator_rights
        )
        return {
            "aggregator": of_aggregator(names, helper),
            "evaluator": permissions.evaluator_rights(names),
            **({"worker": permissions.pool_worker_rights(names)} if pool else {}),
            **({"helper": permissions.helper_rights(names)} if helper else {}),
            **({"onlooker": permissions.monitor_rights(names)} if onlooker else {}),
            **{name: permissions.site_rights(names, name) for name in sites},
        }

    each = [rights_in(Topology(one)) for one in federations]
    return {name: permissions.merge_rights([rights[name] for rights in each]) for name in each[0]}


def check_site_name(name: str) -> None:
    """Raises: UserError if the name is not a client id, or if it is the name of a role. If a site
    had the name of a role, the site's rights would replace the role's rights.
    """
    _check_name(name)
    if name in _ROLES:
        raise UserError(f"{name!r} is not a valid name for a site: it is the name of a role")


def _check_name(name: str) -> None:
    if not re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9_-]{0,63}", name):
        raise UserError(
            f"{name!r} is not a valid name for a site. Use at most 64 letters, digits, - and _."
        )


def keep_passwords(
    folder: Path,
    names: Sequence[str] | Mapping[str, object],
    given: Mapping[str, str] | None = None,
    redraw: Sequence[str] = (),
) -> dict[str, str]:
    """Store each user's password in its file; returns the passwords.

    redraw: the users who get a new password.
    """
    words = {}
    if unknown := [name for name in redraw if name not in names]:
        raise UserError(f"--redraw {unknown[0]}: choose one of {', '.join(names)}")
    for name in names:
        if name in redraw or (given or {}).get(f"{name.upper()}_PASSWORD"):
            check_own_file(_file_of(folder, name), _is_password)
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        for name in names:
            file = _file_of(folder, name)
            word = (given or {}).get(f"{name.upper()}_PASSWORD") or ""
            if not file.exists() or name in redraw:
                file.touch(0o600)
                word = word or secrets.token_hex(24)  # "-" could begin an option
            if word:
                file.write_text(f"{word}\n", encoding="utf-8")
            if file.parent != folder:
                file.chmod(0o444)  # only this user's services mount the volume
            words[name] = word or file.read_text(encoding="utf-8").strip()
            if not re.fullmatch(r".{1,1024}", words[name]):
                raise ValueError
    except ValueError:  # or a UnicodeDecodeError
        raise UserError(
            f"{file} does not contain a password: a password is one line of text"
        ) from None
    except OSError as error:
        raise UserError(f"Cannot store passwords in {folder}: {error.strerror}") from None
    return words


def _is_password(content: bytes) -> bool:
    return re.fullmatch(r".{1,1024}", content.decode().strip()) is not None


def _file_of(folder: Path, name: str) -> Path:
    """Returns the path of the user's password file: ``folder/NAME`` or, if this is a folder, such
    as a mounted volume, ``folder/NAME/password``.
    """
    return folder / name / "password" if (folder / name).is_dir() else folder / name


def _print(
    *words: str,
    expanded: str = "",
    reads: str | None = "/dev/null",
    before: str = "",
    then: str = "",
) -> None:
    """Print a call of rabbitmqctl. The options are text for the shell, and are not quoted.

    expanded: further arguments.
    reads: the input, or None to leave it. Otherwise, rabbitmqctl would read the rest of a script
    that is piped into sh: in 3.10 always, and later if an argument has a word such as "encode".
    """
    redirection = f" < {reads}" if reads else ""
    typer.echo(f"{before}rabbitmqctl {shlex.join(words)}{expanded}{redirection}{then}")


def _end(name: str, why: str) -> None:
    """Print a shell line that stops the script if the line before it failed.

    why: the message that the script prints before it stops, if the user already exists.
    """
    there = f"rabbitmqctl list_users < /dev/null 2> /dev/null | grep -q '^{name}[[:space:]]'"
    typer.echo(f"{{ {there} && echo {shlex.quote(why)} >&2; exit 1; }}")
