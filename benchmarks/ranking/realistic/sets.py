"""The data sets, as centered inputs and labels. They are downloaded or generated."""

import numpy as np
import pandas as pd
from sklearn.feature_extraction.text import TfidfVectorizer

import dbojax as dbo
from dbojax.data import catalog, downloads

Rows = tuple[np.ndarray, np.ndarray]  # inputs, and classes or real targets

# UCI's Beijing Multi-Site Air Quality (Zhang et al., 2017; CC BY 4.0), from a copy.
_AIR = (
    "https://raw.githubusercontent.com/Peiris94-dev/"
    "Beijing-Multi-Site-Air-Quality-Analysis/0aa46c055fcca7da49ebac9329435ffe674b74c3"
)
_STATIONS = {
    "Aotizhongxin": "72a306d7a095e718c2b46ab482d5a1ac",
    "Changping": "1313dca76b70156c98c3bdab05c48f17",
    "Dingling": "ead8b0abf1be2c5fcbbd5c64c1dfedca",
    "Dongsi": "6b446b87b3ba1acc81d055308cb032bd",
    "Guanyuan": "fb84f1d3062e862c6aae63df3c5afd3b",
    "Gucheng": "2c9114e536c73ef5efa88a96963a4529",
    "Huairou": "8b560d1a51f94ede147bd66662fa591b",
    "Nongzhanguan": "43b53838cd8866ed975da0dff97c132a",
    "Shunyi": "9dcc6c5807b50735032c9ff41e09e69b",
    "Tiantan": "5efc8c33fe29306271025f9c6d96c400",
    "Wanliu": "68bb834e8f3a38d644631ed647266a36",
    "Wanshouxigong": "c95cc488ace63adf1723192da0330808",
}
_POLLUTANTS = ["SO2", "NO2", "CO", "PM10", "PM2.5"]
_CONDITIONS = ["year", "month", "hour", "TEMP", "PRES", "DEWP", "WSPM"]
_GROUPS_OF_A_TOPIC = 1, 5, 1, 4, 4, 1, 4  # alt, comp, misc, rec, sci, soc, talk


def _standard(a: np.ndarray) -> np.ndarray:
    return (a - a.mean(0)) / (a.std(0) + 1e-9)


def images(name: str) -> Rows:
    """Average each block of 2 × 2 pixels of the training images."""
    train, _ = dbo.data.load(name)
    pooled = np.float32(train.inputs).reshape(-1, 14, 2, 14, 2).mean((2, 4))
    pooled = pooled.reshape(-1, 196) / 255
    return pooled - pooled.mean(0), np.asarray(train.labels)


def posts() -> Rows:
    """Return 400 frequent words of 20 Newsgroups, and the seven topics."""
    texts, groups = zip(*catalog.newsgroups()[1], strict=True)
    words = TfidfVectorizer(max_features=400, stop_words="english", sublinear_tf=True)
    inputs = words.fit_transform([str(t) for part in texts for t in part]).toarray()
    topics = np.repeat(np.arange(7), _GROUPS_OF_A_TOPIC)
    _, labels = np.unique(np.concatenate(groups), return_inverse=True)
    return 3 * (inputs - inputs.mean(0)), topics[labels]


def air() -> Rows:
    """Predict the root of the ozone from other pollutants and from the weather."""
    remotes = [
        downloads.Remote(f"{_AIR}/PRSA_Data_{name}_20130301-20170228.csv", md5)
        for name, md5 in _STATIONS.items()
    ]
    table = pd.concat(map(pd.read_csv, downloads.locate("air", remotes)))
    table = table[[*_POLLUTANTS, *_CONDITIONS, "O3"]].dropna()
    inputs = np.hstack([np.log(table[_POLLUTANTS]), table[_CONDITIONS]])
    return _standard(inputs), _standard(np.sqrt(table["O3"].to_numpy()))


def libsvm(name: str, noise: int = 0) -> Rows:
    """Return a table with two classes, and so many further columns of noise."""
    train, _ = dbo.data.load(name)
    columns = np.random.default_rng(1).normal(size=(len(train.labels), noise))
    inputs = np.hstack([_standard(train.inputs.toarray()), columns])
    return inputs, np.asarray(train.labels)


def sparse_regression() -> Rows:
    """Draw 600 features, each like its neighbors, of which about 50 matter."""
    rng = np.random.default_rng(1)
    inputs = rng.normal(size=(9000, 600))
    for j in range(1, 600):
        inputs[:, j] = 0.6 * inputs[:, j - 1] + 0.8 * inputs[:, j]
    weights = rng.normal(size=600) * (rng.random(600) < 0.08)
    return inputs, _standard(inputs @ weights) + 0.5 * rng.normal(size=9000)
