"""Compare ProxSkip, MARINA and local steps within one budget of bytes.

Ten nodes with non-IID data solve a least-squares problem through a server. The loss in
the table is the squared distance from its solution. Each method has a dense exchange in
a share p of its steps, and the same search tunes p and the step size. A run meets the
budget on average, and the column MB has what it really sent. MARINA compresses only its
uploads, so it can save at most half of the bytes of a step.

These are our formulations of ProxSkip (arXiv:2202.09357) and MARINA (arXiv:2102.07845).
"""

import jax
import jax.numpy as jnp
import numpy as np
from optax.tree import add, add_scale, sub, where, zeros_like

import dbojax as dbo

DENSE = dbo.channels.server()
PROBLEM = dbo.Problem(
    upper=lambda x, y, solution: jnp.sum((y - solution[0]) ** 2),
    lower=lambda x, y, rows: jnp.mean((rows[0] @ y - rows[1]) ** 2) / 2,
)


def least_squares(seed, nodes=10, rows=60, features=20):
    """Return a task in which each node has its own true model."""
    normal = np.random.default_rng(seed).standard_normal
    inputs = normal((nodes, rows, features)) * np.geomspace(1, 0.1, features)
    targets = np.einsum("nrf,nf->nr", inputs, 1 + normal((nodes, features)))
    solution = np.linalg.lstsq(inputs.reshape(-1, features), targets.ravel())[0]
    data = dbo.Batch(upper=np.tile(solution, (nodes, 1, 1)), lower=(inputs, targets))
    return dbo.tasks.from_problem(PROBLEM, (), jnp.zeros(features), data)


def gradients(setting, x, y, batch):
    """Return each node's gradient of g in y."""
    of_node = jax.grad(setting.problem.lower, 1)
    return dbo.nodes.vmap(of_node)(x, y, dbo.base.by_level(batch)[1])


def method(init, update):
    """Return the algorithm of an update whose state begins with x and y."""

    def step(key, state, batch):
        state, traffic = update(key, state, batch)
        return state, {"traffic": traffic, "calls": dbo.Calls(gradients=1)}

    return dbo.Algorithm(init, step).with_solution(lambda state: state[:2])


def proxskip(setting, p=0.2):
    """Average with probability p; a control variate removes the nodes' drift."""
    rate = setting.lower_step

    def update(key, state, batch):
        x, y, shift = state
        local = add_scale(y, -rate, sub(gradients(setting, x, y, batch), shift))
        message = add_scale(local, -rate / p, shift)
        mean, _, traffic = DENSE.send(key, message, DENSE.init(y))
        coin = jax.random.bernoulli(key, p)  # all nodes share the key
        y = where(coin, mean, local)
        shift = add_scale(shift, p / rate, sub(y, local))
        return (x, y, shift), traffic.times(coin, p)

    return method(lambda x, y: (x, y, zeros_like(y)), update)


def marina(setting, p=0.2):
    """Upload the gradient with probability p, and otherwise its compressed change."""
    sparse = dbo.channels.server(setting.compressor)  # unbiased; the downlink is dense

    def init(x, y):
        return x, y, zeros_like(y), zeros_like(y), jnp.array(True)

    def update(key, state, batch):
        x, y, estimate, old, is_first = state
        key_coin, key = jax.random.split(key)
        new = gradients(setting, x, y, batch)
        mean, _, whole = DENSE.send(key, new, DENSE.init(y))
        change, _, part = sparse.send(key, sub(new, old), sparse.init(y))
        coin = is_first | jax.random.bernoulli(key_coin, p)
        estimate = where(coin, mean, add(estimate, change))
        y = add_scale(y, -setting.lower_step, estimate)
        traffic = whole.times(coin, p) + part.times(~coin, 1 - p)
        return (x, y, estimate, new, jnp.array(False)), traffic

    return method(init, update)


def local_steps(setting, p=0.2):
    """Average after every 1 / p steps of gradient descent, as FedAvg does."""
    period = round(1 / p)

    def update(key, state, batch):
        x, y, t = state
        local = add_scale(y, -setting.lower_step, gradients(setting, x, y, batch))
        mean, _, traffic = DENSE.send(key, local, DENSE.init(y))
        is_due = (t + 1) % period == 0
        return (x, where(is_due, mean, local), t + 1), traffic.times(is_due, 1 / period)

    return method(lambda x, y: (x, y, jnp.array(0)), update)


def row(label, build, compressor=None):
    """Return a row of the table: it has a server, one level and one step size."""
    return dbo.bench.Method(
        label,
        build,
        network="server",
        compressor=compressor,
        compresses=compressor is not None,
        bilevel=False,
        tuned=("lower_step",),
    )


EXPERIMENT = dbo.bench.Experiment(
    task=least_squares,
    methods=[
        row("ProxSkip", proxskip),
        row("MARINA", marina, "random_k:0.1"),
        row("local steps", local_steps),
    ],
    budget="megabytes:0.1",
    grid={"p": [0.02, 0.1, 0.5]},
)

if __name__ == "__main__":
    print(dbo.bench.run(EXPERIMENT, out="results/random_communication"))
