"""A library's error in a refusal."""

from fluffle.worker.tasks.error_text import quoted


def test_a_long_text_ends_after_a_whole_word():
    for start in range(1, 14):
        words = ["x" * start, *["get_config()"] * 40]
        *kept, mark = quoted(ValueError(" ".join(words))).split()
        assert (kept, mark) == (words[: len(kept)], "…")
    assert quoted(ValueError("a short\ntext")) == "a short text"
