"""The examples, RABO with a record of its messages, CD-Adam with faults, EF-SOBA+."""

import time

import jax.numpy as jnp
import numpy as np
import optax
from flwr.clientapp import ClientApp
from waiting import HOME, record, signal, wait

import dbojax as dbo
from dbojax.distributed import _packets, flower


def rabo():
    import app

    def spy(message, context):
        answer = app.client(message, context)
        sizes = [
            sum(
                len(a.data)
                for r in m.content.array_records.values()
                for a in r.values()
            )
            for m in (message, answer)
        ]
        record("rabo", client=context.node_config["partition-id"], sizes=sizes)
        return answer

    return app.server, wrapped(app.client, spy)


def sites():
    import app

    return app.server, app.client


def cd_adam():
    tx = dbo.optim.cd_adam(0.05, dbo.compressors.sign(), nodes=3)

    def protocol(size):
        return dbo.optim.protocol(
            tx, lambda w, b: jnp.sum((w - b) ** 2), jnp.zeros(size)
        )

    def load(client, t, directory):
        poison = np.nan if (client, t) == (2, 2) else 0
        return np.load(f"{directory}/targets.npy")[t] + poison

    def callback(model, report):
        record("cd_adam", model=model.tolist(), **report._asdict())
        if report.round == 2:
            signal("round 2 ended")
            wait("client 1 is back")
        if report.round == 4 and not (HOME / "server killed").exists():
            signal("round 4 is not saved")
            time.sleep(3000)

    def faulty(message, context):
        answer = client(message, context)
        turn = context.node_config["partition-id"], message.content["header"]["round"]
        if turn == (1, 1):  # the new state is on the disk, and the answer has not left
            signal("client 1 has computed")
            time.sleep(3000)
        packet = flower._packet(answer)
        if turn == (0, 3):
            layout = _packets.layout(protocol(8).shapes(0, True)[1])
            packet = packet._replace(header=packet.header | {"layout": layout})
        if turn == (2, 3):
            packet = packet._replace(data=np.random.default_rng(0).bytes(10**8))
        return flower._message(packet, reply_to=message)

    least = 3 if (HOME / "server killed").exists() else 1
    server = flower.server_app(
        protocol(64), 5, "~/cd_adam", timeout=900, min_clients=least, callback=callback
    )
    client = flower.client_app(protocol(64), load)
    return server, wrapped(client, faulty)


def personal():
    from examples.over_files import load, protocol

    server = flower.server_app(protocol, 2, "~/personal", min_clients=3, solution=True)
    return server, flower.client_app(protocol, load)


def sampled():
    tx = dbo.optim.cd_adam_plus(optax.adam(0.05), nodes=4)
    protocol = dbo.optim.protocol(tx, lambda w, b: jnp.sum((w - b) ** 2), jnp.zeros(64))

    def load(client, t, directory):
        return np.load(f"{directory}/targets.npy")

    def callback(model, report):
        record("sampled", model=model.tolist(), **report._asdict())

    server = flower.server_app(
        protocol, 4, "~/sampled", min_clients=4, participants=2, callback=callback
    )
    return server, flower.client_app(protocol, load)


def with_local_steps():
    return timed("with_local_steps", 60, 128, local_steps=10)


def without_local_steps():
    return timed("without_local_steps", 150, 512)


def timed(name, steps, batch_size, local_steps=None):
    from examples.slow_link import train

    begin = time.monotonic()
    method = dbo.algorithms.ef_soba_plus(train.problem, steps, local_steps=local_steps)
    protocol = dbo.federated.protocol(method, *train.initial(0), clients=3)

    def read(site):
        with np.load(HOME / f"site{site}.npz") as file:
            return file["train_images"], file["train_labels"]

    def load(client, t, directory):
        (images, labels), rng = read(client), np.random.default_rng([client, t])

        def draw(*shape):
            even = 2 * rng.integers(len(labels) // 2, size=shape)
            return dbo.Batch(*((images[r], labels[r]) for r in (even, even + 1)))

        if local_steps:
            return dbo.InnerBatches((), draw(local_steps, batch_size))
        return draw(batch_size)

    def callback(model, report):
        losses = [train.upper(model.x, model.y, read(site)) for site in range(3)]
        loss = float(np.mean(losses))
        record(
            name, seconds=time.monotonic() - begin, loss=loss, counted=report.counted
        )

    server = flower.server_app(protocol, 5, f"~/{name}", callback=callback)
    return server, flower.client_app(protocol, load)


def wrapped(inner, train):
    app = ClientApp()
    app.query()(lambda message, context: inner(message, context))
    app.train()(train)
    return app
