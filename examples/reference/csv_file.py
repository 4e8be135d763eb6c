from pathlib import Path

import fluffle as fl

Path("visits.csv").write_text("ward,age,pain\nA,34,mild\nA,51,severe\nB,47,mild\n")

data = fl.read_csv("visits.csv", target="pain", client="ward")
print(data.clients, data.classes)  # ('A', 'B') ('mild', 'severe')
print(data.y)  # [0 1 0]
