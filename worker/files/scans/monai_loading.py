"""Predicts what MONAI's ``LoadImage`` makes of a file. A site's service must not import MONAI."""

from pathlib import PurePath
from typing import Any

import numpy as np
from numpy.typing import NDArray
from PIL import Image

#: The codes in ``xyzt_units``. MONAI takes every length for millimetres.
_OTHER_UNITS = {1: "metres", 3: "microns"}


def spacing_of(affine: NDArray[Any], axes: int = 3) -> NDArray[Any]:
    """Returns the length of a step on each axis. As in MONAI, a length of 0 counts as 1."""
    lengths = np.linalg.norm(affine[:axes, :axes], axis=0)
    return np.asarray(np.where(lengths == 0, 1, lengths))


def loaded_affine(image: Any) -> NDArray[Any]:
    """Returns where MONAI places a volume; NaN if it fails.

    A header has two matrices, the sform and the qform. If only the one that nibabel does not use
    agrees with pixdim, MONAI takes that one, even if its code says that it is unset.
    """
    header = image.header
    zooms = header.get_zooms()
    stated: NDArray[Any] = image.affine
    if len(zooms) > 4 or np.allclose(zooms, spacing_of(stated, len(zooms))):
        return stated
    try:
        qform = header.get_qform()
    except ValueError:  # its quaternion is no rotation
        return np.full((4, 4), np.nan)
    other = header.get_sform() if header["qform_code"] else stated
    other = qform if header["sform_code"] else other
    return other if np.allclose(spacing_of(other, len(zooms)), zooms) else stated


def volume_obstacle(image: Any) -> str:
    """Returns why MONAI fails on a volume or misreads it, apart from its position; or ""."""
    if len(image.shape) > 4:
        return "with more than four axes (save the channels as the fourth)"
    if unit := _OTHER_UNITS.get(int(image.header["xyzt_units"]) % 8):
        return f"with lengths in {unit} by xyzt_units (save them in mm)"
    return ""


def picture_obstacle(file: str, picture: Image.Image, is_mask: bool) -> str:
    """Returns why MONAI fails on a picture or misreads it; or ""."""
    endings = "".join(PurePath(file).suffixes).lower()
    if ".nii" in endings:
        return "with .nii in the name of a picture (rename them)"
    if not any(ending in endings for ending in (".png", ".jpg", ".jpeg", ".bmp")):
        return "in TIFF, or with another ending than .png, .jpg or .bmp (save them as PNG)"
    if picture.mode == "P" and not is_mask:  # a mask's indices are its labels
        colours = picture.getpalette() or []
        used = np.flatnonzero(picture.histogram())
        if any(colours[3 * index : 3 * index + 3] != [index] * 3 for index in used):
            return "with a palette, whose indices are no brightness (save them as grey or RGB)"
    return ""
