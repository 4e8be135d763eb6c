"""In earlier releases, the relative paths in ``site.toml`` began in the current folder."""

import filecmp
from pathlib import Path

from fluffle.base.errors import UserError


def path_in(settings: Path, key: str, text: str) -> Path:
    """Returns the path that a key of this ``site.toml`` names: in the file's folder, or else in the
    current one. Raises: UserError if both folders have it, with different contents.
    """
    folder = settings.parent
    here = folder / text
    earlier = Path(text)
    if not earlier.exists():
        return here
    if here.exists() and here.samefile(folder):  # the site's own folder has its keys, not its data
        return earlier
    if here.exists() and not here.samefile(earlier):
        if here.is_file() and earlier.is_file() and filecmp.cmp(here, earlier, shallow=False):
            return here
        raise UserError(
            f"{settings}: {key} = {text!r} exists in two places, {here.resolve()} and "
            f"{earlier.resolve()}. Write the whole path."
        )
    return earlier
