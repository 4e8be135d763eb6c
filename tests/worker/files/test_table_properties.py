"""The same rows give the same inputs, or a line names the column. pandas computes the inputs."""

import warnings
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest

import fluffle as fl
from tests.workbooks import save_workbook

WORDS = [
    ["f", "m"],
    ["Mild", "None", "Severe"],
    ["EU", "NA", "null"],
    ["01", "02", "10"],
    ["1", "2", "3"],
    ["0.5", "1.5", "2"],
    ["FALSE", "TRUE"],
    ["250.1", "250.10", "401.9"],
    ["007", "7", "8"],
    ["1E3", "2E1"],
    ["2024-01-31", "2024-02-29"],
    ["Köln", 'a, "b"', "c;d"],
]


def patients(seed: int) -> pd.DataFrame:
    rng = np.random.default_rng(seed)
    table = pd.DataFrame(
        {
            "dose": (rng.normal(2, 1, 60) * 10.0 ** rng.integers(-1, 5)).round(rng.integers(1, 5)),
            "kind": rng.choice(WORDS[seed % len(WORDS)], 60),
            "age": rng.integers(20, 90, 60),
            "ill": rng.choice(["no", "yes"], 60),
        }
    )
    if seed // len(WORDS) % 2:
        table[["dose", "kind"]] = table[["dose", "kind"]].mask(rng.random((60, 2)) < 0.15)
    return table


def inputs_by_pandas(table: pd.DataFrame) -> np.ndarray:
    numbers = table[["dose", "age"]]
    numbers = ((numbers - numbers.mean()) / numbers.std(ddof=0)).fillna(0)
    return pd.concat([numbers, pd.get_dummies(table.kind)], axis=1).to_numpy(float)


def forms(table: pd.DataFrame, folder: Path) -> Iterator[tuple[Any, bool]]:
    """Yields files and data frames, and whether each still has the cells as they were."""
    folder.mkdir()
    table.to_csv(folder / "plain.csv", index=False)
    table.to_csv(folder / "index.csv.gz", quoting=1)
    table.to_csv(folder / "german.csv", index=False, sep=";", decimal=",", encoding="utf-8-sig")
    table.iloc[:, ::-1].to_csv(folder / "wide.tsv", index=False, sep="\t", encoding="utf-16")
    table.to_parquet(folder / "typed.parquet")
    cells = table.astype(object).where(table.notna(), None).to_numpy().tolist()
    save_workbook(folder / "book.xlsx", Data=[[*table.columns], *cells])
    frames = [table, table.convert_dtypes(), table.astype("category"), pa.Table.from_pandas(table)]
    for form in (*sorted(folder.iterdir()), *frames):
        yield form, True
    for how in ({}, {"dtype": str}, {"dtype_backend": "pyarrow"}, {"keep_default_na": False}):
        yield pd.read_csv(folder / "plain.csv", **how), False


def read(form: Any, **how: Any) -> fl.ClientData:
    if not isinstance(form, Path):
        return fl.read_frame(form, target="ill", **how)
    return (fl.read_parquet if form.suffix == ".parquet" else fl.read_csv)(
        form, target="ill", **how
    )


def outcome(call: Callable[[], Any]) -> tuple[Any, str]:
    """Returns the inputs, and the warnings."""
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        found = call()
    if isinstance(found, fl.ClientData):
        return found.x, " ".join(found.doubts)
    return found, " ".join(str(one.message) for one in heard)


class Inputs(fl.ArrayTask):
    """Predicts its inputs."""

    def weights(self):
        return {"w": np.ones(1)}

    def train(self, weights, client, rng, state):
        return {"w": weights["w"] + 1}, 1, {}, None

    def evaluate(self, weights):
        return {"loss": 1.0}

    def predict(self, weights, x):
        return x


def trained(task: type, folder: Path, **more: Any) -> Any:
    how = {"clients": 1, "versions": 1, "slots": 1, "clock": "virtual", "progress": False}
    return fl.run(task=task, out=folder / "run", **how, **more)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2 * len(WORDS)))
def test_the_same_rows_give_the_same_inputs_or_a_line(seed: int, tmp_path: Path) -> None:
    table = patients(seed)
    expected = inputs_by_pandas(table)
    how = {"features": ["dose", "age", "kind"], "fill": "mean", "standardize": True}
    how["categories"] = {"kind": WORDS[seed % len(WORDS)]}

    def check(call: partial[Any], rows: Any, is_intact: bool) -> None:
        try:
            x, said = outcome(call)
        except fl.UserError as error:
            x, said = None, str(error)
        if "decimal=" in said and "german" in str(call.args):  # 1,234 alone has two readings
            x, said = outcome(partial(call, decimal=","))
        assert x is not None, said
        if is_intact or "kind: " not in said:
            np.testing.assert_allclose(x, expected[rows], atol=1e-4, err_msg=said)

    all_forms = [*forms(table, tmp_path / "all")]
    for form, is_intact in all_forms:
        check(partial(read, form, **how), table.index, is_intact)
    train = read(all_forms[seed % 10][0], **how)
    readers = [partial(read, like=train), partial(fl.read_inputs, like=train)]
    if seed in (1, 19):

        class Own(Inputs):
            def dataset(self):
                return train

        readers.append(trained(Own, tmp_path).predict)
    rows = table.sample(12 if seed % 3 else 1, random_state=seed)
    for form, is_intact in forms(rows, tmp_path / "new"):
        for reader in readers:
            check(partial(reader, form), rows.index, is_intact)


def test_an_entry_of_a_mapping_that_has_no_effect_is_named(tmp_path: Path) -> None:
    class Study(Inputs):
        def dataset(self):
            return fl.StudyTable(self).read()

    table = patients(0)
    table.to_csv(tmp_path / "t.csv")
    target = {"name": "ill", "role": "target", "categories": ["no", "yes"]}
    columns = [{"name": "age", "range": [0, 120]}, target]
    run = trained(Study, tmp_path, data=tmp_path / "t.csv", columns=columns)
    (tmp_path / "like.json").write_text('{"columns": [{"name": "age", "range": [0, 120]}]}')
    mapping = tmp_path / "mapping.toml"
    for reader in (run.predict, partial(fl.read_inputs, like=tmp_path / "like.json")):
        for entry in ("age = {}", "AGE = {}", "agee = {}", 'Alter = { name = "age" }'):
            mapping.write_text(f'[columns]\nill = {{ name = "krank" }}\n{entry}\n')
            _, said = outcome(partial(reader, table, mapping=mapping))
            assert not said if entry == "age = {}" else f"also has {entry.split()[0]}," in said


@pytest.mark.parametrize("south", [["no", "yes"], ["1", "2"], ["-1", "1"], ["0", "1"], ["0", "0"]])
def test_clients_with_other_codes_of_the_target_are_named(south: list[str]) -> None:
    codes = np.repeat(["0", "1", *south], [27, 3, 27, 3])
    table = patients(0).assign(ill=codes, site=np.repeat(["north", "south"], 30))
    how = {"features": ["age"], "client": "site"}
    for kind in (None, "classes"):
        said = str(read(table, target_kind=kind, **how).doubts)
        assert ("ill has 0, 1 at north, but" in said) == (south[0] != "0")
    assert not read(table, classes=sorted({*codes}), **how).doubts


def test_numbers_of_classes_that_depend_on_another_file_are_named(tmp_path: Path) -> None:
    table = patients(0)[["age", "ill"]]
    table.to_csv(tmp_path / "train.csv")
    table[table.ill == "yes"].to_csv(tmp_path / "test.csv")
    train = read(tmp_path / "train.csv")
    assert "like=train" in read(tmp_path / "test.csv").doubts[0]
    assert not read(tmp_path / "test.csv", like=train).doubts


@pytest.mark.parametrize("mark", ".,")
@pytest.mark.parametrize("seed", range(3))
def test_codes_for_missing_numbers_are_found_among_any_numbers(
    seed: int, mark: str, tmp_path: Path
) -> None:
    """Cells such as 1,234 are read with the mark that the others show."""
    rng = np.random.default_rng(seed)
    doses = [f"{dose:.{rng.integers(6)}f}" for dose in rng.uniform(10, 90, 60)]
    codes = ["-9", "-9.0", "-9.0000", "-9e0", "999", "9.99e2", "NA", ""]
    neighbours = ["-9.00001", "9", "0.999", "999.01", "-0.009"]
    cells = [*rng.permutation([*doses, *codes, *neighbours])]
    rows = [f"{cell.replace('.', mark)};{row % 2}" for row, cell in enumerate(cells)]
    (tmp_path / "doses.csv").write_text("\n".join(["dose;ill", *rows]))
    data = fl.read_csv(tmp_path / "doses.csv", target="ill", missing=[-9, 999], fill=50.5)
    expected = [50.5 if cell in codes else float(cell) for cell in cells]
    np.testing.assert_array_equal(data.x[:, 0], np.float32(expected))
