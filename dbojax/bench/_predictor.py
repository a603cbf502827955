"""The models that a benchmark has fitted to a table, and their file."""

import dataclasses
import io
import json
import os
import zipfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from dbojax._helpers import _check, _warnings
from dbojax._helpers._text import for_terminal
from dbojax.data import _spellings
from dbojax.data._columns import Column
from dbojax.data._encoder import Encoder
from dbojax.data._scaling import Scaling

# NumPy arrays by "experiment/seed/name" and "experiment/seed/method/number", where all
# three are numbers, and the JSON text "about" with their names and the table's columns.
FILE, _FORMAT = "models.npz", 3


class Split(NamedTuple):
    """What the rows of one seed determine."""

    shift: np.ndarray  # of the features
    width: np.ndarray
    target: np.ndarray  # mean and standard deviation of a real-valued one
    test_lines: np.ndarray


class Fitted(NamedTuple):
    """The models of one experiment."""

    encoder: Encoder
    classes: Sequence[str]
    nodes: int
    splits: Sequence[Split]  # by seed
    # By method and seed: kernel and bias of each layer, with a row for each node. All
    # layers but the last end in a ReLU.
    layers: Mapping[str, Sequence[Sequence[np.ndarray]]]


def dumps(experiments: Mapping[str, Fitted]) -> bytes:
    """Return the content of the file for the models of these titles."""
    about, arrays = {}, {}
    for number, (title, fitted) in enumerate(experiments.items()):
        about[title] = {
            "encoder": fitted.encoder,
            "classes": fitted.classes,
            "nodes": fitted.nodes,
            "seeds": len(fitted.splits),
            "methods": {name: len(each[0]) for name, each in fitted.layers.items()},
        }
        for seed, split in enumerate(fitted.splits):
            arrays |= {f"{number}/{seed}/{k}": v for k, v in split._asdict().items()}
            for method, seeds in enumerate(fitted.layers.values()):
                for k, rows in enumerate(seeds[seed]):
                    rows = rows[:1] if (rows == rows[:1]).all() else rows
                    arrays[f"{number}/{seed}/{method}/{k}"] = rows
    text = json.dumps({"format": _FORMAT, "experiments": about}).encode()
    np.savez(buffer := io.BytesIO(), about=np.frombuffer(text, "u1"), **arrays)
    return buffer.getvalue()


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class Predictor:
    """A model that ``dbojax bench`` has fitted to a table.

    In new rows, a blank line is no row, except in a table of one column. An ambiguous
    cell is read as the other cells of its column require, or else as the other columns
    show, or else as in the training file. The same holds for a ``test=`` table.

    The other columns decide only if their spelling differs from the training file's.
    A warning or an error names the cell if they contradict each other, or if neither
    file shows a spelling. A warning also names it if its column held only integers in
    training, and the other reading is nearer to their median.
    """

    classes: Sequence[str]  # as the table spells them; none for a real-valued target
    _encoder: Encoder
    _split: Split
    _layers: Sequence[np.ndarray]
    _format: int = _FORMAT  # before 3, a duration was a count of an unrecorded unit

    @classmethod
    def load(
        cls,
        directory: str | os.PathLike,
        method: str | None = None,
        seed: int = 0,
        *,
        node: int | None = None,
        experiment: str | None = None,
    ) -> Predictor:
        """Load a model from ``models.npz``. Nothing is unpickled or executed.

        Args:
            directory: the benchmark's ``out``.
            method: its name in the experiment; by default the first one.
            seed: of the run, and of its split of the rows.
            node: whose model it is; by default the mean of the nodes' models. With a
                server, all nodes hold that one.
            experiment: its title in ``results.csv``, if the directory has several.

        Raises:
            ValueError: if there is no such model, or if its run diverged.
        """
        path = Path(directory).expanduser() / FILE
        _check.that(
            path.is_file(),
            f"There is no {path}. `dbojax bench` writes it for a table and the tasks "
            "coefficients, cleaning, representation and classification, with a linear "
            "model or an MLP, and without `features` and `decoys`.",
        )
        try:
            with np.load(path, allow_pickle=False) as arrays:
                return cls._read(arrays, experiment, method, seed, node)
        except (KeyError, EOFError, zipfile.BadZipFile) as error:
            raise ValueError(f"{path} is damaged. Run the benchmark again.") from error

    @classmethod
    def _read(
        cls,
        arrays: Any,
        title: str | None,
        name: str | None,
        seed: int,
        node: int | None,
    ) -> Predictor:
        about = json.loads(arrays["about"].tobytes())
        _check.that(about["format"] in (1, 2, _FORMAT), f"{FILE} needs a later dbojax.")
        titles = list(about["experiments"])
        title = titles[0] if title is None and len(titles) == 1 else title
        prefix = f"{_place(title, titles, 'experiment')}"
        own = about["experiments"][title]
        prefix += f"/{_place(seed, list(range(own['seeds'])), 'seed')}"
        names = list(own["methods"])
        method = 0 if name is None else _place(name, names, "method")
        count = own["methods"][names[method]]
        layers = [arrays[f"{prefix}/{method}/{k}"] for k in range(count)]
        _check.that(
            all(np.isfinite(rows).all() for rows in layers),
            f"Seed {seed} of {names[method]} diverged. Choose another one.",
        )
        if node is None:
            layers = [rows.mean(0, float) for rows in layers]
        else:
            _place(node, list(range(own["nodes"])), "node")
            layers = [rows[min(node, len(rows) - 1)] for rows in layers]
        encoder = Encoder(*own["encoder"])
        columns = {name: Column(*fields) for name, fields in encoder.columns.items()}
        split = Split(*(arrays[f"{prefix}/{field}"] for field in Split._fields))
        return cls(
            own["classes"],
            encoder._replace(columns=columns),
            split,
            layers,
            about["format"],
        )

    @property
    def test_lines(self) -> np.ndarray:
        """The lines of the table that this seed held out; none with a test file."""
        return self._split.test_lines

    def predict(
        self, path: str | os.PathLike | Any, *, encoding: str | None = None
    ) -> np.ndarray:
        """Return the name of a class, or a number in the target's units, for each row.

        Gaps and new categories are treated as in the training table, and a warning
        counts them. A row of empty cells gets a value, too. An ambiguous cell, such as
        ``1.073`` or ``02/03/2024``, follows the training file, unless the new rows show
        another spelling. If that leaves a doubt, a warning names the cell.

        Args:
            path: a file or a pandas ``DataFrame`` with the columns that gave features,
                in any order.
            encoding: of a file that is not UTF-8, e.g. ``"cp1252"``.

        Raises:
            ValueError: if a column is missing, or if a cell cannot be read.
        """
        encoder = self._encoder
        table = encoder.read(path, encoding)
        durations = [
            name
            for name, column in encoder.columns.items()
            if column.kind == "number" and table.has_durations(name)
        ]
        _check.that(
            self._format > 2 or not durations,
            f"This model does not record the unit of the durations {durations}. Run "
            "the benchmark again to fit a new one.",
        )
        notes = list(table.notes)
        own = _spellings.of_new_rows(table, encoder.columns, encoder.spellings, notes)
        rows = encoder.encode(table, own, notes, is_fixed=True)
        if notes:
            _warnings.warn(for_terminal(" ".join(notes)))
        outputs = Scaling(self._split.shift, self._split.width)(rows)
        for k in range(0, len(self._layers), 2):
            kernel, bias = self._layers[k : k + 2]
            outputs = (np.maximum(outputs, 0) if k else outputs) @ kernel + bias
        if self.classes:
            return np.array(self.classes, object)[outputs.argmax(1)]
        mean, deviation = self._split.target
        return mean + deviation * outputs[:, 0]

    def __repr__(self) -> str:
        return f"Predictor({self._encoder.label!r} of {self._encoder.file!r})"


def _place(value: Any, choices: list[Any], name: str) -> int:
    message = f"`{name}` must be one of {choices[:20]}, got {value!r}."
    _check.that(value in choices, message)
    return choices.index(value)
