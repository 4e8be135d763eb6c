"""Downloads models of the Hugging Face hub for a child that will have no network."""

from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from fluffle.base.errors import UserError, describe, requires_extra
from fluffle.site.training_process.protocol import Fetched

#: Settings, tokenizers and weights. Many models also have copies in other formats, or code.
_FILES = ["*.json", "*.txt", "*.model", "*.jinja", "*.safetensors"]
_OLDER_WEIGHTS = ["*pytorch_model*.bin", "*.weights.h5"]


def fetch(models: Iterable[str]) -> Fetched:
    """Raises: UserError for a model that neither the hub nor its cache has."""
    with requires_extra("language", "task.hub_models needs {}"):
        from huggingface_hub.constants import HF_HUB_CACHE
    paths = []
    for name in models:
        snapshot = _snapshot_of(name)
        repository = snapshot.parents[1]
        paths += [repository, *(link.resolve() for link in snapshot.rglob("*"))]
    return Fetched(cache=Path(HF_HUB_CACHE).absolute(), paths=paths)


def _snapshot_of(name: str) -> Path:
    from huggingface_hub import snapshot_download

    try:
        folder = Path(snapshot_download(name, allow_patterns=_FILES))
        if not any(folder.rglob("*.safetensors")):
            snapshot_download(name, allow_patterns=_OLDER_WEIGHTS)
    except Exception as error:  # each HTTP library has its own errors
        with suppress(Exception):  # a site without access to the hub has filled its cache by hand
            return Path(
                snapshot_download(name, allow_patterns="config.json", local_files_only=True)
            )
        raise UserError(
            f"task.hub_models names {name}, which cannot be fetched: {describe(error, 300)}"
        ) from None
    return folder
