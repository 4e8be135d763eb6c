"""Appends invented rows to the table of each machine. Real machines do not need this file."""

import argparse
import random
from pathlib import Path

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--rows", type=int, default=200, help="for each machine")
parser.add_argument("--effect", type=float, default=1.0, help="of a discount on the sales")
options = parser.parse_args()

for machine, climate in {"north": -0.5, "south": 0.5, "west": 0.0}.items():
    table = Path(__file__).parent / "machines" / machine / "rows.csv"
    table.parent.mkdir(parents=True, exist_ok=True)
    lines = [] if table.exists() else ["discount,warmth,weekend,sales\n"]
    for _ in range(options.rows):
        discount, warmth = random.uniform(0, 2), random.gauss(climate)
        weekend = int(random.random() < 2 / 7)
        sales = options.effect * discount + 0.5 * warmth + weekend + random.gauss(0, 0.2)
        lines.append(f"{discount:.3f},{warmth:.3f},{weekend},{sales:.3f}\n")
    with table.open("a") as file:
        file.writelines(lines)
    print(f"{machine} has {options.rows} more rows")
