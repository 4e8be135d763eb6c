"""The folder of a site: its settings, secrets, policy and log.

site.toml          name, broker, federation, task and data
policy.toml        what runs may require (``fluffle.site.policy.rules``)
password           the password of the site's user on the broker
proxy-password     the password for the HTTP proxy, if it needs one
key.pem, cert.pem  the site's key and certificate, if it has them (``certificates``)
ca.pem             the trusted certificate authority, if the invitation contained one
signing.key        signs updates in secure aggregation; created by ``fluffle site check``
secret.key         fixes the random numbers of trainings, and the noise of statistics
page.key           the secret in the next link of ``fluffle site page``
mapping.toml       the site's own names, codes and units (``schemas.metadata.column_mapping``)
audit.jsonl        what the site received and sent (``fluffle.site.audit_log``)
account.jsonl      the privacy cost of all updates (``fluffle.site.studies.account_file``)
studies/           proposed studies, and the decisions (``fluffle.site.studies.store``)
clients/           the state that the site keeps between trainings, such as personal layers
federations/NAME/  the audit log, studies, state and models of each further federation
"""

import hashlib
import json
import os
import stat
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from pathlib import Path

from fluffle.base.key_file import private_key
from fluffle.base.output_files import explain_os_errors
from fluffle.base.private_folders import keep_private
from fluffle.base.toml_file import SLASHES, read_toml
from fluffle.broker.topology import MAX_FEDERATIONS, Topology
from fluffle.schemas import UserError
from fluffle.schemas.secure_masks import require_cryptography
from fluffle.site.setup.earlier import path_in
from fluffle.site.setup.file_writing import render_template, write_file
from fluffle.site.setup.invitation import Invitation

SITE = "site.toml"
POLICY = "policy.toml"
PASSWORD = "password"
CA = "ca.pem"
AUDIT = "audit.jsonl"
ACCOUNT = "account.jsonl"
PROXY_PASSWORD = "proxy-password"
SECRET = "secret.key"
PAGE_KEY = "page.key"
FEDERATIONS = "federations"
SIGNING_KEY = "signing.key"
#: The site's key, a new key that has no certificate yet, and the certificate.
KEY = "key.pem"
NEW_KEY = "key.pem.new"
CERTIFICATE = "cert.pem"


@dataclass
class SiteFolder:
    """A site's settings and the paths of its files."""

    folder: Path
    name: str
    broker: str
    federation: str = "fluffle"
    task: str = ""
    data: str = ""
    #: ``http://user@host:3128`` if the site needs a proxy.
    proxy: str = ""
    #: The words before the command of the training process, such as ``srun``, and its Python.
    launcher: str = ""
    python: str = ""
    #: Folders that the sandbox shows besides Python's own, with colons between them.
    libraries: str = ""
    #: Another site's folder with the same patients, whose account this one shares.
    account: str = ""

    @classmethod
    def make(cls, folder: Path, invitation: Invitation, data: str = "") -> SiteFolder:
        """Create the folder, or use an empty one. data: where the data are."""
        if folder.exists() and any(folder.iterdir()):
            raise UserError(f"{folder} is not empty. Choose a new folder for the site.")
        policy = invitation.first_policy() or render_template(POLICY)
        site = cls(folder, invitation.name, invitation.broker, invitation.federation)
        with explain_os_errors(f"create {folder}"):
            folder.mkdir(parents=True, exist_ok=True)
            keep_private(folder, lambda _: True)
        settings = {"name": site.name, "broker": site.broker, "federation": site.federation}
        quoted = {key: json.dumps(text) for key, text in {**settings, "data": data}.items()}
        write_file(folder / SITE, render_template(SITE, **quoted))
        write_file(folder / POLICY, policy)
        if invitation.password:
            write_file(folder / PASSWORD, f"{invitation.password}\n", private=True)
        if invitation.ca:
            write_file(folder / CA, invitation.ca)
        return site

    @classmethod
    def read(cls, folder: Path) -> SiteFolder:
        """Returns the site in a folder."""
        path = folder / SITE
        keys = read_toml(
            path, f"there is no file {path}. `fluffle site init` creates a site's folder."
        )
        known = [field.name for field in fields(cls) if field.name != "folder"]
        if unknown := [key for key in keys if key not in known]:
            raise UserError(f"{path}: unknown key {unknown[0]}. Allowed: {', '.join(known)}")
        if missing := [key for key in ("name", "broker") if not keys.get(key)]:
            raise UserError(f"{path} has no {missing[0]}. The invitation contains this value.")
        if not all(isinstance(text, str) for text in keys.values()):
            raise UserError(f"{path}: put every value in quotes")
        for key in ("task", "data", "account"):
            # TOML reads the \t of "data\train" as a tab.
            if any(character in keys.get(key, "") for character in "\b\t\n\f\r"):
                raise UserError(f"{path}: {key} has a tab or another control character: {SLASHES}")
        return cls(folder, **keys)

    def shut_out_others(self) -> None:
        """Close the folder to users outside its group, because errors and the audit log can tell
        of patients. An approver with another account keeps access through the group.
        """
        with suppress(OSError):  # a container's volume may belong to root
            self.folder.chmod(stat.S_IMODE(self.folder.stat().st_mode) & ~stat.S_IRWXO)

    @property
    def federations(self) -> list[str]:
        """The federation of ``site.toml``, and then those of later invitations."""
        further = sorted(path.name for path in self.folder.glob(f"{FEDERATIONS}/*/"))
        return list(dict.fromkeys([self.federation, *further]))

    def records(self, federation: str) -> Path:
        """Returns the folder with the audit log, the studies and the models of a federation."""
        is_first = federation == self.federation
        return self.folder if is_first else self.folder / FEDERATIONS / federation

    def account_holder(self) -> SiteFolder | None:
        """Returns the site that ``account`` names, if any. Raises: UserError."""
        if not self.account:
            return None
        folder = self.folder / self.account
        if not os.path.exists(folder / SITE):
            raise UserError(
                f"{self.folder / SITE}: account names {folder}, but no site's folder is visible "
                "there. Correct the path, or give the site's service or container access to it."
            )
        holder = SiteFolder.read(folder)
        if holder.account:
            raise UserError(
                f"{self.folder / SITE}: account must name a folder that has no account key "
                f"itself, but {folder / SITE} has one. Let all other folders name the same one."
            )
        return holder

    def renew(self, invitation: Invitation) -> bool:
        """Take the password of a redrawn invitation. Returns False if it is for another site or a
        further federation, or has no new password.
        """
        is_own = (invitation.name, invitation.broker) == (self.name, self.broker)
        if not (is_own and invitation.federation in self.federations and invitation.password):
            return False
        file = self.folder / PASSWORD
        with explain_os_errors(f"read {file}"):
            if file.exists() and file.read_bytes().strip() == invitation.password.encode():
                return False
        write_file(file, f"{invitation.password}\n", private=True)
        return True

    def add(self, invitation: Invitation) -> None:
        """Accept an invitation to a further federation."""
        federation = Topology(invitation.federation).federation
        if (invitation.name, invitation.broker) != (self.name, self.broker):
            other = f"the site {self.name}" if invitation.name != self.name else "another broker"
            raise UserError(
                f"{self.folder} is not empty: it is for {other}. Choose a new folder for the site. "
                f"If it has the same patients, name this folder as account in its {SITE}."
            )
        if federation in self.federations:
            raise UserError(
                f"{self.folder} already has the site {self.name}, so nothing was changed. To "
                f"connect it, run fluffle site join {self.folder}"
            )
        if len(self.federations) >= MAX_FEDERATIONS:
            raise UserError(
                f"A site takes part in at most {MAX_FEDERATIONS} federations. Move one out of "
                f"{self.folder / FEDERATIONS}."
            )
        with explain_os_errors(f"create {self.records(federation)}"):
            self.records(federation).mkdir(parents=True)

    def placed(self) -> SiteFolder:
        """Returns the site with full paths of its task file and its data."""
        file, _, name = self.task.rpartition(":")
        task = f"{path_in(self.folder / SITE, 'task', file)}:{name}" if file else self.task
        data = str(path_in(self.folder / SITE, "data", self.data)) if self.data else ""
        return replace(self, task=task, data=data)

    @property
    def url(self) -> str:
        """The broker's URL, with the names of the files that contain secrets."""
        from fluffle.broker.rabbitmq.amqp.broker_url import add_url_parameters

        def there(name: str) -> Path | None:
            return self.folder / name if (self.folder / name).exists() else None

        cert = there(CERTIFICATE)
        if cert is None and there(PASSWORD) is None and there(NEW_KEY) is not None:
            raise UserError(
                f"{self.name} has no certificate yet. Send {self.name}.request.pem to the "
                "organiser. When the certificate arrives, run: fluffle site accept "
                f"{self.folder} CERTIFICATE"
            )
        return add_url_parameters(
            self.broker,
            there(CA),
            cert,
            there(KEY) if cert else None,
            there(PASSWORD),
            self.proxy or None,
            there(PROXY_PASSWORD) if self.proxy else None,
        )

    @property
    def files(self) -> list[str]:
        """The names of the files with which a service connects and checks runs."""
        own = [PASSWORD] if (self.folder / PASSWORD).exists() else [KEY, CERTIFICATE]
        return [SITE, POLICY, *own, *([CA] if (self.folder / CA).exists() else [])]

    def signing_key(self, create: bool = False) -> bytes | None:
        """Returns the key for signing updates; None if there is none.

        create: create a missing key, if the library that signs updates is installed.
        """
        path = self.folder / SIGNING_KEY
        if create:
            try:
                require_cryptography()
            except UserError:
                return None
        with explain_os_errors(f"{'store a key in' if create else 'read'} {path}"):
            return private_key(path) if create or path.exists() else None

    def task_sha256(self) -> str:
        """Returns the hash of the task's file."""
        file = Path(self.task.rpartition(":")[0])
        if not self.task:
            raise UserError(
                f"{self.folder / SITE} does not name a task. Add the line task = "
                '"PATH/FILE.py:Class". To check an approved study, add --study HASH.'
            )
        with explain_os_errors(f"read the task {file}"):
            return hashlib.sha256(file.read_bytes()).hexdigest()
