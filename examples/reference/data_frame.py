import pandas as pd

import fluffle as fl

visits = pd.DataFrame({"age": [30, None, 50], "sex": ["f", "m", "f"], "days": [2.5, 6.0, 3.5]})
train = fl.read_frame(visits, target="days", categories=["sex"], fill="mean", standardize=True)
print(train.columns)  # ('age', 'sex=f', 'sex=m')

encoding: fl.Encoding = train.encoding
new = pd.DataFrame({"sex": ["m"], "age": [60]})
print(fl.read_inputs(new, like=encoding).tolist())  # [[2.0, 0.0, 1.0]]
