"""Images that are not ours are pinned by digest, and bills of materials list what ours install."""

import re
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

from tests.docs import ROOT

#: NAME=VALUE of the settings, without comments.
PINNED = dict(
    line.split("=", 1)
    for line in (ROOT / "deploy" / "images.env").read_text().splitlines()
    if not line.startswith("#")
)


def test_every_image_is_pinned_and_a_setting_of_compose() -> None:
    # Given the tags that compose.yaml takes where nobody says another
    defaults = dict(
        re.findall(r"\$\{(\w+_(?:TAG|IMAGE)):-(.+?)\}", (ROOT / "compose.yaml").read_text())
    )
    assert defaults.pop("RABBITMQ_IMAGE") == "rabbitmq"  # RABBITMQ_TAG has its digest
    assert set(PINNED) == set(defaults)
    for name, pinned in PINNED.items():
        tag, digest = pinned.split("@")
        assert re.fullmatch(r"sha256:[0-9a-f]{64}", digest), name
        # Then what is pinned is one of those: a full version, of the same kind
        version, _, kind = defaults[name].partition("-")
        assert re.fullmatch(rf"{re.escape(version)}[.\d]*", tag.partition("-")[0]), name
        assert tag.partition("-")[2] == kind, name


def test_manifests_name_the_same() -> None:
    text = "\n".join(path.read_text() for path in (ROOT / "deploy" / "kubernetes").rglob("*.yaml"))
    foreign = {image for image in re.findall(r"\bimage: (\S+)", text) if "fluffle" not in image}
    assert foreign == {f"rabbitmq:{PINNED['RABBITMQ_TAG']}"}


def test_a_bill_of_materials_has_what_an_image_installs_and_no_other_platforms() -> None:
    lock = (ROOT / "requirements" / "aggregator.txt").read_text()
    listed = runpy.run_path(str(ROOT / "scripts" / "sbom"))["installed"](lock)
    names = re.findall(r"^([\w-]+)==", listed, re.M)
    assert set(re.findall(r"^([\w-]+)==", lock, re.M)) - set(names) == {"colorama"}  # Windows'
    assert len(names) == len(set(names))  # numpy is there for each Python
    assert listed.count("--hash=sha256:") > len(names)


@pytest.mark.parametrize(
    ("named", "chosen"),
    [
        ("scikit-learn\ntorchmetrics\n# torch\n", "gpu.txt"),
        ("einops\nTorch>=2.6  # for the model\n", "torch-base.txt"),
        ("tensorflow_cpu==2.20\n", "torch-base.txt"),
    ],
)
def test_only_a_project_that_names_its_framework_gets_no_tensorflow_of_ours(
    tmp_path: Path, named: str, chosen: str
) -> None:
    (tmp_path / "requirements.txt").write_text(named)
    command = [sys.executable, ROOT / "deploy" / "choose_list.py", tmp_path, "gpu"]
    assert subprocess.check_output(command, text=True).strip() == chosen
    assert (ROOT / "requirements" / chosen).is_file()
