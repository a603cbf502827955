"""All bytes of a fleet over its participation, summed from measured packets."""

import functools
import json
from typing import Any, NamedTuple

import jax
import numpy as np
from matplotlib.figure import Figure

from benchmarks.common.clients import size
from benchmarks.fleets import methods, sites
from benchmarks.fleets.methods import AS_Y, FOUR, SPARSE, Setting

SETTING = Setting(clients=100, rounds=300, inputs=196, hidden=128)
SHARES = 1.0, 0.9, 0.3, 0.1, 0.03, 0.01
ROWS = [(name, form) for name in (*FOUR, AS_Y) for form in ("default", "views")]
ROWS += [(SPARSE, "default")]


class Sizes(NamedTuple):
    """The bytes of a client's packets."""

    first: int  # both headers of its first round
    later: int  # the largest ones of a later round
    answer: int
    message: int  # after a round in which it took part
    state: int
    replays: bool

    def total(self, schedule: list[list[int]]) -> int:
        """Return the bytes of a run in which all clients have the server's start."""
        total, last = 0, {}
        for t, connected in enumerate(schedule):
            for client in connected:
                count = t - last.get(client, 0) if self.replays else 1
                total += min(count * self.message, self.state) + self.answer
                total += self.later if client in last else self.first
                last[client] = t
        return total


def noise(client: int, t: int, directory: str) -> sites.Rows:
    rng = np.random.default_rng([client, t])
    return rng.standard_normal((10, SETTING.inputs), "f4"), np.arange(10)


@functools.cache
def measured(name: str, form: str) -> tuple[Sizes, float]:
    """Return the sizes in a real run of 12 rounds, and their sum over its bytes."""
    protocol = methods.protocol(name, SETTING, form)
    schedule, real = sites.sampled(10, 0.3, 12, seed=0), 0
    headers: dict[int, list[int]] = {}
    with sites.serving(protocol) as server:
        for connected in schedule:
            replies = sites.replies(server, noise, sent := server.requests(connected))
            assert not server.finish(replies).absent
            server.save()
            for c in connected:
                real += size(pair := [sent[c], replies[c]])
                texts = [json.dumps(packet.header) for packet in pair]
                headers.setdefault(c, []).append(sum(map(len, texts)))
    message, answer, state = (
        sum(leaf.size * leaf.dtype.itemsize for leaf in jax.tree.leaves(like))
        for like in (*protocol.shapes(0, True), protocol.shapes(0, False)[0])
    )
    first = max(own[0] for own in headers.values())
    later = max(each for own in headers.values() for each in own[1:])
    sizes = Sizes(first, later, answer, message, state, replays=form == "default")
    return sizes, sizes.total(schedule) / real


def saving(name: str, form: str, share: float) -> float:
    schedule = sites.sampled(SETTING.clients, share, SETTING.rounds, seed=0)
    dense = methods.dense_bytes(name, SETTING) * sum(map(len, schedule))
    return dense / measured(name, form)[0].total(schedule)


def participation() -> list[dict[str, Any]]:
    return [
        {"times fewer bytes": name + ", with views" * (form == "views")}
        | {f"{100 * s:g} %": f"{saving(name, form, s):.1f}" for s in SHARES}
        | {"sum / real run": f"{measured(name, form)[1]:.3f}"}
        for name, form in ROWS
    ]


def figure() -> Figure:
    """Draw the saving over the participation."""
    made = Figure(figsize=(7, 4), dpi=150, layout="constrained")
    ax, percents = made.subplots(), [1, 2, 3, 5, 7, 10, 15, 20, 30, 50, 70, 100]
    labels = {FOUR[0]: FOUR[0], FOUR[3]: FOUR[3], SPARSE: "below one bit"}
    for number, (name, label) in enumerate(labels.items()):
        for form, style, suffix in ("default", "-", ""), ("views", "--", " with views"):
            if (name, form) in ROWS:
                savings = [saving(name, form, each / 100) for each in percents]
                ax.loglog(percents, savings, f"C{number}{style}", label=label + suffix)
    ax.axhline(1, color="black", linestyle=":", label="float32")
    ticks = [1, 3, 10, 30, 100]
    ax.set_xticks(ticks, [f"{tick} %" for tick in ticks])
    ax.set_yticks(ticks, [f"{tick} ×" for tick in ticks])
    ax.set(xlabel="clients in a round", ylabel="times fewer bytes than float32")
    ax.minorticks_off()
    ax.grid(alpha=0.3)
    ax.legend(ncols=2, fontsize="small")
    return made
