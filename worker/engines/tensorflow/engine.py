"""The TensorFlow engine as the registry knows it: chooses the trainer for a plan."""

import re
from contextlib import suppress
from importlib import metadata

from fluffle.base.command_lines import install_command
from fluffle.schemas import Experiment, Plan, UserError
from fluffle.worker.checks.clients import check_clients
from fluffle.worker.engines.interface import IMPORTING, STEPS_NEED_EXAMPLES
from fluffle.worker.engines.keras_engine import KerasEngine
from fluffle.worker.engines.tensorflow import dry_run
from fluffle.worker.engines.tensorflow_log_filter import missing_libraries
from fluffle.worker.tasks.registry import load_task
from fluffle.worker.tasks.task import StreamedTask, Task
from fluffle.worker.training.interface import LocalTrainer


class TensorFlowEngine(KerasEngine):
    """Each thread trains one client at a time."""

    name = "tensorflow"
    title = "TensorFlow"
    extra = "cpu"
    idle_trainers = 8

    def gpu_name(self) -> str | None:
        with IMPORTING:
            import tensorflow as tf
        for gpu in tf.config.get_visible_devices("GPU"):
            return str(tf.config.experimental.get_device_details(gpu).get("device_name", "unknown"))
        return None

    def why_no_gpu(self) -> str:
        import tensorflow as tf

        install = install_command("gpu")
        if not tf.test.is_built_with_cuda():
            return (
                "this build of TensorFlow has no CUDA. Run pip uninstall tensorflow-cpu, and then "
                f"{install}."
            )
        if tf.config.list_physical_devices("GPU"):
            return "code in this process has hidden it with tf.config.set_visible_devices."
        libraries = ", ".join(sorted(missing_libraries)) or "all of CUDA's libraries"
        return f"TensorFlow cannot load {libraries}. Run {install}, and check NVIDIA's driver."

    def cuda_version(self) -> int | None:
        # The build's own description lacks the version, but its extra names the libraries.
        with suppress(metadata.PackageNotFoundError):
            if found := re.search(r"nvidia-cudnn-cu(\d+)", str(metadata.requires("tensorflow"))):
                return int(found[1])
        return None

    def architectures(self) -> list[str]:
        import tensorflow as tf

        return [*tf.sysconfig.get_build_info().get("cuda_compute_capabilities", ())]

    def check(self, task: Task, experiment: Experiment) -> None:
        dry_run.check(task, experiment)
        check_clients(task, experiment)

    def make_trainer(self, plan: Plan) -> LocalTrainer:
        streams = isinstance(load_task(plan), StreamedTask)
        if streams and plan.training.steps:
            raise UserError(STEPS_NEED_EXAMPLES)
        with IMPORTING:
            from fluffle.worker.engines.tensorflow.custom_train_step import OwnStepTrainer
            from fluffle.worker.engines.tensorflow.dp_sgd import TensorFlowDpSgdTrainer
            from fluffle.worker.engines.tensorflow.streaming_trainer import StreamingTrainer
            from fluffle.worker.engines.tensorflow.trainer import TensorFlowTrainer
        if plan.dp_sgd:
            return TensorFlowDpSgdTrainer(plan)
        if streams and (plan.asks or plan.training.algorithm not in (None, "fedprox")):
            what = plan.training.algorithm or "scaffold and fednova"
            raise UserError(
                f"{what} cannot train a StreamedTask, because its examples are not in memory"
            )
        trainer = StreamingTrainer(plan) if streams else TensorFlowTrainer(plan)
        return OwnStepTrainer(plan) if trainer.has_own_steps else trainer

    def skip_trial(self, task: Task) -> None:
        dry_run.tried_tasks.add(task)

    def make_tried_trainer(self, plan: Plan) -> LocalTrainer:
        trainer = self.make_trainer(plan)
        dry_run.try_once(load_task(plan))
        return trainer
