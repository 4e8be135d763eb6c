"""Shows a person how a study's code differs from that of a study which the site has approved."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from difflib import unified_diff

from fluffle.sites.review import Review, visible
from fluffle.worker.site.studies import KeptStudy

#: Comparing longer files can take minutes.
_MAX_LINES = 5000


def with_changes(review: Review, kept: KeptStudy, others: Sequence[KeptStudy]) -> Review:
    """Returns the review with the changes since the last approved study of this name, if any.

    others: the site's studies, in the order of their last changes.
    """
    name = kept.study.name
    approved = [one for one in others if one.state == "approved" and one.study.name == name]
    if kept.state != "waiting" or not approved:
        return review
    changes = _changes(approved[-1].study.files, kept.study.files)
    lines = [visible(line.removesuffix("\n")) for line in changes]
    part = {f"changes in the files since the approved {approved[-1]}": lines or ["none"]}
    return replace(review, parts=review.parts | part)


def _changes(old: Mapping[str, str], new: Mapping[str, str]) -> Iterator[str]:
    for name in sorted(old.keys() | new.keys()):
        if name not in old or name not in new:
            yield f"{name}: {'new' if name in new else 'removed'}"
            continue
        # With their ends, because another end can turn a comment into code.
        before, after = (files[name].splitlines(keepends=True) for files in (old, new))
        if before != after and max(len(before), len(after)) > _MAX_LINES:
            yield f"{name}: changed, and too long to compare"
        else:
            yield from unified_diff(before, after, name, name, n=1, lineterm="")
