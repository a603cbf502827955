"""The results of a benchmark."""

import dataclasses
from typing import Any

from dbojax._helpers import _check
from dbojax.bench import report
from dbojax.bench._outcomes import (
    Tables,
)


@dataclasses.dataclass(frozen=True, repr=False)
class Results(Tables):
    """The comparisons of a benchmark, and the versions and devices that made them.

    A notebook shows its tables, and ``print`` those of the terminal.

    - The default *goal* is the hardest of three scores: 98 % of the best accuracy or
      progress, 90 % of the gain over the best constant prediction, and 90 % of what x
      gains. Both gains are those of the best row's median seed. That of x counts from a
      control or, with ``true_scores``, from the first x with its lower level solved.
      If no second method reaches that goal, the next best row sets it. There is no
      default goal if the constant would meet it. The values of a sweep share one goal,
      but each has its own best row.
    - The *best constant prediction* is the largest class or the mean target of each
      seed's test rows. It is unknown for ``few_shot`` and for your own tasks.
    - *MB to* is the cost of the median seed, or of the slower of two middle ones. It
      says "in passing" if no seed ends at the goal. Its header has the goal with enough
      digits to be true of all rows. The cost is that of an evaluation, and so an upper
      bound.
    - A gain over a frozen x counts if it exceeds two standard errors, and 0.1 % of the
      row's progress. Otherwise the row is *not clearly better*.
    - If a method communicates at random, its costs are the medians of the seeds. Notes
      give the range of their bytes, and the share of a budget that a seed exceeded.
    - A row *still improves* if the last quarter of its runs made over 2 % of their
      progress, beyond the best of the third quarter. If the row beats the score without
      a learned x, progress counts from that score, and otherwise from the better of its
      start and the constant.
    - A seed has *collapsed* if it improves on the untrained model or the constant by
      less than 2 %. *Balanced* accuracy is the mean of the classes' accuracies. It is
      shown if a class has fewer than half the rows of an average class.
    - The *simple baseline* is chosen by the validation loss. That of ``coefficients``
      is shown beside a gain, and for your own files. The others pool all nodes' data,
      and are left out if rows × features × classes exceeds 10⁷. In ``cleaning``, a
      quarter of the validation rows chooses its regularization.
    - *Rounds* and *oracle calls* are shown if the rows differ in them. *Seconds*
      exclude compilation and the network. *Gain* is unrelated to
      ``dbo.optimality(...).gain``.
    - A second table has the score of the tuning, and the chosen step sizes. Notes mark
      a row that ends no better than its start, to 0.1 %, than the constant, or than its
      control. They also mark a search that was cut short, or that gained nothing over
      its smallest upper step size.
    - ``results.csv`` has no row for the start of a run; ``untrained.csv`` holds those.
    - In ``tuning.csv``, ``validation_loss`` holds what ``tuned_by`` names, such as
      ``1 - val_accuracy``. If that is a norm, ``trial_true_loss`` has F. Its ``seed``
      counts the seeds of the tuning from 0; they differ from those of ``results.csv``.
    - ``experiment.toml`` also lists defaults that a task of your own does not read,
      such as ``data`` and ``partition``.
    - In ``results.csv``, ``total_megabytes`` is the tables' *MB*. The column
      ``megabytes``, which is the default of ``Outcome.cost_to``, counts only what one
      node sends over one link. Of clients, that is the mean one if the task has a
      network that they cut, and otherwise the largest.
    """

    def to_frame(self) -> Any:
        """Return the rows of ``results.csv`` as a pandas DataFrame."""
        return _check.require("pandas", "`to_frame`", "bench").DataFrame(self.rows())

    def to_latex(self) -> str:
        """Return the tables of ``summary.tex``, with labels such as ``tab:ridge-1``.

        A caption has at most 60 words. A paragraph after the table has the rest.
        """
        return report.as_latex(self)

    def figure(self, name: str = "curves") -> Any:
        """Draw the figure ``"curves"``, ``"sweep"``, ``"systems"`` or ``"tuning"``."""
        return report.figure(self, name)

    def __str__(self) -> str:
        return report.as_text(self)

    __repr__ = __str__

    def _repr_html_(self) -> str:
        return report.as_html(self)
