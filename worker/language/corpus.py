"""Makes the training examples and the test examples of a language task from its rows."""

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fluffle.schemas import UserError
from fluffle.worker.data.client_data import ClientData
from fluffle.worker.data.declared_classes import encode_classes
from fluffle.worker.data.partitions import sample_per_owner
from fluffle.worker.files.reading_summary import format_classes, format_count, line
from fluffle.worker.files.table_parsing.name_warnings import without_point_zero
from fluffle.worker.language import tokenisation
from fluffle.worker.language.columns import (
    ChatColumns,
    Columns,
    chat_at,
    chat_columns_in,
    check_columns,
    name_at,
    text_at,
    tools_at,
)
from fluffle.worker.language.labels import align_labels
from fluffle.worker.language.text_files import TextRows
from fluffle.worker.language.tokenisation import Tokens

#: The key under which an item has its class or its category.
GROUP = "group"
#: In a reader's counts, this begins the key for answers that lack an opening.
_LACKS = "lacks "


@dataclass(frozen=True)
class Texts:
    """Examples as a ``Dataset``."""

    tokens: list[Tokens]
    #: x has each example's row, and y its class or its category, if it has one.
    data: ClientData
    #: The line that says how the rows were read, and whether it is a warning.
    understood: str
    has_doubts: bool
    columns: Columns

    def __len__(self) -> int:
        return len(self.tokens)

    def __getitem__(self, index: int) -> dict[str, Any]:
        group = self.data.y[index].item() if self.data.classes else None
        return {"tokens": self.tokens[index], GROUP: group}

    @property
    def sha256(self) -> str:
        """A hash of the tokens."""
        digest = hashlib.sha256()
        for ids, counts in self.tokens:
            digest.update(ids.tobytes() + counts.tobytes())
        return digest.hexdigest()

    def split(self, share: float) -> tuple[Texts, Texts]:
        """Returns the examples for training, and those of this share of each client's rows."""
        _, firsts, row_of = np.unique(self.data.x, return_index=True, return_inverse=True)
        owners = np.zeros(len(self), np.int32) if self.data.owners is None else self.data.owners

        def many(counts: NDArray[Any]) -> Any:
            nearest = np.rint(counts * share)
            return np.minimum(nearest if nearest.any() else 1, counts - 1)

        is_test = sample_per_owner(owners[firsts], np.random.default_rng(0), many)[row_of]
        if not is_test.any():
            raise UserError("no client has two texts, so none is left to test. Pass test=FILE.")
        said = f"{self.understood}. Held out for the test: {is_test.sum():,}"
        return self._subset(~is_test, said), self._subset(is_test, said)

    def _subset(self, chosen: NDArray[np.bool_], understood: str) -> Texts:
        data = self.data
        owners = None if data.owners is None else data.owners[chosen]
        data = replace(data, x=data.x[chosen], y=data.y[chosen], owners=owners)
        own = [self.tokens[place] for place in np.flatnonzero(chosen)]
        return replace(self, tokens=own, data=data, understood=understood)


@dataclass(frozen=True)
class Reader:
    """All that decides how rows become examples."""

    tokenizer: Any
    max_length: int
    columns: Columns
    client: str | None
    category: str | None
    classes: Sequence[str] | None
    #: The labels that the model names.
    of_model: Sequence[str] = ()
    beside: ChatColumns = field(default_factory=ChatColumns)

    def texts(self, rows: TextRows) -> Texts:
        """Returns the examples."""
        check_columns(rows, self._used)
        reader = self._for(rows)
        counts: Counter[str] = Counter()
        found = [
            (row, one)
            for row in range(len(rows.cells))
            for one in reader._row_examples(rows, row, counts)
        ]
        return reader._texts(rows, found, counts)

    def single_texts(self, rows: TextRows, columns_of: Callable[[TextRows], Columns]) -> Texts:
        """Reads each row as if it were the only one, because in JSON each has its own columns."""
        unreadable = rows.unreadable
        counts: Counter[str] = Counter()
        found: list[tuple[int, Tokens]] = []
        cells = [*rows.cells]
        first = None
        for row, place in enumerate(rows.places):
            alone = replace(rows, cells=[cells[row]], places=[place])
            with unreadable.left_out():
                reader = replace(self, columns=columns_of(alone))._for(alone)
                examples = [*reader._row_examples(alone, 0, counts)]
                reader._data(alone, [0])  # its label or its client may be wrong
                found += [(row, one) for one in examples]
                first = first or reader
                if label := reader.columns.label:
                    cells[row] = {**cells[row], str(first.columns.label): cells[row][label]}
        unreadable.check_rest(len(found))
        assert first is not None
        check_columns(rows, first._used)
        return first._texts(replace(rows, cells=cells), found, counts, unreadable.warnings)

    def _for(self, rows: TextRows) -> Reader:
        if self.columns.messages and not self.tokenizer.chat_template:
            raise UserError(
                f"{rows.source} has chats, but the model has no chat template. Choose a model for "
                "chats, or pass a tokenizer= with a chat_template."
            )
        beside = ChatColumns() if self.columns.text else chat_columns_in(rows, self._used)
        return replace(self, beside=beside)

    def _texts(
        self,
        rows: TextRows,
        found: list[tuple[int, Tokens]],
        counts: Counter[str],
        doubts: Sequence[str] = (),
    ) -> Texts:
        if not found:
            why = f"no answer begins within max_length={self.max_length} tokens. Raise max_length"
            raise UserError(f"{rows.source}: {why if counts['lost'] else self._why_no_texts}.")
        data = self._data(rows, [row for row, _ in found])
        facts = [*self._facts(data, counts), *doubts]
        said = line(rows.source, facts, self._left_out(rows, counts))
        has_doubts = bool(counts["lost"] or _unopened(counts) or doubts)
        return Texts([one for _, one in found], data, said, has_doubts, self.columns)

    @property
    def _used(self) -> list[str]:
        return [*self.columns.names, *filter(None, (*self.beside, self.client, self.category))]

    @property
    def _why_no_texts(self) -> str:
        if self.columns.messages:
            return "no chat has an answer: a text with the role 'assistant', after another message"
        return "all texts are empty"

    def _row_examples(self, rows: TextRows, row: int, counts: Counter[str]) -> Iterator[Tokens]:
        """Yields the examples of a row, and counts what is cut or left out."""
        text = text_at(rows, row, self.columns.text) if self.columns.text else ""
        if text and self.columns.label:
            one, is_cut = tokenisation.tokenise_to_classify(self.tokenizer, text, self.max_length)
            counts["cut"] += is_cut
            yield one
            return
        if self.columns.text:
            whole = [tokenisation.tokenise_text(self.tokenizer, text)] if text else []
        else:
            whole = self._chat_examples(rows, row, counts)
        counts["empty"] += not whole
        for one in whole:
            cut = Tokens(one.ids[: self.max_length].copy(), one.counts[: self.max_length].copy())
            if cut.counts[1:].any():
                counts["cut"] += len(one.ids) > self.max_length
                yield cut
            else:
                counts["lost"] += 1

    def _chat_examples(self, rows: TextRows, row: int, counts: Counter[str]) -> list[Tokens]:
        chat = chat_at(rows, row, self.columns, self.beside.system)
        tools = tools_at(rows, row, self.beside.tools)
        try:
            found, openings = tokenisation.tokenise_chat(self.tokenizer, chat, tools)
        except UserError as error:
            raise rows.refusal(row, str(error)) from error
        counts.update(_LACKS + opening for opening in openings)
        return found

    def _data(self, rows: TextRows, kept: list[int]) -> ClientData:
        def names_in(column: str) -> NDArray[np.str_]:
            return np.array([name_at(rows, row, column) for row in kept])

        y: NDArray[Any] = np.zeros((len(kept), 0), np.int32)
        classes: tuple[str, ...] = ()
        if group := self.columns.label or self.category:
            names = names_in(group)
            declared = rows.classes.get(group)
            of_model = align_labels(self.of_model, declared or {*names.tolist()})
            known = self.classes or of_model or declared
            if self.classes:  # one gap makes pandas write all labels as floats
                names = without_point_zero(names, {*map(str, self.classes)})
            y, classes = encode_classes(names, known, rows.source, target=group)
        whose = names_in(self.client) if self.client else None
        return ClientData.by_name(np.array(kept), y, whose, rows.source, classes)

    def _facts(self, data: ClientData, counts: Counter[str]) -> Iterator[str]:
        columns = self.columns
        beside = "".join(f", with {name}" for name in self.beside if name)
        yield f"{format_count(len(data.y), 'text')} from {columns}{beside}"
        if columns.label:
            yield format_classes(data.classes)
        elif columns.text:
            yield "loss on all tokens"
        else:
            how = "in the chat template" if self.tokenizer.chat_template else "after a line break"
            yield f"loss on the answers, {how}"
        for opening, count in _unopened(counts).items():
            yield (
                f"{format_count(count, 'answer')} without the {opening} with which the template "
                "asks"
            )
        if self.client:
            yield f"{format_count(len(data.clients), 'client')} by {self.client}"
        if self.category:
            yield f"{format_count(len(data.classes), 'category', 'categories')} by {self.category}"
        yield f"{counts['cut']:,} cut to max_length={self.max_length} tokens"

    def _left_out(self, rows: TextRows, counts: Counter[str]) -> Iterator[str]:
        if counts["lost"]:
            yield f"{format_count(counts['lost'], 'text')} whose answer begins after the cut"
        if counts["empty"]:
            what = "a text" if self.columns.text else "a prompt or an answer"
            yield f"{format_count(counts['empty'], 'row')} without {what}"
        yield from (str(name) for name in rows.columns if name not in self._used)


def _unopened(counts: Counter[str]) -> dict[str, int]:
    return {key.removeprefix(_LACKS): n for key, n in counts.items() if key.startswith(_LACKS)}
