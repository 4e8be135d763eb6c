from pathlib import Path

from PIL import Image

import fluffle as fl

for colour in ("green", "red"):
    Path("photos", colour).mkdir(parents=True)
    Image.new("RGB", (100, 80), colour).save(f"photos/{colour}/1.png")

data = fl.read_images("photos", size=(32, 32))
print(data.classes, data.x.shape)  # ('green', 'red') (2, 32, 32, 3)
