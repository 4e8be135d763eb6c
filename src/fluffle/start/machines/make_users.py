"""Compose runs this before the broker. It writes the broker's users and certificate into secrets/,
and what a machine needs to connect into machines/NAME/. Existing passwords stay.
"""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

owner = Path().stat()  # the files should belong to you, not to root
os.setgid(owner.st_gid)
os.setuid(owner.st_uid)

machines = tomllib.loads(Path("experiment.toml").read_text())["participation"]["residents"]
secrets = Path("secrets")
secrets.mkdir(0o700, exist_ok=True)
users = ["secrets/definitions.json", "secrets/passwords", "--no-pool"]
users += [f"--site={name}" for name in machines]
if code := subprocess.call(["fluffle", "broker", "definitions", *users]):
    raise SystemExit(code)

centre = os.environ["CENTRE"]
names = f"DNS:rabbitmq,{'IP' if re.fullmatch(r'[0-9.]+|.*:.*', centre) else 'DNS'}:{centre}"
certified = secrets / "names"
if not certified.exists() or certified.read_text() != names:
    command = "openssl req -x509 -newkey rsa:3072 -nodes -days 3650 -subj /CN=broker"
    command += f" -keyout broker.key -out broker.pem -addext subjectAltName={names}"
    subprocess.run(command.split(), cwd=secrets, check=True)
    certified.write_text(names)

for name in machines:
    folder = Path("machines", name)
    folder.mkdir(parents=True, exist_ok=True)
    shutil.copy(secrets / "broker.pem", folder)
    shutil.copy(secrets / "passwords" / name, folder / "password")
