"""Seconds of an exchange against the bandwidth of its link, dense and compressed.

    python -m benchmarks.performance.network.bandwidth

At the end, two workers train a network that predicts characters, with dense gradients
in every step, and with compressed changes in every second one. The table has the
time to the same test loss.

Two processes of one node each, in a network namespace whose loopback a token bucket
shapes; both directions share it. A whole exchange is timed, encoding and decoding
included, in loops of some exchanges. The model adds the time that the bytes take on the
link to what an exchange takes where nothing is shaped. Linux, as a user who may make
namespaces, with `tc` (Debian's iproute2).
"""

import argparse

import numpy as np

from benchmarks.common.report import header, quartiles, table
from benchmarks.performance.network.hosts import can_shape, launched

EVERY = 2  # steps from one exchange to the next, in the training
TRAINED_AT = 200  # Mbit/s
NAMED = ("dense gradients", "local steps")
NAMES = ("dense", "top-k 1 %", "block top-k 1 %", "sign", "QSGD, 4 bits")


def timed(name, entries, rate, options):
    trips = max(2, min(20, 2_000_000 // entries))
    case = {
        "compressor": name,
        "graph": "ring",
        "nodes": 2,
        "entries": entries,
        "trips": trips,
        "repeats": options.repeats,
    }
    return launched(case, 2, namespace=True, rate=rate or None)


def rows(found, rate):
    """One size and bandwidth; what the model predicts comes from no limit at all."""
    dense = np.median(found["dense", rate]["seconds"])
    for name in NAMES:
        case = found[name, rate]
        seconds = np.array(case["seconds"])
        free = np.median(found[name, 0]["seconds"])
        wire = case["compiled"] * 8 / (rate * 1e6) if rate else 0.0
        yield {
            "Mbit/s": rate or "no limit",
            "entries": case["entries"],
            "message": name,
            "bytes": case["message"],
            "ms": quartiles(1e3 * seconds, digits=2),
            "model, ms": f"{1e3 * (free + wire):.2f}",
            "measured / model": f"{np.median(seconds) / (free + wire):.2f}",
            "times faster": f"{dense / np.median(seconds):.1f}",
        }


def train(rate):
    """Return a row for each way of training, with the time to the same loss."""
    case = {"every": [0, EVERY], "steps": [300, 450], "measure": 15}
    found = launched(case, 2, worker="link_worker.py", namespace=True, rate=rate)
    target = max(min(each["losses"]) for each in found)
    alone = np.delete(found[1]["seconds"], np.s_[EVERY - 1 :: EVERY])  # no exchange
    for name, every, each in zip(NAMED, (1, EVERY), found, strict=True):
        reached = np.argmax(np.array(each["losses"]) <= target)
        steps = case["measure"] * (1 + int(reached))
        # Each worker sends one message, and both directions share the link.
        sending = 2 * each["message"] * 8 / (rate * 1e6) / every
        step, share = each["busy"] + sending, alone.mean() / np.mean(each["seconds"])
        yield {
            "Mbit/s": rate,
            "training": name,
            "bytes": each["message"],
            "last loss": f"{each['losses'][-1]:.3f}",
            "computing, ms a step": f"{1e3 * each['busy']:.1f}",
            "sending, ms a step": f"{1e3 * sending:.1f}",
            "exchange, % of the time": f"{100 * (1 - share):.0f}",
            f"steps to loss {target:.2f}": steps,
            "s, model": f"{steps * step:.1f}",
            "s, measured": f"{sum(each['seconds'][:steps]):.1f}",
        }


def main(options):
    if not can_shape():
        raise SystemExit("No network namespace, or no `tc`, for this user.")
    rates, shown = sorted({0, *options.rates}), []
    for entries in options.entries:
        found = {
            (name, rate): timed(name, entries, rate, options)
            for rate in rates
            for name in NAMES
        }
        shown += [row for rate in rates for row in rows(found, rate)]
    print(f"{header()}.", "", *table(shown, left=3), "", sep="\n", flush=True)
    print(*table(list(train(TRAINED_AT)), left=2), sep="\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    add = parser.add_argument
    add("--rates", type=int, nargs="+", default=[50, 200, 1000])
    add("--entries", type=int, nargs="+", default=[100_000])
    add("--repeats", type=int, default=9)
    main(parser.parse_args())
