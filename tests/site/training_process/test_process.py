"""Whatever happens to a training process, the site stays and its policy holds."""

import os
import random
import subprocess
import sys
from contextlib import redirect_stderr
from pathlib import Path

import numpy as np
import psutil
import pytest

from tests.cli import says
from tests.integration.processes import wait_until
from tests.site.policies import write_policy
from tests.site.training_process.harness import SANDBOX, is_alive, task_with

pytestmark = pytest.mark.slow

#: Each fault, and what the organiser hears of it. The channel to the service is descriptor 4.
FAULTS = {
    "os.kill(os.getpid(), signal.SIGKILL)": "SIGKILL",
    "import ctypes; ctypes.string_at(0)": "SIGSEGV",
    "os._exit(7)": "exit code 7",
    "np.ones(2**59, np.uint8)": "MemoryError",
    "sys.exit('patient 4711')": "SystemExit",
    "os.write(4, b'patient 4711' * 9)": "invalid reply",
    "os.write(4, (50).to_bytes(8) + b'cos\\nmkdir\\n(Vpickle\\ntR.'.ljust(51))": "invalid reply",
}
FORGED = """
from fluffle.site.training_process import protocol
big = np.full(2, 4711, np.float32)
tensors, extra = [
    ({"trainable/w": big.astype(np.int64)}, {}),
    ({"trainable/w": big, "trainable/rows": big}, {}),
    ({"trainable/w": big}, {"sparse/rows": big}),
    ({"trainable/w": big}, {"trainable/w": big}),
    ({"trainable/w": big}, {"trainable/w": np.float32([np.inf, 0])}),
][version]
reply = protocol.Train.reply_type()(metrics={}, examples=10, tensors=tensors, extra=extra, state={})
protocol.Trained = lambda **_: reply
"""
HANGS = "print('hangs')\ntime.sleep(100)"


@pytest.fixture
def stderr(tmp_path):
    """A file for the site's output. capfd loses what a thread writes while a test reads."""
    with (tmp_path / "stderr").open("a", encoding="utf-8") as file:
        yield file


def printed(stderr, word):
    path = Path(stderr.name)
    wait_until(lambda: word.encode() in path.read_bytes())
    return path.read_text("utf-8")


@pytest.mark.nightly
@pytest.mark.parametrize("policy", ["", SANDBOX], ids=["plain", "sandbox"])
def test_each_fault_is_one_failed_training_with_its_cause(lab, policy):
    lab.approve(task_with("exec((self.data_dir / 'fault').read_text())"), policy)
    lab.start(stay=False)
    faults = [*FAULTS.items()]
    # The site must not end at a crash in its very first training, either.
    faults[1:] = random.Random(policy).sample(faults[1:], len(faults) - 1)
    for number, (fault, cause) in enumerate(faults):
        (lab.data / "fault").write_text(fault)
        reason = lab.answer(2 * number).reason
        assert f"{cause} at the site" in reason
        assert "4711" not in reason
        (lab.data / "fault").write_text("")
        assert lab.trains(2 * number + 1)
    assert not Path("pickle").exists()


def test_a_forged_result_is_refused_or_clipped(lab):
    lab.approve(task_with(FORGED), "[steps]\nclip_norm = 1.0", update=[{"kind": "clip", "norm": 1}])
    lab.start()
    for version in range(3):
        assert "invalid reply" in lab.answer(version).reason
    assert np.linalg.norm(lab.answer(3).tensors["trainable/w"]) == pytest.approx(1)
    assert "UserError" in lab.answer(4).reason


def test_prints_reach_stderr_and_cannot_control_a_terminal(stderr, lab):
    body = "os.write(1, bytes(range(256)) * 1000)\nsys.stdin.read()\nos.system('echo epoch 1')"
    lab.approve("print('imported')\n" + task_with(body))
    with redirect_stderr(stderr):
        lab.start()
        assert lab.trains(0)
        text = printed(stderr, "epoch 1")
    assert "imported" in text
    assert "\x1b" not in text


def test_a_watched_training_leaves_no_arrays_behind(lab):
    body = """
        import gc, weakref
        gc.disable()
        metrics["kept"] = version and self.before() is not None
        self.before = weakref.ref(weights["w"])
        time.sleep(0 if version else 1.5)  # the child tells its position meanwhile
    """
    lab.approve(task_with(body))
    lab.start()
    assert lab.trains(0)
    assert lab.answer(1).metrics == {"kept": 0}


def test_the_time_limit_ends_a_training(lab):
    lab.approve(task_with("time.sleep(100 * (version == 1))"))
    lab.start()
    assert lab.trains(0)
    (child,) = lab.children()
    write_policy(lab.folder, "[code]\ntime_limit_s = 0.5")
    wait_until(lambda: lab.gate.policy.code.time_limit_s)
    assert "time limit" in lab.answer(1).reason
    assert not is_alive(child)
    write_policy(lab.folder)
    wait_until(lambda: not lab.gate.policy.code.time_limit_s)
    assert lab.trains(2)


def test_a_withdrawal_ends_a_training(stderr, lab):
    lab.approve(task_with(HANGS + "\nPath('finished').touch()"))
    with redirect_stderr(stderr):
        lab.start()
        lab.publish(0)
        printed(stderr, "hangs")
    (child,) = lab.children()
    says("site", "withdraw", lab.folder, lab.study)
    assert "withdrawn" in lab.answer().reason
    assert not is_alive(child)
    assert not Path("finished").exists()


@pytest.mark.parametrize("withdraws", [True, False])
def test_an_idle_child_is_replaced_and_ends_with_its_approval_or_run(lab, withdraws):
    lab.approve(task_with())
    lab.start()
    assert lab.trains(0)
    (first,) = lab.children()
    first.kill()
    os.waitid(os.P_PID, first.pid, os.WEXITED | os.WNOWAIT)
    assert lab.trains(1)
    (second,) = lab.children()
    if withdraws:
        says("site", "withdraw", lab.folder, lab.study)
    else:
        lab.publish(2, final=True)
    wait_until(lambda: not is_alive(second))
    assert not lab.running.done()


def test_a_signal_for_all_processes_of_a_site_lets_the_training_finish(lab):
    lab.approve(task_with("os.killpg(0, signal.SIGTERM)"))
    lab.start()
    assert lab.trains(0)


@pytest.mark.nightly
@pytest.mark.parametrize("policy", ["", SANDBOX], ids=["plain", "sandbox"])
def test_no_process_outlives_a_killed_site(stderr, lab, policy):
    # With PyDLL, no other thread of the child can run.
    body = """
        subprocess.Popen(["sleep", "900"])
        ctypes.PyDLL(None).system(b"trap '' TERM; echo hangs; sleep 900")
    """
    lab.approve("import ctypes\n" + task_with(body), policy)
    words = ["site", "check", lab.folder, "--offline", "--study", lab.study]
    with subprocess.Popen([sys.executable, "-m", "fluffle", *words], stderr=stderr) as site:
        try:
            printed(stderr, "hangs")
            processes = psutil.Process(site.pid).children(recursive=True)
        finally:
            site.kill()
    assert len(processes) >= 3
    wait_until(lambda: not any(map(is_alive, processes)))
