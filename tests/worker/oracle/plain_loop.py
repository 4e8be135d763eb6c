"""Holds random PyTorch programs against a plain loop: ``make oracle-torch N=2000``, or ``SEED=17``.

A turn must give the loop's weights, and its functions must get what they get in the loop. An
evaluation must give the figures of one batch of all test examples. A program that has not
stated what its loss needs may instead be refused with the remedy. Exit code 1 if one differs.
"""

import argparse
import sys
import warnings
from typing import Any

import pytest
import torch
from lightning.fabric.utilities import move_data_to_device
from torch.utils.data import DataLoader

import fluffle as fl
from fluffle.worker.engines.registry import TORCH
from fluffle.worker.engines.torch.device.selection import device
from fluffle.worker.training.interface import Job
from tests.worker.engines.torch_tasks import trainer_of
from tests.worker.oracle.programs import TEST, TRAIN, Program, draw

JOB = Job("0", 1)
RATE, EPOCHS = 0.02, 2


def compare(program: Program) -> None:
    """Raises: AssertionError, or an error of Fluffle."""
    keys = {"clients": 1, "optimizer": "sgd", "learning_rate": RATE, "epochs": EPOCHS}
    keys["batch_size"] = program.choices["batch_size"]
    if micro := program.choices["micro_batch_size"]:
        keys["micro_batch_size"] = min(micro, keys["batch_size"])
    if program.cause:
        with pytest.raises(fl.UserError, match=program.cause):
            trainer_of(_task_of(program), **keys)
        return
    try:
        trainer = trainer_of(_task_of(program), **keys)
    except fl.UserError as error:
        if any(remedy in str(error) for remedy in program.lacks):
            return
        raise
    program.got.clear()
    tensors = trainer.train(trainer.initial(), JOB).tensors
    got = {name: program.got.pop(name) for name in [*program.got]}
    model = _plain_turn(program, trainer.plan.seed)
    ours = TORCH.model(trainer.plan, tensors).to(device())
    torch.testing.assert_close(ours.state_dict(), model.state_dict(), rtol=1e-4, atol=1e-5)
    for name, expected in () if micro else program.got.items():
        assert got[name] == expected, f"{name} got {got[name][0]} instead of {expected[0]}"
    metrics, _ = trainer.evaluate(tensors)
    model.load_state_dict(ours.state_dict())
    expected = _of_all_examples(program, model.eval())
    assert metrics == pytest.approx(expected, rel=1e-4, abs=1e-6), f"{metrics} != {expected}"


def _task_of(program: Program) -> Any:
    arguments = dict(program.arguments)
    if loader := program.choices["loader"]:
        collate, sampler = arguments.pop("collate"), arguments.pop("sampler", None)
        arguments["test"] = DataLoader(program.test, 7, collate_fn=collate)
        arguments["train"] = DataLoader(
            program.train,
            program.choices["batch_size"],
            loader == "shuffles" and not sampler,
            sampler,
            collate_fn=collate,
            drop_last=arguments.pop("drop_last"),
        )
    return fl.torch_task(**arguments)


def _plain_turn(program: Program, seed: int) -> Any:
    """Trains the script's own model as PyTorch's tutorial does, with the turn's random numbers."""
    arguments = program.arguments
    model = arguments["model"].to(device())
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    rng = JOB.streams(seed).generator("order")
    torch.manual_seed(int(rng.integers(2**63)))
    size = program.choices["batch_size"]
    for epoch in range(EPOCHS):
        usual = range(TRAIN) if program.choices["loader"] == "in order" else rng.permutation(TRAIN)
        order = [*(arguments.get("sampler") or usual)]
        loader = DataLoader(
            program.train,
            size,
            sampler=order,
            collate_fn=arguments["collate"],
            drop_last=arguments["drop_last"] and len(order) >= size,
            generator=torch.Generator(),  # otherwise it draws a seed for its workers
        )
        for batch in loader:
            optimizer.zero_grad()
            loss, outputs, y = program.compute(model, move_data_to_device(batch, device()))
            loss.backward()
            optimizer.step()
            if epoch == EPOCHS - 1 and program.choices["metrics"] == "function":
                arguments["metrics"]["own"](outputs, y)
    return model


def _of_all_examples(program: Program, model: Any) -> dict[str, float]:
    (batch,) = DataLoader(program.test, TEST, collate_fn=program.arguments["collate"])
    with torch.no_grad():
        loss, outputs, y = program.compute(model, move_data_to_device(batch, device()))
    metrics = {name: float(metric(outputs, y)) for name, metric in program.expected.items()}
    return {"loss": float(loss) / (TEST if program.sums else 1), **metrics}


def main() -> int:
    """Print the programs that differ, and their number."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--first", type=int, default=0)
    parser.add_argument("--count", type=int, default=500)
    told = parser.parse_args()
    warnings.simplefilter("ignore")
    different = 0
    for seed in range(told.first, told.first + told.count):
        program = draw(seed)
        try:
            compare(program)
        except (Exception, pytest.fail.Exception) as error:
            different += 1
            print(f"{seed}: {type(error).__name__}: {error}"[:500], flush=True)
            print(f"    {program.choices}")
    print(f"{different} of {told.count} programs differ")
    return int(different > 0)


if __name__ == "__main__":
    sys.exit(main())
