"""Three sites learn a prior for their own linear models; files carry the packets.

This transport has no timeout, so the server waits for every site.
"""

import json
import sys
import time
from pathlib import Path

import jax.numpy as jnp
import numpy as np
import optax

import dbojax as dbo
from dbojax.distributed import rounds

SITES, ROUNDS = range(3), 20


def upper(x, y, rows):
    """The squared error; the target is the last column."""
    return jnp.mean((rows[:, :-1] @ y - rows[:, -1]) ** 2)


def load(site, t, directory):
    """Return a site's batch of round t. Read your own file here."""
    inputs = np.random.default_rng(site).standard_normal((40, 4), "f4")
    rows = np.column_stack([inputs, inputs @ np.float32([site, 1, 1, 1])])
    return dbo.Batch(upper=rows[:20], lower=rows[20:])


problem = dbo.Problem(
    upper, lambda x, y, b: upper(x, y, b) + jnp.sum((y - x) ** 2) / 20
)
method = dbo.algorithms.personal(problem, upper_step=optax.adam(0.1))
protocol = dbo.federated.protocol(method, jnp.zeros(4), jnp.zeros(4), clients=3)


def put(file, packet):
    """Write a packet, which appears only when it is whole."""
    draft = file.with_suffix(".draft")
    draft.write_bytes(json.dumps(packet.header).encode() + b"\n" + packet.data)
    draft.replace(file)


def get(file, is_wanted):
    """Wait for a packet with a wanted tag. A reply has the tag of its request."""
    while True:
        if file.exists():
            header, data = file.read_bytes().split(b"\n", 1)
            packet = rounds.Packet(json.loads(header), data)
            if is_wanted(packet.header.get("tag")):
                return packet
        time.sleep(0.05)


def serve(mail, home):
    """Run all rounds, and then send the solution."""

    def exchange(packets):
        for site, packet in packets.items():
            put(mail / f"to-{site}", packet)
        tag = packet.header["tag"]
        return {
            site: get(mail / f"from-{site}", lambda t: t == tag) for site in packets
        }

    server = rounds.Server(protocol, home)
    server.save()  # so that a failure in round 0 starts no second run
    while server.round < ROUNDS:
        print(server.finish(exchange(server.requests(SITES))))
        server.save()
    exchange(server.receipts(SITES, solution=True))


def work(mail, home, site):
    """Answer until the solution has arrived."""
    is_last, answered = False, set()
    while not is_last:
        request = get(mail / f"to-{site}", lambda tag: tag not in answered)
        answer = rounds.reply(protocol, load, site, home, request)
        answered.add(request.header["tag"])
        put(mail / f"from-{site}", answer)
        is_last = request.header.get("solution")
    (mail / f"to-{site}").unlink()  # a later run must not end at once
    _, y = rounds.solution(protocol, home, site)
    print(f"The model of site {site} is {np.round(y, 1)}.")


if __name__ == "__main__":
    mail, home, role = Path(sys.argv[1]), sys.argv[2], sys.argv[3]
    if role == "server":
        serve(mail, home)
    else:
        work(mail, home, int(role))
