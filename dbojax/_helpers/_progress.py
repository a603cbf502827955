"""The progress bar of all long computations, and a figure that is redrawn."""

import contextlib
import io
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any

import jax
import tqdm

from dbojax._helpers._text import for_terminal

_LINE = "{desc}{n_fmt}/{total_fmt} {unit}s [{elapsed}<{remaining}{postfix}]"
_TICK = 1.0  # seconds


def in_notebook() -> bool:
    """Return whether this process is the kernel of a notebook."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return hasattr(shell, "kernel")


def bar(
    total: int,
    shown: bool = True,
    initial: int = 0,
    unit: str = "step",
    leave: bool = True,
    **options: Any,
) -> Any:
    """Return a tqdm bar, which only the first process shows.

    A log file gets a line every half minute, instead of a bar that is drawn again.
    """
    if not shown or jax.process_index():
        return tqdm.tqdm(total=total, initial=initial, disable=True)
    from tqdm import auto  # warns in a notebook without ipywidgets

    options |= {"initial": initial, "unit": unit, "leave": leave}
    if sys.stderr.isatty() or "ipykernel" in sys.modules:
        return auto.tqdm(total=total, **options)
    options.setdefault("bar_format", _LINE)
    return _Lines(total=total, mininterval=30, **options)


def status(text: str, shown: bool = True) -> contextlib.AbstractContextManager:
    """Return a context that shows what is being done, and for how long."""
    desc, line = for_terminal(text), "{desc} [{elapsed}] "
    return ticking(bar(0, shown, leave=False, desc=desc, bar_format=line))


@contextlib.contextmanager
def ticking(bar: Any) -> Iterator[Any]:
    """Redraw a bar each second, also while XLA compiles, and close it at the end.

    A log file gets a line every 5 s at first, and every 30 s after half an hour.
    """
    ended, begin = threading.Event(), time.monotonic()

    def pause() -> float:
        in_log = min(max((time.monotonic() - begin) / 60, 5), 30)
        return in_log if isinstance(bar, _Lines) else _TICK

    def tick() -> None:
        while not (bar.disable or ended.wait(pause())):
            bar.refresh()

    thread = threading.Thread(target=tick, daemon=True)
    with bar:
        thread.start()
        try:
            yield bar
        finally:
            ended.set()
            thread.join(1)  # after Ctrl-C, this thread may still hold tqdm's lock


def compiling(bar: Any) -> None:
    """Say that a program is being compiled, until the bar is drawn again."""
    bar.set_postfix_str("compiling")
    bar.set_postfix_str("", refresh=False)


class _Lines(tqdm.tqdm):
    """Progress as lines of text."""

    monitor_interval = 0  # its thread would shorten the interval

    def display(self, msg: str | None = None, pos: int | None = None) -> None:
        if msg is None:
            print(self, file=self.fp, flush=True)

    def close(self) -> None:
        if not self.disable and self.leave:
            self.display()
        self.leave = False
        super().close()


class LiveFigure:
    """One output of a notebook's cell, which later drawings replace."""

    def __init__(self) -> None:
        self._output: Any = None
        self._due = 0.0

    @property
    def is_shown(self) -> bool:
        """True once anything was drawn."""
        return self._output is not None

    def show(self, draw: Callable[[Any], Any], is_last: bool) -> None:
        """Draw on new axes, then pause nine times as long, and at most 5 s."""
        if (begin := time.monotonic()) < self._due and not is_last:
            return
        from IPython import display
        from matplotlib.figure import Figure  # pyplot would show it a second time

        figure, png = Figure((6, 3.2), layout="constrained"), io.BytesIO()
        draw(figure.subplots())
        figure.savefig(png, format="png", dpi=100)
        self._output = self._output or display.DisplayHandle()
        send = self._output.update if self._due else self._output.display
        send(display.Image(png.getvalue()))
        end = time.monotonic()
        self._due = end + min(9 * (end - begin), 5)  # the first drawing is slow
