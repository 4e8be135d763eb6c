"""A site's training behind a command's prefix: a script with a queue, and a real Slurm."""

import os
import subprocess
from pathlib import Path

import pytest

from fluffle.schemas.wire.transfer_progress import QUEUED, TransferProgress
from tests.integration.processes import wait_until
from tests.site.proposals import refusal
from tests.site.training_process.harness import SANDBOX, task_with

pytestmark = pytest.mark.slow

QUEUE = """sh -c 'printf welcome; until [ -e free ]; do sleep 0.05; done; exec "$@"' job"""
JOB = "fluffle-test"


def wait_until_queued(lab):
    while TransferProgress.of(lab.receive().envelope.headers) != QUEUED:
        pass
    assert lab.service.activity == str(QUEUED)


def test_a_queued_job_is_shown_and_an_ended_one_is_replaced_once(lab):
    body = """
        if version == 2 or (version == 1 and not Path("ended").exists()):
            Path("ended").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    """
    lab.approve(task_with(body), launcher=QUEUE)
    lab.start()
    lab.publish(0)
    wait_until_queued(lab)
    Path("free").touch()
    assert lab.trains()
    assert lab.trains(1)
    assert "SIGKILL" in lab.answer(2).reason
    assert [line["launcher"][:5] for line in lab.gate.recorded("process")] == ["sh -c"] * 3


def test_a_site_stays_after_a_job_that_did_not_start(lab):
    lab.approve(task_with(), launcher="""sh -c '[ -e free ] && exec "$@"' job""")
    lab.start(stay=False)
    assert "did not start" in lab.answer(0).reason
    Path("free").touch()
    assert lab.trains(1)


def test_a_site_that_stops_leaves_the_queue(lab):
    lab.approve(task_with(), launcher=QUEUE)
    lab.start()
    lab.publish(0)
    wait_until(lab.children)
    lab.service.stop()
    lab.running.result()
    assert not lab.children()


@pytest.mark.parametrize(
    ("launcher", "cause"),
    [
        ("no-such-program", "no-such-program"),
        ("sh -c 'echo invalid partition >&2'", "invalid partition"),
        ("sh -c '\"$@\" | sed -u s/^/label:/' job", "stdout"),
        ("srun 'open", "site.toml: launcher"),
    ],
)
def test_a_launcher_that_fails_is_named(lab, launcher, cause):
    lab.approve(task_with(), launcher=launcher)
    assert cause in refusal("site", "check", lab.folder, "--offline", "--study", lab.study)


def test_slurms_words_for_a_lack_of_memory_give_advice(lab):
    srun = "sh -c '\"$@\"; echo srun: error: n1: task 0: Out Of Memory >&2; exit 1' job"
    lab.approve("import os; os._exit(0)" + task_with(), launcher=srun)
    assert "batch_size" in refusal("site", "check", lab.folder, "--offline", "--study", lab.study)


def jobs(*words):
    command = ["squeue", "--me", "--noheader", "--format=%i", f"--name={JOB}", *words]
    return subprocess.check_output(command, text=True).split()


@pytest.mark.nightly
@pytest.mark.timeout(600)
@pytest.mark.skipif("FLUFFLE_TEST_SLURM" not in os.environ, reason="it submits jobs to Slurm")
def test_a_site_trains_in_the_sandbox_through_srun(lab):
    code = task_with("while (self.data_dir / 'hold').exists():\n    time.sleep(0.1)")
    lab.approve(code, SANDBOX, launcher=f"srun --hold --time=1 --job-name={JOB}")
    lab.start()

    def release_job():
        wait_until_queued(lab)
        wait_until(lambda: jobs("--states=PENDING"))
        (lab.data / "hold").unlink(missing_ok=True)
        subprocess.run(["scontrol", "release", *jobs("--states=PENDING")], check=True)

    lab.publish(0)
    release_job()
    assert lab.trains()
    # When the job reaches its time limit during a training, then the next job trains
    (first,) = jobs()
    (lab.data / "hold").touch()
    lab.publish(1)
    release_job()
    assert lab.trains()
    assert first in jobs("--states=TIMEOUT")
    # When the run ends, then the site has the model, and no job
    lab.publish(2, final=True)
    wait_until(lambda: not jobs())
    assert (lab.folder / "models/run/model.npz").exists()
    # When it stops while a job waits, then this job is cancelled
    lab.publish(3)
    wait_until(jobs)
    lab.service.stop()
    wait_until(lambda: not jobs())
