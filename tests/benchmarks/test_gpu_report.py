"""The report of ``benchmarks/engines/gpu.sh`` can be sent to strangers."""

import getpass
import platform
import runpy
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_it_names_no_folder_login_or_machine() -> None:
    anonymous = runpy.run_path(str(ROOT / "benchmarks/engines/gpu_report.py"))["anonymous"]
    texts = {
        f'File "{ROOT}/worker/a.py"': 'File "./worker/a.py"',
        f'File "{Path.home()}/secret/lib/b.py"': 'File "…/b.py"',
        "cannot open /nfs/lab/anna/c.so": "cannot open …/c.so",
        "https://anna:token@example.org/simple": "https://example.org/simple",
        f"{getpass.getuser()}@{platform.node()}": "USER@HOST",
        "| updates/s |": "| updates/s |",
    }
    assert {text: anonymous(text) for text in texts} == texts
