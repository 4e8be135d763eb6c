"""A reader never finds half a file."""

import numpy as np

from fluffle.worker.tasks.named_arrays import write_npz


def test_a_reader_keeps_its_whole_model_while_the_next_is_written(tmp_path):
    path = tmp_path / "model.npz"
    write_npz({"w": np.zeros(50_000)}, path)
    with np.load(path) as old:
        write_npz({"w": np.ones(2)}, path)
        assert old["w"].shape == (50_000,)
    assert [*tmp_path.iterdir()] == [path]
