"""What passes the check of scans, MONAI loads with the right values and on one grid."""

import runpy
from importlib.resources import files

import nibabel
import numpy as np
import pytest
from PIL import Image

from tests.scans import IMAGE, MASK, PATIENT
from tests.worker.files.scan_checks import fit

transforms = pytest.importorskip("monai.transforms")

pytestmark = [pytest.mark.extras, pytest.mark.slow, pytest.mark.filterwarnings("ignore")]

PATHS = "{patient}/image*", "{patient}/mask*"
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.nightly) for seed in range(1, 5))]


@pytest.fixture(scope="module")
def whole():
    return runpy.run_path(str(files("fluffle") / "start/scans/my_task.py"))["WHOLE"]


def passes(folder, image):
    """Without the key reader, a study keeps the same files, and gets a warning."""
    strict = fit(folder, PATHS, (PATIENT, image | {"reader": "monai"}, MASK))
    plain = fit(folder, PATHS, (PATIENT, image, MASK))
    assert bool(strict.misfits) == bool(plain.misfits or plain.doubts)
    return not strict.misfits, not plain.misfits


def write_volume(file, voxels, affine, rng):
    """Returns the slip in the header, if any."""
    slips = ["pixdim", "rounded", "qform", "only qform", "no form", "stretched", "units", "axes"]
    slip = rng.choice(slips) if rng.random() < 0.4 else ""
    if slip == "axes":
        voxels = voxels.reshape(*voxels.shape[:3], 1, -1)
    if slip == "stretched":
        affine = affine @ np.diag([1, 1, 1 + rng.choice([-4e-3, -1e-4, 1e-4, 4e-3]), 1])
    kind = rng.choice([nibabel.Nifti1Image, nibabel.Nifti2Image])
    header = kind.header_class(endianness=rng.choice(["<", ">"]))
    header.set_data_shape(voxels.shape)
    header.set_data_dtype(dtype := rng.choice(["u1", "i2", "u2", "f4", "f8"]))
    header.set_qform(affine, int(slip != "no form"))
    if slip not in ("only qform", "no form"):
        header.set_sform(affine, 1)
    if slip in ("qform", "rounded"):
        header.set_qform(np.diag([*header.get_zooms()[:3], 1]), int(rng.integers(2)))
    if slip in ("pixdim", "rounded"):
        header["pixdim"][1:4] = 1 if slip == "pixdim" else header["pixdim"][1:4] + 1e-4
    header.set_xyzt_units(rng.choice(["micron", "meter"] if slip == "units" else ["mm", "unknown"]))
    file.parent.mkdir(parents=True, exist_ok=True)
    nibabel.save(kind(voxels.astype(dtype), None, header), file)
    return slip


@pytest.mark.parametrize("seed", SEEDS)
def test_volumes(seed, tmp_path, whole):
    rng = np.random.default_rng(seed)
    for number in range(100):
        steps = rng.choice([0.7, 1, 2, 2.5], 3) if rng.random() < 0.7 else np.ones(3)
        turn = nibabel.eulerangles.euler2mat(*rng.normal(0, 0.2, 3) * rng.integers(2))
        axes = turn[rng.permutation(3)] * steps * rng.choice([-1, 1], 3)
        affine = nibabel.affines.from_matvec(axes, rng.normal(0, 50, 3) * rng.integers(2))
        mask = rng.integers(2, size=rng.integers(4, 12, 3))
        channels = int(rng.choice([0, 0, 1, 3]))
        voxels = {"image": np.stack([mask] * channels, -1) if channels else mask, "mask": mask}
        row = {name: tmp_path / f"{number}/p/{name}.nii" for name in voxels}
        slips = {write_volume(row[name], voxels[name], affine, rng) for name in row}
        for_monai, for_others = passes(tmp_path / str(number), IMAGE | {"channels": channels or 1})
        assert for_others or slips & {"no form", "stretched"}
        assert for_monai or any(slips)
        if not for_monai:
            continue
        assert "units" not in slips
        for name, loaded in whole[0](row).items():
            assert np.array_equal(loaded[0], mask)
            assert np.allclose(loaded.affine, nibabel.load(row[name]).affine, atol=0.1)
        # The last transform pads, which would hide different sizes.
        image, mask = transforms.Compose(whole[:-1])(row).values()
        assert image.shape == (channels or 1, *mask.shape[1:]), slips
        assert np.allclose(image.affine, mask.affine, atol=0.2), slips
        # Many tasks resample the mask on its own.
        spaced = transforms.Spacingd([*row], (2, 2, 2))(transforms.Compose(whole[:2])(row))
        assert spaced["mask"].shape == mask.shape, slips


@pytest.mark.parametrize("seed", SEEDS)
def test_pictures(seed, tmp_path, whole):
    rng = np.random.default_rng(seed)
    modes = {"PNG": "1 L LA P RGB RGBA I;16", "JPEG": "L RGB", "BMP": "L P RGB", "TIFF": "L P F"}
    for number in range(100):
        (folder := tmp_path / f"{number}/p").mkdir(parents=True)
        form = str(rng.choice([*modes]))
        ending = rng.choice([f".{form}", f".{form.lower()}", ".png", "", ".nii_7.png"])
        row = {"image": folder / f"image{ending}", "mask": folder / "mask.png"}
        grey = rng.integers(256, size=rng.integers(2, 9, 2), dtype=np.uint8)
        picture = Image.fromarray(grey).convert(rng.choice(modes[form].split()))
        if picture.mode == "P" and rng.integers(2):
            picture.putpalette(rng.bytes(768))
        picture.save(row["image"], form)
        mask = Image.fromarray(grey % 2)
        if rng.integers(2):
            mask.putpalette(rng.bytes(768))
        mask.save(row["mask"])
        with Image.open(row["image"]) as saved:
            shown = np.atleast_3d(saved.convert("RGB") if saved.mode == "P" else saved).T
        try:
            image, labels = (one.numpy() for one in whole[0](row).values())
            is_right = (image == shown).all() and np.array_equal(labels[0], grey.T % 2)
        except RuntimeError, nibabel.filebasedimages.ImageFileError:
            is_right = False
        column = {"name": "image", "file": "picture", "channels": len(picture.getbands())}
        assert passes(folder.parent, column) == (is_right, True), (form, ending, picture.mode)
