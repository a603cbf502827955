"""Give each of three sites a table: the patients of one age group.

The data are the diabetes study of Efron, Hastie, Johnstone and Tibshirani (2004), as in
scikit-learn. Real sites would agree on the scale of each column beforehand.
"""

from pathlib import Path

import numpy as np
from sklearn.datasets import load_diabetes

study = load_diabetes(scaled=False)
table, names = np.c_[study.data, study.target], [*study.feature_names, "progression"]
sites = np.digitize(table[:, 0], [40, 58])
table = (table - table.mean(0)) / table.std(0)
for site in range(3):
    Path(f"client{site}").mkdir(exist_ok=True)
    rows, header = table[sites == site], ",".join(names)
    np.savetxt(f"client{site}/table.csv", rows, "%.6f", ",", header=header, comments="")
