import pandas as pd

import fluffle as fl

visits = {"ward": ["A", "A", "B"], "age": [34, 51, 47], "days": [2.5, 6.0, 3.5]}
pd.DataFrame(visits).to_parquet("visits.parquet")

data = fl.read_parquet("visits.parquet", target="days", client="ward")
print(data.clients, data.columns)  # ('A', 'B') ('age',)
