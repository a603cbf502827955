"""The data sets of the suite: seeded draws from their publishers' files.

The published files come from `$DBOJAX_DATA`, or are downloaded. The draws are kept in
the package's cache.
"""

import collections
import io
import json
import tarfile
import warnings
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from sklearn.feature_extraction.text import TfidfVectorizer

from dbojax.bench import directory
from dbojax.data import catalog, downloads
from dbojax.data.downloads import Remote
from dbojax.data.formats import Labeled

DEVELOPMENT = "digits", "fashion", "letter", "clinc"
# Statlog's Landsat images, and the prices of ggplot2's diamonds. Run them only with
# final defaults. Once one of them has shaped a default, replace it by a new set.
CONFIRMATION = "satellite", "diamonds"
ROWS = 2000  # for training, and as many for the test
WORDS = 196  # as many as Fashion has pixels

_CLINC = (
    "https://raw.githubusercontent.com/clinc/oos-eval/"
    "828f8093932c8fe6ca7936c3d2e52903b1c523de/data"
)
_CRAN = "https://cran.r-project.org/src/contrib/Archive"
SOURCES = {
    "queries": Remote(
        f"{_CLINC}/data_full.json",
        sha256="36923c3705a59e08fe9c3883d8bc2dd966ef93e22cb78ac41171782a698d56e0",
    ),
    "domains": Remote(
        f"{_CLINC}/domains.json",
        sha256="b947b579d3b8e74b06f93b01083d8efaff2888b43a3e362533bd88a6e1211b3a",
    ),
    "mlbench": Remote(
        f"{_CRAN}/mlbench/mlbench_2.1-3.tar.gz",
        sha256="b1f92be633243185ab86e880a1e1ac5a4dd3c535d01ebd187a4872d0a8c6f194",
    ),
    "ggplot2": Remote(
        f"{_CRAN}/ggplot2/ggplot2_3.4.2.tar.gz",
        sha256="70230aa70a2c6f844fc41dd93e5f62af6859dfed390026ae58f223637e5283ca",
    ),
}
_TABLES = {  # the R package, its table, and the column to predict
    "letter": ("mlbench", "LetterRecognition", "lettr"),
    "satellite": ("mlbench", "Satellite", "classes"),
    "diamonds": ("ggplot2", "diamonds", "price"),
}


def fields(name: str) -> dict[str, Any]:
    """Return the fields of an experiment on a set, which the first call draws."""
    if name == "digits":
        return {}
    drawn = downloads.cache() / "suite" / "drawn"
    drawn.mkdir(parents=True, exist_ok=True)
    if name in _TABLES:
        train, test = drawn / f"{name}.csv", drawn / f"{name}_test.csv"
        if not (train.exists() and test.exists()):
            for file, rows in zip((train, test), _table(name), strict=True):
                directory.replace(file, rows.to_csv(index=False).encode())
        return {"data": str(train), "test": str(test), "label": "label"}
    file = drawn / f"{name}.npz"
    if not file.exists():
        draw = {"fashion": _fashion, "clinc": _clinc}[name]
        directory.replace(file, _npz(draw()))
    return {"data": str(file)}


def _fashion() -> list[Labeled]:
    """Draw images, and average each block of 2 × 2 pixels."""
    _, parts = catalog.NAMED["fashion_mnist"]()
    pooled = []
    for images, labels in map(_balanced, parts):
        means = images.reshape(-1, 14, 2, 14, 2).mean((2, 4))
        pooled.append(Labeled(means.reshape(len(labels), -1), labels))
    return pooled


def _clinc() -> list[Labeled]:
    """Draw queries with their domains; the training queries set the vocabulary."""
    queries = json.loads(_published("queries").read_bytes())
    domains = json.loads(_published("domains").read_bytes())
    label_of = {
        intent: label
        for label, domain in enumerate(sorted(domains))
        for intent in domains[domain]
    }

    def draw(part: str) -> Labeled:
        texts = np.array([text for text, _ in queries[part]])
        labels = np.array([label_of[intent] for _, intent in queries[part]])
        return _balanced(Labeled(texts, labels))

    train, test = draw("train"), draw("test")
    # `max_features` would break ties by a sort that depends on the processor.
    words = TfidfVectorizer().build_analyzer()(" ".join(train.inputs))
    frequent = sorted(word for word, _ in collections.Counter(words).most_common(WORDS))
    tfidf = TfidfVectorizer(vocabulary=frequent).fit(train.inputs)
    return [
        Labeled(tfidf.transform(texts).toarray(), labels)
        for texts, labels in (train, test)
    ]


def _table(name: str) -> list[pd.DataFrame]:
    """Draw disjoint training and test rows from a table of an R package."""
    import rdata  # which the digits do not need

    package, title, label = _TABLES[name]
    with tarfile.open(_published(package)) as archive, warnings.catch_warnings():
        warnings.filterwarnings("ignore", 'Missing constructor for R class "tbl')
        file = archive.extractfile(f"{package}/data/{title}.rda")
        table = rdata.read_rda(file, default_encoding="ascii")[title]
    rows = table.rename(columns={label: "label"}).iloc[_shuffled(len(table))]
    return [rows.iloc[:ROWS], rows.iloc[ROWS : 2 * ROWS]]


def _published(source: str) -> Path:
    [path] = downloads.locate("suite", [SOURCES[source]])
    return path


def _balanced(part: Labeled) -> Labeled:
    """Draw equally many rows of each class."""
    order, classes = _shuffled(len(part.labels)), np.unique(part.labels)
    count = ROWS // len(classes)
    rows = np.concatenate([order[part.labels[order] == k][:count] for k in classes])
    return Labeled(part.inputs[rows], part.labels[rows])


def _shuffled(count: int) -> np.ndarray:
    # Unlike `default_rng`, this stream is the same in every version of NumPy.
    return np.random.RandomState(0).permutation(count)


def _npz(parts: list[Labeled]) -> bytes:
    arrays, file = {}, io.BytesIO()
    for name, (inputs, labels) in zip(("train", "test"), parts, strict=True):
        arrays[f"x_{name}"] = inputs.astype(np.float32)
        arrays[f"y_{name}"] = labels.astype(np.int64)
    np.savez_compressed(file, **arrays)
    return file.getvalue()
