"""``fluffle site``: sets up a site from an invitation, and runs it under its own policy."""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Annotated
from urllib.parse import unquote, urlsplit

import typer
from filelock import FileLock

from fluffle.base.errors import MayPass, UserError, requires_extra
from fluffle.base.output_files import check_output_file, check_own_file
from fluffle.commands import broker, options, site_studies
from fluffle.commands.site_studies import Folder
from fluffle.site.setup.file_writing import write_file
from fluffle.site.setup.folder import AUDIT, PASSWORD, POLICY, SITE, SiteFolder
from fluffle.site.setup.invitation import KIND, Invitation

if TYPE_CHECKING:
    from fluffle.broker.rabbitmq.worker_port import RabbitMQWorkerPort
    from fluffle.site.dry_run import DryRunResult
    from fluffle.site.gate.gate import Gate
    from fluffle.site.policy.rules import SitePolicy

_log = logging.getLogger(__name__)

app = typer.Typer(name="site", help="Run a site, or invite one.", no_args_is_help=True)


@app.command(cls=options.Command)
def invite(
    name: str,
    url: Annotated[str, typer.Option("--broker")],
    passwords: Annotated[Path | None, typer.Argument()] = None,
    certificate: Annotated[bool, typer.Option("--certificate")] = False,
    out: Path | None = None,
    policy: Path | None = None,
    ca: Path | None = None,
    redraw: Annotated[bool, typer.Option("--redraw")] = False,
    federation: str = "fluffle",
    vhost: str = "",
    api: broker.Api = "",
    api_password_file: broker.ApiPassword = None,
    tls_ca: broker.TlsCa = None,
) -> None:
    """Create a site's user on the broker, and an invitation: a file with everything that the site
    needs to connect.

    With --api, the user is created at once; otherwise the command prints the rabbitmqctl lines.
    Without --certificate, the file contains the site's password: send it over a secure channel.

    name: The site's client id.
    url: The broker's address for the site: amqps://host/vhost.
    passwords: The folder that `fluffle broker users` filled with passwords.
    certificate: Use a certificate instead of a password. The site creates the key and keeps it.
    out: Default: NAME.invitation.json.
    policy: A policy file for the invitation. The site starts with this policy and may change it.
        It cannot turn the sandbox off.
    ca: The CA certificate of the broker (PEM). If --tls-ca is not set, this certificate also
    verifies the management API.
    redraw: Create a new password for the site.
    vhost: RabbitMQ's virtual host. Default: the virtual host in --broker.
    """
    from fluffle.broker.admin.definitions import definitions_of
    from fluffle.broker.admin.permissions import site_rights
    from fluffle.broker.topology import Topology
    from fluffle.site.policy.rules import SitePolicy

    broker.check_site_name(name)
    parts = urlsplit(url)
    if parts.scheme not in ("amqp", "amqps") or not parts.hostname or "@" in parts.netloc:
        raise UserError("--broker must look like amqps://broker.example.org/%2F, without a user")
    if certificate and (parts.scheme != "amqps" or passwords is not None or redraw):
        raise UserError(
            "A site with --certificate connects through TLS and has no password. Give a --broker "
            "that begins with amqps://, and remove PASSWORDS and --redraw."
        )
    if not certificate and passwords is None:
        raise UserError(
            "The argument PASSWORDS is missing. Name a folder for passwords, or use --certificate "
            "instead of a password."
        )
    vhost = vhost or unquote(parts.path[1:]) or "/"
    file = out or Path(f"{name}.invitation.json")
    inputs = [*filter(None, (policy, ca, tls_ca, api_password_file))]
    inputs += [passwords / name] if passwords else []
    if out is None:
        check_own_file(file, lambda content: KIND.encode() in content, inputs)
    else:
        check_output_file(out, [".json"], "--out", inputs)
    if policy is not None:
        SitePolicy.read(policy)
    try:
        authority = ca.read_text() if ca else ""
        begin = policy.read_text(encoding="utf-8") if policy else ""
    except OSError as error:
        raise UserError(f"Cannot read {error.filename}: {error.strerror}") from None
    words = {name: ""}
    if passwords is not None:
        words = broker.keep_passwords(passwords, [name], redraw=[name] if redraw else [])
    rights = {name: site_rights(Topology(federation), name)}
    if api:
        from fluffle.broker.admin.existing_users import merge_existing_users
        from fluffle.broker.admin.management_api import Management

        management = Management(api, api_password_file, tls_ca or ca)
        tables = definitions_of([federation], vhost, rights, words, sites=[name])
        management.take(merge_existing_users(management, tables, words, [name] if redraw else ()))
    else:
        broker.print_site(passwords, name, federation, vhost, rights[name], redraw)
    named = parts._replace(netloc=f"{name}@{parts.netloc}").geturl()
    invitation = Invitation(name, named, federation, words[name], authority, begin, certificate)
    invitation.write(file)
    if invitation.suggests_no_sandbox:
        _log.warning(
            f"{name} will not take over sandbox = false from {policy}. Only the site can turn its "
            f"sandbox off, in its own {POLICY}."
        )
    if redraw and passwords is not None:
        typer.echo(
            f"{name} has a new password, which {file} contains. Send it over a secure channel. The "
            "site runs fluffle site init with it and its folder, and needs no restart.",
            err=True,
        )
        return
    way = "" if certificate else " over a secure channel"
    typer.echo(
        f"Send {file} to {name}{way}. If participation.residents does not name {name} yet, add "
        "it, and start the aggregator again.",
        err=True,
    )


@app.command(cls=options.Command)
def init(
    invitation: Path,
    folder: Folder,
    service: Annotated[str, typer.Option(metavar="compose|systemd|kubernetes")] = "",
) -> None:
    """Create a site's folder from an invitation: settings, a policy to edit, and a password or
    key. If the folder has this site already, take the invitation's new password or federation.

    invitation: The file from the organiser.
    service: Also write files for a service that keeps the site running, even after a restart of the
        machine.
    """
    from fluffle.site.policy.rules import SitePolicy
    from fluffle.site.setup.service_files import WRITERS, data_in
    from fluffle.site.studies.privacy_text import NEW_ACCOUNT

    data = data_in(service) if service else ""
    invited = Invitation.read(invitation)
    if (folder / SITE).exists() and not service:
        site = SiteFolder.read(folder)
        if site.renew(invited):
            typer.echo(f"{site.name} has its new password. A running site needs no restart.")
            return
        site.add(invited)
        typer.echo(
            f"{invited.name} now also takes part in the federation {invited.federation}, with the "
            "studies that it approves there. A running site needs no restart. The site keeps its "
            "password and its policy. The privacy budgets are for all federations together, and "
            "the limits of [traffic] are for each of them."
        )
        _say_what_leaves(site)
        return
    site = SiteFolder.make(folder, invited, data)
    _say_what_leaves(site, in_new_container=bool(data))
    if invited.suggests_no_sandbox:
        typer.echo(
            "The invitation suggests sandbox = false, but the sandbox stays on until you turn it "
            f"off in {folder / POLICY}."
        )
    if SitePolicy.read(folder / POLICY).dp_sgd:
        typer.echo(NEW_ACCOUNT)
    if invited.certificate:
        _ask(site)
    if data:  # these paths exist in the container, not on this machine
        typer.echo(
            f"{site.name}: write into {folder / POLICY} what may leave the site. Studies need "
            f"nothing more. If you have a task's file, copy it into {folder}, and write its name "
            f"into {SITE}."
        )
    else:
        typer.echo(
            f"{site.name}: write into {folder / POLICY} what may leave the site. Then:\n"
            f"  to try the connection, run fluffle site check {folder} --connection\n"
            f"  to receive studies, run fluffle site join {folder} --stay\n"
            f"  to decide about them in a browser, run fluffle site page {folder}\n"
            f"  or, if you have a task's file, write its path and that of the data into "
            f"{folder / SITE}, and run fluffle site check {folder}"
        )
    if service:
        typer.echo(WRITERS[service](site))


def _say_what_leaves(site: SiteFolder, in_new_container: bool = False) -> None:
    from fluffle.site.policy.description import describe_isolation, disclosure_lines
    from fluffle.site.policy.rules import SitePolicy
    from fluffle.site.studies.review import escape_unprintable
    from fluffle.site.training_process.sandbox_check import sandbox_obstacle

    policy = SitePolicy.read(site.folder / POLICY)
    typer.echo(f"{site.folder / POLICY} lets this leave the site:")
    for line in disclosure_lines(policy):
        typer.echo(f"  {escape_unprintable(line)}")
    obstacle = sandbox_obstacle(site, policy, in_new_container)
    typer.echo(obstacle or describe_isolation(policy.code.sandbox))


@app.command(cls=options.Command)
def request(folder: Folder) -> None:
    """Create a new key in the site's folder, and a request for its certificate."""
    _ask(SiteFolder.read(folder))


@app.command(cls=options.Command)
def accept(folder: Folder, certificate: Path) -> None:
    """Install the certificate and its key. A running site starts to use the new certificate by
    itself.

    certificate: The certificate from the organiser.
    """
    site = SiteFolder.read(folder)
    until = _keys().accept(folder, site.name, certificate)
    typer.echo(f"{site.name}: uses the new certificate, which is valid until {until:%Y-%m-%d}")
    if (folder / PASSWORD).exists():
        typer.echo(
            f"The site also sends the password in {folder / PASSWORD}. If the broker accepts the "
            "certificate alone, delete this file."
        )


@app.command(cls=options.Command)
def authority(folder: Path) -> None:
    """Create an authority for sites' certificates: a key, and the certificate for RabbitMQ.

    folder: A new folder; keep it offline.
    """
    keys = _keys()
    keys.make_authority(folder)
    typer.echo(
        f"{folder / keys.AUTHORITY}: write this path into rabbitmq.conf as "
        f"ssl_options.cacertfile\n{folder / keys.AUTHORITY_KEY}: keep it offline. With this key, "
        "anyone can pretend to be any site."
    )


@app.command(cls=options.Command)
def sign(
    name: str,
    request: Path,
    ca: Annotated[Path, typer.Option()],
    ca_key: Annotated[Path, typer.Option()],
    days: Annotated[int, typer.Option(min=1, max=3650)] = 365,
    out: Path | None = None,
) -> None:
    """Sign a site's certificate. Before you send the certificate, ask the site for the hash of its
    key, and compare this hash with the printed one.

    name: The site's client id.
    request: The request that the site sent: NAME.request.pem.
    ca: The authority's certificate.
    ca_key: The authority's key (PEM, unencrypted).
    days: How many days the certificate is valid.
    out: Default: NAME.pem.
    """
    broker.check_site_name(name)
    keys = _keys()
    file = out or Path(f"{name}.pem")
    if out is None:
        check_own_file(file, partial(keys.is_of_site, name), [request, ca, ca_key])
    else:
        check_output_file(out, [".pem"], "--out", [request, ca, ca_key])
    write_file(file, keys.sign(name, request, ca, ca_key, days))
    typer.echo(f"Send {file} to {name}. Key (SHA-256): {keys.fingerprint(request)}")


def _ask(site: SiteFolder) -> None:
    keys = _keys()
    file = keys.make_request(site.folder, site.name)
    typer.echo(
        f"Send {file} to the organiser. When you receive the certificate, run fluffle site "
        f"accept {site.folder} {site.name}.pem. Key (SHA-256): {keys.fingerprint(file)}"
    )


def _keys() -> ModuleType:
    """Returns ``fluffle.site.setup.certificates``. Raises: UserError if cryptography is not
    installed.
    """
    with requires_extra("secure", "Keys and certificates need cryptography"):
        from fluffle.site.setup import certificates as site_keys
    return site_keys


@app.command(cls=options.Command)
def check(
    folder: Folder,
    experiment: Path | None = None,
    study: Annotated[str, typer.Option(metavar="HASH")] = "",
    federation: site_studies.Federation = "",
    connection: Annotated[bool, typer.Option("--connection")] = False,
    offline: Annotated[bool, typer.Option("--offline")] = False,
) -> None:
    """Train once on the site's data and show what would be sent. Then try the connection to the
    broker step by step, and measure it with random bytes. No data and no update are sent.

    experiment: The organiser's experiment file. Default: a minimal experiment.
    study: Try this approved study, with its settings and data, instead of the task in site.toml.
        Before an approval, only the packages that its code imports are tried.
    connection: Try only the connection. Its failure then gives exit code 2, and not a warning.
    offline: Only train, and open no connection.
    """
    from fluffle.site.policy.rules import SitePolicy
    from fluffle.site.setup.connection_check import ConnectionCheck
    from fluffle.site.training_process.sandbox_check import sandbox_obstacle

    if connection and (offline or experiment or study or federation):
        raise UserError("--connection tries only the connection. Remove the other options.")
    site = SiteFolder.read(folder)
    policy = SitePolicy.read(folder / POLICY)
    limit = policy.traffic.bytes_a_second
    obstacle = sandbox_obstacle(site, policy)
    if connection:
        if obstacle:
            _log.warning(obstacle)
        ConnectionCheck(site, limit).run(typer.echo)
        return
    if obstacle:
        raise UserError(obstacle)
    trial = _train_once(site.placed(), policy, experiment, study, federation)
    typer.echo("\n".join(trial.lines))
    if offline:
        return
    try:
        ConnectionCheck(site, limit, trial.model_bytes, trial.update_bytes).run(typer.echo)
    except UserError as error:  # sites check their data before a broker exists
        _log.warning(f"The training works, but {error}")


def _train_once(
    site: SiteFolder, policy: SitePolicy, experiment: Path | None, study: str, federation: str
) -> DryRunResult:
    from fluffle.schemas.secure_masks import signer_key
    from fluffle.site.dry_run import check_packages, dry_run
    from fluffle.site.policy.description import describe_isolation
    from fluffle.site.studies.approval import find_study, studies_of
    from fluffle.site.studies.site_state import SiteState
    from fluffle.site.studies.task_choice import own_source
    from fluffle.worker.files.study_columns.mapping_file import read_mapping

    folder = site.folder
    approved = None
    if study:
        proposed = find_study(SiteState(site), study, federation).kept
        if proposed.approval is None:
            typer.echo(check_packages(site, policy, proposed))
        source, approved = site_studies.approved_source(site, study, federation)
        site = replace(site, task=source.task or "")
    elif not site.task and studies_of(SiteState(site)):
        raise UserError(
            f"To check an approved study, add --study HASH; fluffle site studies {folder} lists "
            f"the hashes. To check a task's file instead, name it in {folder / SITE}."
        )
    else:
        source = own_source(site.task, site.data, read_mapping(folder))
    sha256 = site.task_sha256()
    typer.echo(f"task file: SHA-256 {sha256}")
    if key := site.signing_key(create=True):
        public = signer_key(key)
        typer.echo(f"this site signs its updates for secure aggregation with the key {public}")
    if objection := policy.objection_to_task(sha256):
        raise UserError(objection)
    typer.echo(describe_isolation(policy.code.sandbox))
    return dry_run(site, source, policy, experiment, approved)


@app.command(cls=options.Command)
def join(
    folder: Folder,
    stay: bool = False,
    metrics_port: options.MetricsPort = None,
    metrics_address: str = "127.0.0.1",
    only: Annotated[str, typer.Option(hidden=True, help="Serve this further federation.")] = "",
    parent: options.Parent = 0,
) -> None:
    """Train on the site's data until the run ends. The site sends only what its policy allows."""
    from fluffle.site.setup.process_lock import hold_site_lock

    site = SiteFolder.read(folder)
    metrics = metrics_address, metrics_port
    if only:
        from fluffle.site.setup.further_federations import name_in_log

        name_in_log(only)
        # The process of a site that was killed may still be ending.
        with FileLock(site.records(only) / ".lock"):
            _join(replace(site, task="", data=""), only, stay, metrics, parent)
        return
    site = site.placed()
    site.shut_out_others()
    with hold_site_lock(site):
        if stay and site.data:
            _check_data(site)
        _join_all(site, stay, metrics)


def _check_data(site: SiteFolder) -> None:
    """Raises: MayPass if the data are missing, so that a service starts the site again.

    Waiting would not do: a container does not see a later mount, and systemd leaves it writable.
    """
    try:
        Path(site.data).stat()
    except OSError as error:
        raise MayPass(
            f"there is no data at {site.data} ({error.strerror}). Mount their drive, or correct "
            f"data in {site.folder / SITE}."
        ) from None


@app.command(cls=options.Command)
def leave(folder: Folder) -> None:
    """Stop the site that `fluffle site join` started. The site first sends its finished
    messages.
    """
    from fluffle.site.setup.process_lock import stop

    site = SiteFolder.read(folder)
    has_run = stop(site)
    typer.echo(f"{site.name} has left" if has_run else f"{site.name} had not joined")


for command in (
    site_studies.page,
    site_studies.studies,
    site_studies.approve,
    site_studies.reject,
    site_studies.withdraw,
    site_studies.report,
    site_studies.account,
    site_studies.errors,
):
    app.command(cls=options.Command)(command)


def _join_all(site: SiteFolder, stay: bool, metrics: tuple[str, int | None]) -> None:
    from fluffle.base.signals import stop_on_signal
    from fluffle.site.setup.further_federations import FurtherFederations

    further = FurtherFederations(site, stay)
    try:
        _join(site, site.federation, stay, metrics, on_stop=further.stop)
    except BaseException:
        further.stop()
        raise
    finally:
        with stop_on_signal(further.stop):
            failed = further.wait()
    if failed:
        raise UserError(f"The site has failed in the federation {failed[0]}. The log says why.")


def _join(
    joined: SiteFolder,
    federation: str,
    stay: bool,
    metrics: tuple[str, int | None],
    parent: int = 0,
    on_stop: Callable[[], None] = lambda: None,
) -> None:
    from fluffle.commands.site_join import SiteOptions, run_site
    from fluffle.schemas.weights.client_states import STATES
    from fluffle.site.audit_log import AuditLog
    from fluffle.site.gate.gate import Gate
    from fluffle.site.policy.reloading import PolicyFile
    from fluffle.site.policy.rules import SitePolicy
    from fluffle.site.studies.other_federations import OtherFederations
    from fluffle.site.studies.privacy_text import NEW_ACCOUNT
    from fluffle.site.studies.store import StudyStore
    from fluffle.site.training_process.launch_settings import launches_of
    from fluffle.site.training_process.sandbox_check import sandbox_obstacle

    records = joined.records(federation)
    policy = SitePolicy.read(joined.folder / POLICY)
    site = SiteOptions(
        client=joined.name,
        url=joined.url,
        federation=federation,
        task=joined.task or None,
        data=Path(joined.data) if joined.data else None,
        state=records / STATES,
        folder=joined.folder,
        metrics=metrics,
        stay=stay,
        records=records,
        parent=parent,
        launches=launches_of(joined),
        policy=policy,
    )
    site.check()
    if not joined.task and (
        policy.studies.proposals or StudyStore(joined.folder, records).all() or parent
    ):
        _log.info(
            f"in the federation {federation}, this site trains only the studies that it approves"
        )
        if obstacle := sandbox_obstacle(joined, policy):
            _log.warning(obstacle)
    elif objection := policy.objection_to_task(joined.task_sha256()):
        raise UserError(objection)
    audit = AuditLog(records / AUDIT)
    others = OtherFederations(joined, federation)
    others.account.save()  # an earlier release has written only the logs
    if policy.dp_sgd and not parent and not others.account.has_charges:
        _log.info(NEW_ACCOUNT)

    def gated(port: RabbitMQWorkerPort) -> Gate:
        file = PolicyFile(joined.folder / POLICY, lambda new: port.pace(new.traffic.bytes_a_second))
        return Gate(
            port,
            file,
            audit,
            signing_key=joined.signing_key(),
            letterbox=port.letterbox(),
            others=others,
        )

    # If the user keeps this hash, a later check can show whether the log was replaced.
    _log.info(f"the last hash in {audit.path} is {audit.head}")
    try:
        run_site(site, gated, on_stop)
    finally:
        _log.info(f"the last hash in {audit.path} is {audit.head}")
