"""A federation gets the same clients, labels, splits and messages in whichever form it comes."""

import io
import pickle
import re
from contextlib import nullcontext
from dataclasses import replace

import numpy as np
import pandas as pd
import pytest

import fluffle as fl
from fluffle.aggregator.ledger.provenance import PROVENANCE
from fluffle.schemas.tables.task_and_partition import PartitionTable, TaskTable
from fluffle.worker.checks.client_data import check_client_data
from fluffle.worker.data.copies import originals_of, share_in_training
from fluffle.worker.data.readings import end_run
from fluffle.worker.language.text_files import rows_of
from fluffle.worker.tasks.pickling import reducer_for
from fluffle.worker.tasks.task import examples_of

CLASSES = ("ant", "bee", "cat")
CLIENTS = ("east", "north", "west")
COLUMNS = [*"abcdef"]
#: What must be said about each slip, and about no other.
SAID = {
    "none": None,
    "equal by nature": None,
    "repeat": "are copies of",
    "oversampling": "are copies of",
    "overlap": r"of test\(\) are also in dataset",
    "other name": r"only test\(\) has the client West, and only dataset\(\) has west",
    "no partition": "partition.kind = 'natural'.* east, north, west",
    "client lacks a class": "north.* numbers its classes as bee, cat, but .* as ant, bee, cat",
}


@pytest.fixture(autouse=True)
def own_files():
    """Later runs must not compare the files that a test has read."""
    yield
    end_run()


class Federation:
    """A pool of examples, and the rows that each client trains and tests on."""

    def __init__(self, slip, seed, folder):
        rng = np.random.default_rng(seed)
        self.folder = folder
        self.x = rng.normal(size=(300, len(COLUMNS))).astype(np.float32)
        self.y = np.arange(300) % 3
        if slip == "equal by nature":
            self.x = np.float32(self.x > 0.5)
        self.train, self.test = {}, {}
        for k, name in enumerate(CLIENTS):
            rows = 100 * k + rng.permutation(rng.integers(30, 60))
            if slip == "repeat":
                rows = np.tile(rows, rng.integers(2, 4))
            if slip == "oversampling":
                rows = np.append(rows, rng.choice(rows[self.y[rows] == 1], 20))
            if slip == "client lacks a class" and name == "north":
                rows = rows[self.y[rows] > 0]
            self.train[name] = rows
            test = 100 * k + np.arange(20) + (0 if slip == "overlap" and k == 1 else 80)
            self.test = {"West" if slip == "other name" and k == 2 else name: test} | self.test

    def alone(self, rows):
        """Returns x, y and the classes, as a reader finds them that sees only these rows."""
        present, y = np.unique(self.y[rows], return_inverse=True)
        return self.x[rows], y, [CLASSES[k] for k in present]


def pair(pool, rows):
    return pool.x[rows], pool.y[rows]


def named_inputs(pool, rows):
    inputs = [("a", pool.x[rows, :2]), ("b", pool.x[rows, 2:])]
    return dict(inputs[:: 1 if rows[0] % 2 else -1]), pool.y[rows]


def frame(pool, rows):
    table = pd.DataFrame(pool.x[rows], columns=COLUMNS)
    return table if rows[0] < 60 else table[COLUMNS[::-1]], pool.y[rows]


def csv_file(pool, rows):
    path = pool.folder / f"{len([*pool.folder.iterdir()])}.csv"
    table = pd.DataFrame(pool.x[rows], columns=COLUMNS)
    table.assign(kind=np.take(CLASSES, pool.y[rows])).to_csv(path, index=False)
    return fl.read_csv(path, target="kind")


def tf_data(pool, rows):
    import tensorflow as tf

    x, y, classes = pool.alone(rows)
    data = tf.data.Dataset.from_tensor_slices((x, y)).batch(64)
    data.class_names = classes
    return data.prefetch(1)


def py_dataset(pool, rows):
    import keras

    x, y, classes = pool.alone(rows)

    class Batches(keras.utils.PyDataset):
        num_batches = -(-len(y) // 16)

        def __getitem__(self, k):
            return x[16 * k : 16 * k + 16], y[16 * k : 16 * k + 16]

    Batches.class_indices = {name: k for k, name in enumerate(classes)}
    return Batches()


def tensors(pool, rows):
    import torch

    return torch.utils.data.TensorDataset(*map(torch.tensor, pair(pool, rows)))


def items(pool, rows):
    return [*zip(*pair(pool, rows), strict=True)]


class Folder:
    """Has the attributes of torchvision's ``ImageFolder``."""

    def __init__(self, pool, rows):
        self.x, self.targets, self.classes = pool.alone(rows)
        self.class_to_idx = {name: k for k, name in enumerate(self.classes)}
        self.samples = [(f"{row}.png", k) for row, k in zip(rows, self.targets, strict=True)]

    def __len__(self):
        return len(self.x)

    def __getitem__(self, k):
        return self.x[k], self.targets[k]


def loader(pool, rows):
    from torch.utils.data import ConcatDataset, DataLoader, Subset

    distinct, places = np.unique(rows, return_inverse=True)
    folder = Folder(pool, distinct)
    return DataLoader(ConcatDataset([Subset(folder, places[:7]), Subset(folder, places[7:])]), 8)


def subset(pool, rows):
    from torch.utils.data import Subset

    if not hasattr(pool, "whole"):
        pool.whole = Folder(pool, np.arange(len(pool.y)))
        del pool.whole.samples
    return Subset(pool.whole, rows.tolist())


def hugging_face(pool, rows):
    import datasets

    x, y, classes = pool.alone(rows)
    types = {"x": [datasets.Value("float32")], "y": datasets.ClassLabel(names=classes)}
    return datasets.Dataset.from_dict({"x": x, "y": y}, datasets.Features(types))


def checked(kind, partition="natural", seed=0, clients=3):
    task = kind.of(TaskTable(name="x", clients=clients), PartitionTable(kind=partition), seed)
    task.validation_share = 0.2
    for part in ("dataset", "test"):
        examples_of(task, part)
    check_client_data(task, fl.Experiment())
    return task


def task_of(make, way, pool):
    parts = (pool.train, pool.test)
    return make(list, *({name: way(pool, rows) for name, rows in one.items()} for one in parts))


def inputs_of(task):
    x = examples_of(task, "dataset").x
    if isinstance(task, fl.TorchTask) and (data := task._parts["dataset"].items) is not None:
        return np.array([data[k][0] for k in range(len(data))])
    return np.hstack([x["a"], x["b"]]) if isinstance(x, dict) else np.asarray(x)


ARRAYS = (pair, named_inputs, frame, csv_file)
WAYS = [
    *((fl.keras_task, way) for way in (*ARRAYS, tf_data, py_dataset)),
    *(
        pytest.param(fl.torch_task, way, marks=pytest.mark.extras)
        for way in (*ARRAYS, tensors, items, Folder, loader, subset)
    ),
]


@pytest.mark.tensorflow
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(k, marks=pytest.mark.nightly) for k in (1, 2))])
@pytest.mark.parametrize("slip", SAID)
@pytest.mark.parametrize(("make", "way"), WAYS)
def test_every_way_in_gives_the_same(make, way, slip, seed, tmp_path, said):
    pytest.importorskip("torch" if make is fl.torch_task else "tensorflow")
    pool = Federation(slip, seed, tmp_path)
    expected = SAID[slip]
    if slip == "client lacks a class":
        if way is csv_file:
            with pytest.raises(fl.UserError, match=expected):
                checked(task_of(make, way, pool))
            return
        if way in (tf_data, py_dataset, Folder, loader):
            checked(task_of(make, way, pool))
            assert re.search(expected, "\n".join(said))
            return
        expected = None  # the other ways keep the pool's numbers
    partition = "contiguous" if slip == "no partition" else "natural"
    task = checked(task_of(make, way, pool), partition, seed)
    heard = {one for one in SAID.values() if one and re.search(one, "\n".join(said))}
    assert heard == {expected} - {None}, said

    rows = np.concatenate([*pool.train.values()])
    assert np.array_equal(inputs_of(task), pool.x[rows])
    assert np.array_equal(examples_of(task, "dataset").y, pool.y[rows])
    tested = np.concatenate([*pool.test.values()])
    assert np.array_equal(examples_of(task, "test").y, pool.y[tested])
    is_unknown = (tested >= 200) & (slip == "other name")
    assert np.array_equal(task.test_owners(), np.where(is_unknown, -1, tested // 100))
    plain = checked(task_of(fl.keras_task, pair, pool), partition, seed)
    assert np.array_equal(task.decided_on[1], plain.decided_on[1])
    held_out = {*rows[task.decided_on[1]]}
    for k, own in enumerate(pool.train.values() if partition == "natural" else ()):
        assert {*rows[task.client_indices(str(k))]} == {*own} - held_out
        assert len({*own} & held_out) == len({*own}) // 5


def test_a_task_that_trains_by_itself_gets_the_same_checks(tmp_path, said):
    pool = Federation("overlap", 0, tmp_path)
    data = fl.ClientData.of({name: pair(pool, rows) for name, rows in pool.train.items()})

    class Own(fl.ArrayTask):
        def dataset(self):
            return data.examples

        def test(self):
            return pair(pool, pool.test["north"])

        def weights(self):
            return {"w": np.zeros(1)}

        def train(self, weights, client, rng, state):
            return {"w": weights["w"] + 1}, len(self.client_indices(client)), {}, {}

        def evaluate(self, weights):
            return {"loss": 0.0}

    fl.run(task=Own, out=tmp_path, clients=3, versions=1, clock="virtual", slots=1)
    assert "dataset() has the clients east, north, west, but" in " ".join(said)
    assert "100% of the examples of test() are also in dataset()" in " ".join(said)


def test_joined_readings_must_agree_on_classes(tmp_path):
    pool = Federation(slip := "client lacks a class", 0, tmp_path)
    with pytest.warns(UserWarning, match=SAID[slip]):
        fl.ClientData.of({name: csv_file(pool, rows).examples for name, rows in pool.train.items()})


def natural_examples(rng):
    """Independent rows with few values, which may be skewed, correlated or one-hot."""
    count, columns, levels = int(10 ** rng.uniform(1.7, 3.5)), *rng.integers([1, 2], [14, 7])
    values = rng.choice(levels, (count, columns), p=rng.dirichlet(np.ones(levels)))
    values = np.where(rng.random(values.shape) < rng.choice([0, 0.5]), values[:, :1], values)
    y = (values[:, 0] % 2) ^ (rng.random(count) < rng.choice([0, 0.2]))
    return np.eye(levels)[values].reshape(count, -1) if rng.random() < 0.5 else values, y


def test_examples_that_are_equal_by_nature_are_no_copies():
    for seed in range(200):
        x, y = natural_examples(np.random.default_rng(seed))
        cut = len(y) // 5
        test, training = fl.Examples(x[:cut], y[:cut]), fl.Examples(x[cut:], y[cut:])
        assert originals_of(training) is None, seed
        assert not share_in_training(test, training), seed


def test_pictures_with_a_blank_middle_and_blank_pictures_are_no_copies():
    x = np.random.default_rng(0).random((200, 30, 30))
    x[:, 5:25] = x[::3] = 0
    training, test = (fl.Examples(half, np.zeros(100)) for half in np.split(x, 2))
    assert originals_of(training) is None
    assert not share_in_training(test, training)


@pytest.mark.extras
@pytest.mark.slow
@pytest.mark.parametrize("way", [Folder, hugging_face])
def test_joined_data_sets_and_test_examples_must_agree_on_classes(way, tmp_path, said):
    data = pytest.importorskip("torch.utils.data")
    pool = Federation("client lacks a class", 0, tmp_path)
    east, north, west = (way(pool, rows) for rows in pool.train.values())
    checked(fl.torch_task(list, east, north), "iid")
    assert "test() numbers its classes as bee, cat" in " ".join(said)
    checked(fl.torch_task(list, data.ConcatDataset([east, north]), west), "iid")
    assert "datasets[1] numbers its classes as bee, cat" in " ".join(said)


@pytest.mark.tensorflow
@pytest.mark.slow
def test_folders_that_keras_reads_must_have_the_same_classes(tmp_path, said):
    keras = pytest.importorskip("keras")
    for path in ("north/healthy", "north/ill", "clinic/ill"):
        (tmp_path / path).mkdir(parents=True)
        (tmp_path / path / "0.txt").write_text(path)

    def check(change=lambda data: data, **how):
        north, clinic = (
            keras.utils.text_dataset_from_directory(tmp_path / name, verbose=False, **how)
            for name in ("north", "clinic")
        )
        said.clear()
        checked(fl.keras_task(list, {"north": north, "clinic": change(clinic)}, north), clients=2)
        return "numbers its classes" in " ".join(said)

    assert check(lambda data: data.cache())
    with pytest.raises(fl.UserError, match=r"differ in shape.*clinic.* numbers its classes as ill"):
        check(label_mode="categorical")
    assert check(lambda data: data.map(lambda x, y: (x, y)))
    assert not check(lambda data: data.map(lambda x, y: (x, y + 1)))
    (tmp_path / "clinic/healthy").mkdir()
    assert not check()


@pytest.mark.tensorflow
@pytest.mark.slow
def test_other_processes_know_that_few_values_were_repeated():
    tf = pytest.importorskip("tensorflow")
    x, y = np.arange(50.0)[:, None], np.arange(50) % 2
    data = tf.data.Dataset.from_tensor_slices((x, y)).repeat(3).batch(8)
    task = checked(fl.keras_task(list, data, (x + 0.5, y)), "iid")
    assert np.unique(task._held_out % 50, return_counts=True)[1].tolist() == [3] * 10
    own = {"reducer_override": staticmethod(reducer_for(task))}
    type("Pickler", (pickle.Pickler,), own)(file := io.BytesIO()).dump(data)
    other = checked(fl.keras_task(list, pickle.loads(file.getvalue()), (x + 0.5, y)), "iid")
    assert np.array_equal(other._held_out, task._held_out)


@pytest.mark.extras
@pytest.mark.slow
def test_a_run_that_began_with_earlier_rules_keeps_its_split(tmp_path, monkeypatch):
    torch = pytest.importorskip("torch")
    pool = Federation("repeat", 0, tmp_path)
    train = {name: pair(pool, rows) for name, rows in pool.train.items()}
    task = fl.torch_task(torch.nn.Linear(6, 3), train, pair(pool, pool.test["east"]))

    def weights(out, versions, says=None):
        keys = {"strategy": "fedavg", "mode": "cohort", "clock": "virtual", "slots": 1}
        with pytest.warns(UserWarning, match=says) if says else nullcontext():
            return fl.run(
                task=task, out=tmp_path / out, versions=versions, progress=False, **keys
            ).model.weight

    monkeypatch.setenv("FLUFFLE_SPLIT_RULES", "2")
    whole = weights("whole", 2, "clients train on copies")
    weights("resumed", 1, "clients train on copies")
    monkeypatch.delenv("FLUFFLE_SPLIT_RULES")
    stages = tmp_path / "resumed" / PROVENANCE
    stages.write_text(re.sub(r'"split_rules": \d+', '"split_rules": 2', stages.read_text()))
    assert torch.equal(weights("resumed", 2, "clients train on copies"), whole)
    assert not torch.equal(weights("new", 2), whole)


def test_labels_that_a_script_has_corrected_are_joined(said):
    tables = [pd.DataFrame({"u": 1, "y": names}) for names in (CLASSES, CLASSES[1:])]
    east, north = (fl.read_frame(table, target="y") for table in tables)
    north = replace(north, y=north.y + 1)
    with pytest.warns(UserWarning, match=r"north numbers its classes as bee, cat.*same list"):
        joined = fl.ClientData.of({"east": east.examples, "north": north.examples})
    assert joined.y.tolist() == [0, 1, 2, 1, 2]
    said.clear()
    north = fl.read_frame(tables[1], target="y", classes=CLASSES)
    joined = fl.ClientData.of({"east": east.examples, "north": north.examples})
    assert joined.y.tolist() == [0, 1, 2, 1, 2]
    assert "numbers its classes" not in str(said)


def stored_arrays(pool, rows):
    data = Folder(pool, rows)
    del data.samples
    return data


@pytest.mark.extras
@pytest.mark.parametrize("slip", ["none", "equal by nature", "overlap"])
@pytest.mark.parametrize("way", [stored_arrays, hugging_face])
def test_data_sets_that_list_their_labels_are_compared_by_value(way, slip, tmp_path, said):
    pytest.importorskip("torch")
    checked(task_of(fl.torch_task, way, Federation(slip, 0, tmp_path)))
    shares = re.findall(r"(\d+)% of the examples of test", " ".join(said))
    assert shares == (["33"] if slip == "overlap" else [])


@pytest.mark.extras
def test_class_to_idx_counts_only_if_the_samples_follow_it(tmp_path, said):
    pytest.importorskip("torch")
    pool = Federation("client lacks a class", 0, tmp_path)
    east, north, _ = (Folder(pool, rows) for rows in pool.train.values())
    north.root, north.class_to_idx = tmp_path, east.class_to_idx
    north.samples = [(str(tmp_path / north.classes[k] / file), k) for file, k in north.samples]
    checked(fl.torch_task(list, east, north), "iid")
    assert re.search("classes as bee, cat.*allow_empty=True", " ".join(said))
    said.clear()
    north.classes = east.classes
    checked(fl.torch_task(list, east, north), "iid")
    assert "numbers its classes" in " ".join(said)
    said.clear()
    north.samples, north.targets = [(file, k + 1) for file, k in north.samples], north.targets + 1
    checked(fl.torch_task(list, east, north), "iid")
    assert "numbers its classes" not in " ".join(said)


@pytest.mark.extras
def test_data_that_are_not_one_set_for_each_client_get_a_remedy(tmp_path, said):
    data = pytest.importorskip("torch.utils.data")
    pool = Federation("none", 0, tmp_path)
    east, north, test = (subset(pool, rows) for rows in pool.train.values())
    ranks = [data.DataLoader(east, sampler=data.DistributedSampler(east, 2, k)) for k in (0, 1)]
    with pytest.raises(fl.UserError, match=r"Subset\(dataset, list\(sampler"):
        fl.torch_task(list, ranks, test)
    checked(fl.torch_task(list, [east] * 3, test))
    assert "several clients hold the same examples" in " ".join(said)
    loaders = data.DataLoader(east), data.DataLoader(north)
    with pytest.raises(fl.UserError, match="Choose one for each client"):
        fl.torch_task(list, {"a": loaders}, test)
    with pytest.warns(UserWarning, match="tuple of two data sets"):
        fl.torch_task(list, loaders, test)


@pytest.mark.extras
def test_a_given_group_may_be_a_missing_value(tmp_path, said):
    pytest.importorskip("torch")
    train, test = (pair(Federation("none", 0, tmp_path), np.arange(k, k + 50)) for k in (0, 50))
    checked(fl.torch_task(list, train, test, groups=["#N/A", *map(str, range(49))]), "iid")
    assert "#N/A is read as a group" in " ".join(said)


@pytest.mark.extras
@pytest.mark.slow
def test_keys_that_are_no_inputs_get_a_remedy(tmp_path):
    torch = pytest.importorskip("torch")
    rows = [{"img": torch.ones(2) * k, "fine": k % 2, "coarse": 0} for k in range(40)]
    task = fl.torch_task(torch.nn.Linear(2, 2), rows[:30], rows[30:])
    with pytest.raises(fl.UserError, match=r"label=.*remove_columns.*transform.*step="):
        fl.run(task=task, out=tmp_path, clients=2, versions=1, clock="virtual", slots=1)


@pytest.mark.parametrize(
    "engine",
    [
        pytest.param("keras", marks=pytest.mark.tensorflow),
        pytest.param("torch", marks=pytest.mark.extras),
    ],
)
@pytest.mark.parametrize("wrong", [iter([1]), np.array(map(abs, [1])), np.array(1)])
def test_what_has_no_length_is_refused_with_its_client(engine, wrong):
    pytest.importorskip(engine)
    good = np.arange(4)
    for name, own in {"x": (wrong, good), "y": (good, wrong)}.items():
        with pytest.raises(fl.UserError, match=rf"\['b'\]: {name} is one"):
            checked(
                getattr(fl, f"{engine}_task")(list, {"a": (good, good), "b": own}, (good, good))
            )


def test_texts_for_each_client_lead_to_a_column(tmp_path):
    for texts in (["a.json"], ("a.json",), {"a": "a.json"}, [[{"text": "a"}]], tmp_path):
        with pytest.raises(fl.UserError, match=r"join them .* client="):
            rows_of(texts)


@pytest.mark.tensorflow
@pytest.mark.slow
def test_too_few_originals_keep_their_validation_examples_with_a_warning(tmp_path, said):
    pool = Federation("none", 0, tmp_path)
    pool.train = {name: np.tile(rows[:2], 20) for name, rows in pool.train.items()}
    assert len(checked(task_of(fl.keras_task, pair, pool)).decided_on[1]) == 24
    assert "clients train on copies" in " ".join(said)
