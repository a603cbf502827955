"""Low-bandwidth training: test loss over bytes for DiLoCo and its relatives.

    # the methods that have stored rates
    python -m benchmarks.applications.diloco
    # search the rates again, and store them
    python -m benchmarks.applications.diloco --tune
    # for one method
    python -m benchmarks.applications.diloco --tune --only "DiLoCo, H = 10"

Eight workers train a transformer on different parts of Python's standard library. Every
method gets the same budget of tuning: three learning rates with one seed, and the best
of them with a second seed. `results/lowcomm.json` keeps the results of all methods, for
the table and the plot.
"""

import argparse
import functools
import json
import time
from pathlib import Path
from typing import NamedTuple

import jax
import matplotlib
import numpy as np
import optax

from benchmarks.common.report import header, insert, table

matplotlib.use("Agg")

import matplotlib.pyplot as plt

import dbojax as dbo
from dbojax.tasks import _characters as text

WORKERS, BATCH, STEPS, WARM, SEEDS = 8, 4, 400, 20, 2
MODEL = {"layers": 2, "width": 64}
RESULTS = Path(__file__).parents[1] / "results"
ch, co = dbo.channels, dbo.compressors


def adamw(rate, shape):
    """Return AdamW; ``shape`` is the schedule of a rate that is 1 at its largest."""
    return optax.adamw(lambda t: rate * shape(t), b2=0.99, weight_decay=0.1)


def muon(rate, shape, momentum=0.95):
    """Return Muon for the matrices of the layers, and Adam for the rest."""
    return optax.contrib.muon(
        lambda t: rate * shape(t),
        beta=momentum,
        adam_learning_rate=lambda t: 0.02 * shape(t),
        weight_decay=0.1,
        muon_weight_dimension_numbers=text.matrices,
    )


quick_muon = functools.partial(muon, momentum=0.9)
RATES = {
    adamw: (0.002, 0.005, 0.01),
    muon: (0.01, 0.02, 0.04),
    quick_muon: (0.01, 0.02, 0.04),
}


class Method(NamedTuple):
    """Settings of `dbo.optim.local_updates`."""

    inner: callable
    every: int = 1
    outer: optax.GradientTransformation | None = None  # None: average the gradients
    message: dbo.Compressor | None = None  # None: send everything
    answer: dbo.Compressor | None = None  # of the server, likewise
    per_sender: bool = True
    keep_unsent: float = 0.0


def largest(kept):
    """Send the largest entries of every 4096, in two bits each."""
    top = co.chunked_top_k(kept / 4096, chunk=4096)
    return co.composed(top, co.codebook(bits=2))


def nesterov(momentum):
    return optax.sgd(0.7, momentum=momentum, nesterov=True)


MEAN = optax.sgd(1.0)
METHODS = {
    "data-parallel AdamW": Method(adamw),
    "data-parallel Muon": Method(muon),
    "DiLoCo, H = 10": Method(adamw, 10, nesterov(0.9)),
    "MuLoCo, H = 10": Method(muon, 10, nesterov(0.6)),
    "SparseLoCo, H = 5, mean over all": Method(
        adamw, 5, MEAN, largest(64), per_sender=False
    ),
    "SparseLoCo, H = 5": Method(adamw, 5, MEAN, largest(64)),
    "sparse Muon, H = 5": Method(muon, 5, MEAN, largest(64)),
    "sparse Muon, H = 2": Method(muon, 2, MEAN, largest(19)),
    "sparse Muon, H = 2, both ways": Method(muon, 2, MEAN, largest(19), largest(64)),
    "sparse Muon, H = 2, unsent kept": Method(
        muon, 2, MEAN, largest(19), keep_unsent=0.95
    ),
}
# What else brings local steps nearer to data-parallel Muon; in a table of their own.
LEVERS = {
    "unsent kept, momentum 0.9, outer rate 1.5": Method(
        quick_muon, 2, optax.sgd(1.5), largest(19), keep_unsent=0.95
    ),
    "dense Muon, H = 2": Method(muon, 2, MEAN),
    "dense Muon, H = 2, outer rate 2": Method(muon, 2, optax.sgd(2.0)),
}
ALL = METHODS | LEVERS


class Size(NamedTuple):
    """Bytes of one worker in a whole training."""

    up: int
    down: int


def transform(method, rate, steps):
    """Return the optimiser, with warm-up and decay of the rate."""
    shape = optax.warmup_cosine_decay_schedule(0.0, 1.0, WARM, steps, 0.1)
    inner = optax.chain(optax.clip_by_global_norm(1.0), method.inner(rate, shape))
    if method.outer is None:
        return optax.chain(dbo.communicate(ch.server(), nodes=WORKERS), inner)
    channel = ch.server()
    if method.message:
        links = method.message, method.answer
        channel = ch.ef14(*links, decay=0.95, per_sender=method.per_sender)
    return dbo.optim.local_updates(
        inner,
        method.outer,
        channel,
        method.every,
        keep_unsent=method.keep_unsent,
    )


def loss(params, rows):
    return text.losses(params, rows).mean()


def train(method, rate, params, batches, tests):
    """Return the test loss, and the share of a message that ideal coding leaves."""
    tx, shared = transform(method, rate, len(batches)), method.outer is None
    slopes = jax.vmap(jax.grad(loss), (None if shared else 0, 0))

    def step(carry, batch):
        params, state = carry
        updates, state = tx.update(slopes(params, batch), state, params)
        return (optax.apply_updates(params, updates), state), None

    params = params if shared else dbo.replicate(params, WORKERS)
    (params, state), _ = jax.lax.scan(step, (params, tx.init(params)), batches)
    coded = 1.0
    if method.message:
        residual = jax.tree.map(lambda a: a[0], state.channel[0].workers)
        if method.keep_unsent:  # then the parameters have it
            residual = jax.tree.map(lambda a, p: a - p[0], state.anchor, params)
        message = method.message.compress(jax.random.key(0), residual)
        coded = co.coded_bytes(message) / state.traffic.message
    return loss(params if shared else state.anchor, tests), coded


def size(method):
    """Count bytes. A server may pass on the messages, if its answer is longer."""
    start = functools.partial(text.start, **MODEL)
    params = jax.eval_shape(start, jax.random.key(0))
    if method.outer is not None:
        params = jax.eval_shape(lambda p: dbo.replicate(p, WORKERS), params)
    state = jax.eval_shape(transform(method, 1.0, STEPS).init, params)
    sent = optax.tree.get(state, "traffic")
    down = min(sent.down, (WORKERS - 1) * sent.message) if method.message else sent.down
    return Size(*(STEPS // method.every * count for count in (sent.message, down)))


def texts(seed, steps):
    """Return batches (steps, workers, rows, characters), and rows for the test."""
    rng, (known, held) = np.random.default_rng(seed), text.code()
    parts = np.array_split(known, WORKERS)  # runs of neighboring files
    rows = [text.draw(rng, part, steps * BATCH) for part in parts]
    batches = np.stack([part.reshape(steps, BATCH, -1) for part in rows], axis=1)
    return batches, text.draw(np.random.default_rng(99), held, 512)


def measure(method, rates):
    """Train with each rate, and again with the best one and other seeds."""
    program = jax.jit(functools.partial(train, method))

    def run(rate, seed):
        params = text.start(jax.random.key(seed), **MODEL)
        value, coded = program(rate, params, *texts(seed, STEPS))
        return round(float(value), 4), round(float(coded), 3)

    found = {str(rate): [run(rate, 0)] for rate in rates}
    best = min(found, key=lambda rate: found[rate][0])
    found[best] += [run(float(best), seed) for seed in range(1, SEEDS)]
    losses = {rate: [value for value, _ in runs] for rate, runs in found.items()}
    return {"rate": best, "losses": losses, "coded": found[best][0][1]}


def row(name, found):
    """Return a line of the table, with bytes relative to those of dense gradients."""
    sent, dense = size(ALL[name]), size(ALL["data-parallel AdamW"])
    values = found["losses"][found["rate"]]
    return {
        "method": name,
        "rate": found["rate"],
        "test loss": f"{np.mean(values):.3f}",
        "seeds": " ".join(f"{value:.3f}" for value in values),
        "kB up": f"{sent.up / 1e3:.0f}",
        "after coding": f"{found['coded'] * sent.up / 1e3:.0f}",
        "times fewer up": f"{dense.up / sent.up:.0f}",
        "times fewer down": f"{dense.down / sent.down:.0f}",
    }


def picture(rows, path):
    """Draw loss against bytes; the color shows the workers' optimizer."""
    figure, ax = plt.subplots(figsize=(7.5, 4), layout="constrained")
    losses = np.array([float(line["test loss"]) for line in rows])
    for line in rows:
        place = float(line["kB up"]) / 1e3, float(line["test loss"])
        inner = METHODS[line["method"]].inner
        ax.plot(*place, "o", color="#0072B2" if inner is adamw else "#D55E00")
        side = "right" if place[0] > 1 else "left"
        near = np.any((losses > place[1]) & (losses < place[1] + 0.03))
        shift = (-8 if side == "right" else 8, -12 if near else -2)  # below the other
        ax.annotate(line["method"], place, shift, textcoords="offset points", ha=side)
    ax.set(xscale="log", xlabel="MB sent by a worker", ylabel="test loss")
    ax.margins(x=0.1, y=0.1)
    figure.savefig(path, dpi=100)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--out", type=Path, default=RESULTS)
    parser.add_argument("--tune", action="store_true", help="try three rates")
    parser.add_argument("--only", nargs="*", choices=ALL, help="none: no training")
    options = parser.parse_args()
    stored = options.out / "lowcomm.json"
    known = json.loads(stored.read_text("utf-8")) if stored.exists() else {}
    names = ALL if options.tune else known  # the others have no rates yet
    for name in names if options.only is None else options.only:
        method, begun = ALL[name], time.perf_counter()
        rates = RATES[method.inner] if options.tune else [float(known[name]["rate"])]
        known[name] = measure(method, rates)
        print(name, known[name], f"{time.perf_counter() - begun:.0f} s", flush=True)
        if options.tune:
            stored.write_text(json.dumps(known, indent=1) + "\n", "utf-8")
    rows, levers = (
        [row(name, known[name]) for name in group if name in known]
        for group in (METHODS, LEVERS)
    )
    picture(rows, options.out / "lowcomm.png")
    lines = [
        f"{header()}. Float32.",
        "",
        f"{WORKERS} workers, {STEPS} steps of {BATCH} sequences of {text.LENGTH} "
        "characters each, "
        f"{optax.tree.size(text.start(jax.random.key(0), **MODEL))} parameters. "
        "Held-out loss per character: the mean, and each seed.",
        "",
        *table(rows),
        "",
        "Ablations of Muon with local steps:",
        "",
        *table(levers),
        "",
        "![Test loss against megabytes](lowcomm.png)",
    ]
    insert(options.out / "lowcomm.md", "Low-bandwidth training", lines)
    print("\n".join(lines))


if __name__ == "__main__":
    main()
