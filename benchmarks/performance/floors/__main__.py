"""Time compressed steps beside their floor, plain JAX and PyTorch.

    python -m benchmarks.performance.floors   # 100 000 parameters
    python -m benchmarks.performance.floors --hidden 1280   # a million

The floor of a step is its gradients, and one read and write of each array of its state.
The programs of a row take turns on one core, and ratios are taken within a turn. The
column of PyTorch needs `pip install torch`, and is measured on a CPU only;
`benchmarks.performance.gpu` has these rows for a GPU.
"""

import argparse
import importlib.util
from typing import NamedTuple

import jax
import numpy as np

import dbojax as dbo
from benchmarks.common.report import header, quartiles, table
from benchmarks.common.timing import Loop, called, in_turns, prepare
from benchmarks.performance.floors import ours, plain
from benchmarks.performance.floors import work as w

K = dbo.compressors
TOLERANCE = 0.05  # relative; rounding may flip a few codes of a message


class Row(NamedTuple):
    """A method with a compressor."""

    method: str
    compressor: dbo.Compressor | None  # None: the method's own
    in_torch: str | None  # the name of the compressor in `pytorch`


ROWS = {
    "C²DFB, top 20 %": Row("c2dfb", K.top_k(0.2), "top_k"),
    "C²DFB, qsgd": Row("c2dfb", K.scaled(K.qsgd(7)), None),
    "C²DFB, sign": Row("c2dfb", K.sign(), "sign"),
    "CD-Adam, top 20 %": Row("cd_adam", K.top_k(0.2), "top_k"),
    "CD-Adam, sign": Row("cd_adam", K.sign(), "sign"),
    "EF-SOBA, rand-k 10 %": Row("ef_soba", K.random_k(0.1), None),
    "CD-Adam+": Row("cd_adam_plus", None, None),
    "EF-SOBA+": Row("ef_soba_plus", None, None),
}


def timer(step, state, batch):
    """Return a timer of one step in a compiled loop."""

    def body(carry, i):
        state, batch = carry
        return step(jax.random.fold_in(jax.random.key(0), i), state, batch), batch

    return Loop(body, (state, batch))


def check(label, work, program, others):
    """Stop unless all rivals move y as dbojax does in their first step."""

    def first_step(program):
        key = jax.random.key(0)
        return program.y(jax.jit(program.step)(key, program.state, work.batch))

    wanted = first_step(program)
    move = np.linalg.norm(wanted - program.y(program.state))
    for name, other in others.items():
        got = other().numpy() if callable(other) else first_step(other)
        if (gap := np.linalg.norm(got - wanted) / move) > TOLERANCE:
            raise SystemExit(
                f"{label}: {name} is {gap:.0%} of a step away from dbojax."
            )


def step_row(label, work, turns):
    """Return the time of a step in floors, for dbojax and its baselines."""
    method, compressor, in_torch = ROWS[label]
    on_cpu = jax.default_backend() == "cpu"
    program, others = getattr(ours, method)(work, compressor), {}
    if hasattr(plain, method):
        others["plain JAX"] = getattr(plain, method)(work, compressor)
    if in_torch and on_cpu and importlib.util.find_spec("torch"):
        from benchmarks.performance.floors import pytorch

        others["PyTorch"] = getattr(pytorch, method)(work, getattr(pytorch, in_torch))
    if in_torch:  # the other compressors are random
        check(label, work, program, others)
    timers = {"floor": timer(*getattr(ours, f"{method}_floor")(work), work.batch)}
    for name, each in {"dbojax": program, **others}.items():
        timers[name] = called(each) if callable(each) else timer(*each[:2], work.batch)
    seconds = in_turns(timers, turns)
    floors = {name: seconds[name] / seconds["floor"] for name in seconds}
    row = {"step": label, "floor, ms": f"{1e3 * np.median(seconds['floor']):.1f}"}
    for name in ("dbojax", "plain JAX", "PyTorch"):
        row[name] = quartiles(floors[name], 2) if name in floors else ""
    return row


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--hidden", type=int, default=128, help="units of the MLP")
    parser.add_argument("--turns", type=int, default=7)
    options = parser.parse_args()
    prepare()
    work = w.work(options.hidden)
    rows = [step_row(label, work, options.turns) for label in ROWS]
    size = sum(leaf.size for leaf in work.y)
    stamp = f"{size} parameters, one core, median and quartiles. {header()}."
    print(*table(rows), "", stamp, sep="\n")


if __name__ == "__main__":
    main()
