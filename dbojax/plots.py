"""Learning curves from histories: medians, with bands over seeds."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from dbojax._helpers._columns import LOSSES, column
from dbojax._helpers._text import for_figure

__all__ = ["curves", "panels"]

Columns = Mapping[str, np.ndarray]

_COSTS = "message_bytes", "seconds", "step"
_LABELS = {
    "step": "step",
    "rounds": "communication rounds",
    "message_bytes": "sent over one link (MB)",
    "down_bytes": "received from the server (MB)",
    "total_bytes": "sent over all links (MB)",
    "seconds": "time (s)",
    "gradients": "gradients per node",
    "products": "Hessian-vector products per node",
    "hyperobjective": "upper loss at y*(x)",
    "upper": "upper loss",
    "hypergrad_norm": "norm of the hypergradient",
    "consensus_x": "consensus error of x",
    "consensus_y": "consensus error of y",
    "consensus_z": "consensus error of z",
    "test_accuracy": "test accuracy",
}

# Colors of Okabe and Ito (2008), safe for color-blind readers. Black is
# left out, since it cannot be seen on dark pages.
_COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#F0E442")
_DASHES = ("-", "--", ":", "-.")


def curves(
    histories: Columns | Mapping[str, Columns | Sequence[Columns]],
    x: str = "total_bytes",
    y: str = "hyperobjective",
    *,
    ax: Any = None,
    logx: bool = False,
    logy: bool = True,
) -> Any:
    """Plot one column of histories against another.

    A column with an axis of runs, or a list of histories under one label, is drawn as
    its median, with a band from the smallest to the largest value. Rows without a value
    are skipped. A run that diverges to NaN is ignored from there on. Labels are drawn
    verbatim; for mathtext, pass your own to ``ax.legend``.

    Args:
        histories: one history, or histories (or lists of them) by label.
        x: column of the x axis.
        y: column of the y axis. ``"upper"`` replaces ``"hyperobjective"``
            if a history lacks it. Both axes show bytes in MB (10⁶ bytes).
        ax: matplotlib axes; by default those of a new figure.
        logx: whether the x axis is logarithmic.
        logy: whether the y axis is logarithmic.

    Returns:
        The axes; ``ax.figure.savefig("curves.png")`` writes a file.

    Examples:
        >>> history = {"total_bytes": np.array([1e6, 2e6]), "upper": np.array([2, 1])}
        >>> ax = curves({"ours": history})
        >>> ax.lines[0].get_xdata().tolist(), ax.get_xlabel()
        ([1.0, 2.0], 'sent over all links (MB)')
        >>> import matplotlib.pyplot as plt
        >>> plt.close(ax.figure)
    """
    groups = _groups(histories)
    every = [history for group in groups.values() for history in group]
    if y == "hyperobjective" and not all(y in history for history in every):
        y = "upper"
    lines = {label: _line(group, x, y) for label, group in groups.items()}
    ax = _subplots()[1] if ax is None else ax
    for number, (label, line) in enumerate(lines.items()):
        marker = {"marker": "o" if len(line[0]) == 1 else None}
        band(ax, *line, for_figure(label), line_style(number) | marker)
    if logx:
        ax.set_xscale("log", nonpositive="mask")  # skips rows before the first message
    else:
        ax.set_xscale("linear")
    if logy:
        ax.set_yscale("log", nonpositive="mask")  # a zero would draw a vertical line
    else:
        ax.set_yscale("linear")
    ax.set_xlabel(for_figure(_LABELS.get(x, x.replace("_", " "))))
    ax.set_ylabel(for_figure(_LABELS.get(y, y.replace("_", " "))))
    for axis in (ax.xaxis, ax.yaxis):
        low, high = axis.get_view_interval()
        if axis.get_scale() == "log" and high < 10 * low:  # 0.5 instead of 5 x 10^-1
            axis.set_major_formatter("{x:g}")
            axis.set_minor_formatter("{x:g}")
    if any(groups):
        ax.legend(frameon=False)
    return ax


def panels(
    histories: Columns | Mapping[str, Columns | Sequence[Columns]],
    xs: Sequence[str] = _COSTS,
    y: str = "test_accuracy",
    *,
    target: float | None = None,
    logx: bool = True,
    limits: tuple[float, float] | None = None,
) -> list[Any]:
    """Plot one column against several others, side by side.

    Args:
        histories: one history, or histories by label, as for :func:`curves`.
        xs: columns of the x axes, one panel each. Of the default ones, those that the
            first history lacks are left out.
        y: column of the common y axis. The loss replaces ``"test_accuracy"`` if the
            first history lacks it.
        target: height of a horizontal reference line.
        logx: whether the x axes are logarithmic.
        limits: limits of the shared y axis.

    Returns:
        The axes, from left to right.

    Examples:
        >>> history = {name: np.array([1.0, 2.0]) for name in ("step", "seconds", "a")}
        >>> axes = panels({"ours": history}, xs=("step", "seconds"), y="a", target=1.5)
        >>> [ax.get_xlabel() for ax in axes], len(axes[0].lines)
        (['step', 'time (s)'], 2)
        >>> import matplotlib.pyplot as plt
        >>> plt.close(axes[0].figure)
    """
    first = next((h for group in _groups(histories).values() for h in group), {})
    if xs is _COSTS:
        xs = [x for x in xs if x in first] or xs
    if y == "test_accuracy" and y not in first:
        y = next((name for name in LOSSES if name in first), y)
    size = (4.2 * len(xs), 4.0)
    _, axes = _subplots(1, len(xs), figsize=size, sharey=True, squeeze=False)
    for ax, x in zip(axes[0], xs, strict=True):
        curves(histories, x, y, ax=ax, logx=logx, logy=False)
        if target is not None:
            ax.axhline(target, color="0.5", linestyle=":", linewidth=1)
        if limits is not None:
            ax.set_ylim(*limits)
        if ax is not axes[0, 0]:
            ax.set_ylabel("")
            if (legend := ax.get_legend()) is not None:
                legend.remove()
    return list(axes[0])


def _subplots(*shape, **more):
    try:
        import matplotlib.pyplot as plt
    except ImportError as error:
        error.add_note('Plots need matplotlib: `pip install "dbojax[plots]"`.')
        raise
    return plt.subplots(*shape, layout="constrained", **more)


def _groups(histories) -> dict[str, list[Columns]]:
    if all(isinstance(value, np.ndarray) for value in histories.values()):
        return {"": [histories]}
    return {
        label: [group] if isinstance(group, Mapping) else list(group)
        for label, group in histories.items()
    }


def _line(group: list[Columns], x: str, y: str):
    """Return x values, and the median, smallest and largest y values."""
    pairs = [_pair(history, x, y) for history in group]
    if x == "step" and not all(np.array_equal(xs, pairs[0][0]) for xs, _ in pairs):
        raise ValueError("Runs of one label must have values at the same steps.")
    xs = np.median([xs for xs, _ in pairs], axis=0)
    runs = np.concatenate([ys for _, ys in pairs], axis=1)
    return xs, np.nanmedian(runs, 1), np.nanmin(runs, 1), np.nanmax(runs, 1)


def _pair(history: Columns, x: str, y: str):
    x_scale, y_scale = (1e-6 if name.endswith("_bytes") else 1.0 for name in (x, y))
    ys = column(history, y).reshape(len(history[y]), -1) * y_scale
    rows = ~np.isnan(ys).all(axis=1)
    if not rows.any():
        raise ValueError(f"Column {y!r} must hold a number; got NaN in every row.")
    xs = np.median(column(history, x).reshape(len(ys), -1), axis=1)  # over runs
    return xs[rows] * x_scale, ys[rows]


def line_style(number: int) -> dict[str, Any]:
    """Return the color and the dashes of a figure's line."""
    dash = _DASHES[number // len(_COLOURS) % len(_DASHES)]
    return {"color": _COLOURS[number % len(_COLOURS)], "linestyle": dash}


def band(
    ax: Any, xs: Any, median: Any, low: Any, high: Any, label: str, style: dict
) -> None:
    """Draw a line, and a band around it where the runs differ."""
    ax.plot(xs, median, label=label or None, **style)
    if (low != high).any():
        ax.fill_between(xs, low, high, color=style["color"], alpha=0.2, linewidth=0)
