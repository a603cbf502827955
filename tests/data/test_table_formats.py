"""Tables as people and spreadsheets save them: equal scores, or the column at fault."""

import functools
import gzip
import io

import jax.numpy as jnp
import numpy as np
import optax
import pandas as pd
import pytest
from sklearn.datasets import load_breast_cancer, load_wine

import dbojax as dbo

N = 42
START = pd.Timestamp("2015-01-01")


def trees():
    """A table with dates and text labels."""
    rng = np.random.default_rng(3)
    days = pd.to_timedelta(rng.integers(0, 3000, N), "D")
    label = np.array(["oak", "pine", "birch"])[np.arange(N) % 3]
    height = 5 + 3 * (np.arange(N) % 3) + rng.normal(size=N)
    girth = 1000 + 400 * rng.normal(size=N)
    return pd.DataFrame(
        {
            "planted": START + days,
            "height": height.round(2),
            "girth": girth.round(1),
            "label": label,
        }
    )


def bundled(load, columns):
    frame = load(as_frame=True).frame
    frame = frame.groupby("target").head(N // frame.target.nunique())
    return frame[[*columns, "target"]].rename(columns={"target": "label"})


TABLES = {
    "wine": bundled(load_wine, ["alcohol", "proline", "hue"]),
    "cancer": bundled(load_breast_cancer, ["mean radius", "mean area", "mean texture"]),
    "trees": trees(),
}


def numbers(table):
    """What users write to get numbers: days since a date, and numbers of labels."""
    inputs, labels = table.drop(columns="label"), table["label"]
    if "planted" in inputs:
        days = (inputs["planted"] - START) / np.timedelta64(1, "D")
        inputs = inputs.assign(planted=days)
    if not pd.api.types.is_numeric_dtype(labels):
        labels = np.unique(labels, return_inverse=True)[1]
    return inputs, labels


def scores(name, data):
    """Influence on the first rows of the clean table; the loss scales the inputs."""
    inputs, labels = (np.asarray(part) for part in numbers(TABLES[name]))
    mean, scale = inputs.mean(0, keepdims=True), inputs.std(0, keepdims=True)

    def losses(params, batch):
        logits = (batch[0] - mean) / scale @ params
        return optax.softmax_cross_entropy_with_integer_labels(logits, batch[1])

    def metrics(params):
        return losses(params, (inputs[:2], labels[:2]))

    loss, batches = dbo.weighted(losses), dbo.epochs(data, 14, 3)
    train = dbo.training(loss, optax.sgd(0.1), batches)
    return dbo.influence(train, metrics, jnp.ones(N), jnp.zeros((3, 3)))


def saved(table, **options):
    """A table as the text of a file."""
    return table.to_csv(**{"index": False, "date_format": "%Y-%m-%d"} | options)


def grouped(separator):
    """Write numbers as 1,234.5, or with another separator of the thousands."""

    def write(value):
        return f"{value:,}".replace(",", separator)

    def save(table):
        large = {
            c: table[c].map(write)
            for c in ("proline", "mean area", "girth")
            if c in table
        }
        return saved(table.assign(**large), sep=";")

    return save


def german(table):
    """Write numbers as 1.234,5."""
    text = grouped("'")(table)
    return text.replace(".", ",").replace("'", ".")


def with_lines(start="", end="", separator="\n"):
    """Add lines around a table, or change its line ends."""

    def save(table):
        return start + saved(table).replace("\n", separator) + end

    return save


def encoded(name):
    return lambda table: saved(table).encode(name)


FORMS = {
    # how a file is written, and the options with which a user reads it
    "plain": (saved, {}),
    "semicolons": (functools.partial(saved, sep=";"), {"sep": ";"}),
    "tabs": (functools.partial(saved, sep="\t"), {"sep": "\t"}),
    "bars": (functools.partial(saved, sep="|"), {"sep": "|"}),
    "decimal commas": (
        functools.partial(saved, sep=";", decimal=","),
        {"sep": ";", "decimal": ","},
    ),
    "thousands commas": (grouped(","), {"sep": ";", "thousands": ","}),
    "thousands apostrophes": (grouped("'"), {"sep": ";", "thousands": "'"}),
    "thousands points": (german, {"sep": ";", "thousands": ".", "decimal": ","}),
    "all in quotes": (functools.partial(saved, quoting=1), {}),
    "exponents": (functools.partial(saved, float_format="%.8e"), {}),
    "more digits": (functools.partial(saved, float_format="%.12f"), {}),
    "row numbers": (functools.partial(saved, index=True), {"index_col": 0}),
    "byte-order mark": (encoded("utf-8-sig"), {}),
    "UTF-16": (encoded("utf-16"), {"encoding": "utf-16"}),
    "Latin-1": (encoded("latin-1"), {"encoding": "latin-1"}),
    "compressed": (
        lambda table: gzip.compress(saved(table).encode()),
        {"compression": "gzip"},
    ),
    "Windows": (with_lines(separator="\r\n"), {}),
    "old Mac": (with_lines(separator="\r"), {}),
    "empty rows": (with_lines(separator="\n\n"), {}),
    "a title": (with_lines("Measured values\n\n"), {"skiprows": 2}),
    "the separator for Excel": (with_lines("sep=,\n"), {"skiprows": 1}),
    "comments": (with_lines("# from the lab\n", "# end\n"), {"comment": "#"}),
    "a total": (
        with_lines(end="Total,9,9,9\n"),
        {"skipfooter": 1, "engine": "python"},
    ),
    "spaces": (
        lambda table: saved(table).replace(",", ", "),
        {"skipinitialspace": True},
    ),
    "another order": (lambda table: saved(table[table.columns[::-1]]), {}),
}
DATES = {
    "day first": ("%d/%m/%Y", {"dayfirst": True}),
    "month first": ("%m/%d/%Y", {}),
    "points": ("%d.%m.%Y", {"dayfirst": True}),
    "short years": ("%d.%m.%y", {"date_format": "%d.%m.%y"}),
    "names of months": ("%d %b %Y", {}),
    "no separators": ("%Y%m%d", {"date_format": "%Y%m%d"}),
    "times of day": ("%Y-%m-%d %H:%M:%S", {}),
}


def read(table, content, options):
    """Read a file, with its dates, and put its columns into the order of the table."""
    content = content.encode() if isinstance(content, str) else content
    if "planted" in table:
        options = {"parse_dates": ["planted"]} | options
    return pd.read_csv(io.BytesIO(content), **options)[list(table.columns)]


@pytest.mark.slow
def test_all_forms_have_the_scores_of_the_clean_table(compilations):
    for name, table in TABLES.items():
        wanted = scores(name, numbers(table))
        compilations.clear()
        forms = {
            form: (write(table), options) for form, (write, options) in FORMS.items()
        }
        if "planted" in table:
            for form, (pattern, options) in DATES.items():
                forms[form] = saved(table, date_format=pattern), options
        assert len(forms) >= 20
        for form, (content, options) in forms.items():
            found = scores(name, numbers(read(table, content, options)))
            np.testing.assert_allclose(
                found, wanted, 1e-6, 1e-9, err_msg=f"{name}, {form}"
            )
        assert not compilations  # one program serves all forms


def cell(text, row=4, column=1):
    """Write another text into a cell."""

    def save(table):
        lines = saved(table).splitlines()
        cells = lines[row + 1].split(",")
        cells[column] = text
        lines[row + 1] = ",".join(cells)
        return "\n".join(lines)

    return save


DAMAGED = {
    # files that were read without the options that they need, or have wrong cells
    "decimal commas": (
        functools.partial(saved, sep=";", decimal=","),
        "COLUMN.*`decimal`",
    ),
    "thousands commas": (grouped(","), "COLUMN.*`thousands`"),
    "an empty cell": (cell(""), "COLUMN.*no value in row 4"),
    "n/a": (cell("n/a"), "COLUMN.*no value in row 4"),
    "infinity": (cell("inf"), "COLUMN.*the value inf in row 4"),
    "a dash": (cell("-"), "COLUMN.*'-' in row 4.*`na_values`"),
    "a question mark": (cell("?"), r"COLUMN.*'\?' in row 4"),
    "an error of a spreadsheet": (cell("#DIV/0!"), "COLUMN.*'#DIV/0!' in row 4"),
    "a word before a number": (cell("about 5"), "COLUMN.*'about 5' in row 4"),
    "a unit": (cell("5 cm"), "COLUMN.*'5 cm' in row 4"),
    "a sum below": (with_lines(end=",Sum,,\n"), "COLUMN.*'Sum' in row 42"),
    "wide digits": (cell("５，１"), "COLUMN.*'５，１' in row 4"),
    "a letter for a digit": (cell("1O"), "COLUMN.*'1O' in row 4"),
    "an empty label": (cell("", column=3), "'label'.*no value in row 4"),
    "a label too many": (cell("7", column=3), "holds [37] in row"),
}


@pytest.mark.parametrize("name", TABLES)
def test_damaged_files_are_explained(name):
    table = TABLES[name]
    for form, (write, words) in DAMAGED.items():
        separator = ";" if ";" in write(table) else ","
        options = {"sep": separator, "keep_default_na": True}
        damaged = read(table, write(table), options)
        if form in ("an empty label", "a sum below") and name == "trees":
            continue  # `np.unique` refuses to sort a missing text
        words = words.replace("COLUMN", f"'{table.columns[1]}'")
        if "commas" in form:
            words = words.replace(f"'{table.columns[1]}'", "'[a-z ]+'")
        with pytest.raises(ValueError, match=words):
            scores(name, numbers(damaged))


def test_dates_as_text_or_as_dates_are_explained():
    table = TABLES["trees"]
    labels = np.unique(table["label"], return_inverse=True)[1]
    for pattern in ("%Y-%m-%d", "%d.%m.%Y", "%d %b %Y"):
        text = table["planted"].dt.strftime(pattern)
        with pytest.raises(ValueError, match=r"'planted' of .* in row 0"):
            scores("trees", (table[["height", "girth"]].assign(planted=text), labels))
    with pytest.raises(ValueError, match=r"'planted' of .* holds dates\. Convert"):
        scores("trees", (table.drop(columns="label"), labels))
