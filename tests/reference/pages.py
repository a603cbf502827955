"""The methods without compression, in NumPy, written from their pages alone."""

from itertools import count

import numpy as np
from numpy.linalg import norm


def copies(v, n):
    """Return n rows that equal v."""
    return np.tile(np.asarray(v, float), (n, 1))


def means(rows):
    """Average each item of the nodes' tuples over the nodes."""
    return [np.mean(column, axis=0) for column in zip(*rows, strict=True)]


def c2dfb(nodes, x, y, adjacency, upper_step, lower_step):
    """Yield each node's x and penalized y (not z) of C²DFB."""
    n, penalty, inner_steps, gamma = len(nodes), 10, 10, 0.6
    edges = (np.asarray(adjacency) != 0) & ~np.eye(n, dtype=bool)
    degree = edges.sum(1)
    W = edges / (1 + np.maximum.outer(degree, degree))
    W += np.diag(1 - W.sum(1))
    mix = np.eye(n) + gamma * (W - np.eye(n))
    V = [copies(v, n) for v in (x, y, y)]
    T, previous = ([np.zeros_like(v) for v in V] for _ in range(2))

    def directions(node, x, y, z):
        """Return one node's directions of x, y and z."""
        (fx, fy), (gx, gy) = node.upper(x, y), node.lower(x, y)
        gx_at_z, gy_at_z = node.lower(x, z)
        return fx + penalty * (gx - gx_at_z), fy / penalty + gy, gy_at_z

    def run_round(variables, step):
        """Move the variables with these indices along their trackers."""
        D = [
            np.array(d)
            for d in zip(*map(directions, nodes, *V, strict=True), strict=True)
        ]
        for k in variables:
            T[k] = mix @ T[k] + D[k] - previous[k]
            V[k] = mix @ V[k] - step * T[k]
            previous[k] = D[k]

    while True:
        run_round([0], upper_step)
        for _ in range(inner_steps):
            run_round([1, 2], lower_step)
        yield V[0], V[1]


def soba_directions(node, x, y, z):
    """Return one worker's directions of x, y and z."""
    (fx, fy), (xy, yy) = node.upper(x, y), node.products(x, y, z)
    return fx - xy, node.lower(x, y)[1], yy - fy


def c_soba(nodes, x, y, upper_step, lower_step):
    """Yield the shared x and y of C-SOBA."""
    z = np.zeros(len(y))
    while True:
        dx, dy, dz = means(soba_directions(node, x, y, z) for node in nodes)
        x, y, z = x - upper_step * dx, y - lower_step * dy, z - lower_step * dz
        yield x, y


def cm_soba(nodes, x, y, upper_step, lower_step):
    """Yield the shared x and y of CM-SOBA."""
    h, z, theta = np.zeros(len(x)), np.zeros(len(y)), 0.1
    while True:
        dx, dy, dz = means(soba_directions(node, x, y, z) for node in nodes)
        x, y, z = x - upper_step * h, y - lower_step * dy, z - lower_step * dz
        h = (1 - theta) * h + theta * dx
        yield x, y


def ef_soba(nodes, x, y, upper_step, lower_step):
    """Yield the shared x and y of EF-SOBA, whose control variates cancel here."""
    h, z, theta = np.zeros(len(x)), np.zeros(len(y)), 0.1
    while True:
        dx, dy, dz = means(soba_directions(node, x, y, z) for node in nodes)
        h = (1 - theta) * h + theta * dx
        x, y, z = x - upper_step * h, y - lower_step * dy, z - lower_step * dz
        yield x, y


def masks(capacities, units, group, q):
    """Return each client's mask of a group in round q."""
    n = len(capacities)
    stride = group + 3 if (group + 2) % units == 0 else group + 2
    first = stride * q + np.arange(n) * units // n
    held = np.ceil(np.asarray(capacities) * units)
    d = np.gcd(stride, units)
    first = first + (held < d) * held * (q % units * d // units)
    return (np.arange(units) - first[:, None]) % units < held[:, None]


def client(node, x, y, z, mx, my, upper_step, lower_step, inner_steps, local_steps):
    """Return a client's x, y and z after its local steps."""
    x, y, z = mx * x, my * y, my * z
    for _ in range(inner_steps):
        y = y - lower_step * my * node.lower(x, y)[1]
    for _ in range(local_steps):
        delta = 0.01 / (norm(z) or 1)
        plus, minus = node.lower(x, y + delta * z), node.lower(x, y - delta * z)
        xy, yy = ((a - b) / (2 * delta) for a, b in zip(plus, minus, strict=True))
        (fx, fy), gy = node.upper(x, y), node.lower(x, y)[1]
        x = x - upper_step * mx * (fx - xy)
        y = y - lower_step * my * gy
        z = z - lower_step * my * (yy - fy)
    return x, y, z


def aggregate(v, local, mask):
    """Move each entry by the mean move of the clients that hold it."""
    return v + (np.array(local) - mask * v).sum(0) / np.maximum(mask.sum(0), 1)


def rabo(nodes, x, y, capacities, upper_step, lower_step, local_steps):
    """Yield the server's x and each client's y of RABO."""
    y = copies(y, len(nodes))
    z, steps = np.zeros_like(y), (upper_step, lower_step, 1, local_steps)
    for q in count():
        mx, my = masks(capacities, len(x), 0, q), masks(capacities, y.shape[1], 1, q)
        clients = zip(nodes, y, z, mx, my, strict=True)
        xs, ys, zs = zip(
            *(client(node, x, *own, *steps) for node, *own in clients), strict=True
        )
        x, y, z = aggregate(x, xs, mx), np.where(my, ys, y), np.where(my, zs, z)
        yield x, y


def rafbo(nodes, x, y, capacities, upper_step, lower_step, local_steps):
    """Yield the server's x and y of RAFBO."""
    z, steps = np.zeros(len(y)), (upper_step, lower_step, 0, local_steps)
    for q in count():
        mx, my = masks(capacities, len(x), 0, q), masks(capacities, len(y), 1, q)
        clients = zip(nodes, mx, my, strict=True)
        xs, ys, zs = zip(
            *(client(node, x, y, z, *m, *steps) for node, *m in clients), strict=True
        )
        x, y, z = aggregate(x, xs, mx), aggregate(y, ys, my), aggregate(z, zs, my)
        yield x, y


def unroll(node, x, y, lower_step):
    """Return the start and the ten iterates of gradient descent on g."""
    path = [y]
    for _ in range(10):
        path.append(path[-1] - lower_step * node.lower(x, path[-1])[1])
    return path


def forward_scalars(node, x, y, V, lower_step):
    """Return the derivatives of h along the rows of V, and the last y."""
    *path, last = unroll(node, x, y, lower_step)
    Z = np.zeros((len(V), len(y)))
    for point in path:
        rows = [node.products(x, point, e) for e in np.eye(len(y))]
        yx, yy = map(np.array, zip(*rows, strict=True))
        Z = Z - lower_step * (Z @ yy + V @ yx.T)
    fx, fy = node.upper(x, last)
    return Z @ fy + V @ fx, last


def difference_scalars(node, x, y, V, lower_step):
    """Return the difference quotients of h along the rows of V, and the last y."""
    mu, last = 1e-4, unroll(node, x, y, lower_step)[-1]
    h = [node.value(p, unroll(node, p, y, lower_step)[-1]) for p in x + mu * V]
    return (np.array(h) - node.value(x, last)) / mu, last


def exchange_scalars(scalars, nodes, x, y, directions, upper_step, lower_step):
    """Move x along shared directions, weighted by the nodes' mean scalars."""
    ys = copies(y, len(nodes))
    for V in np.asarray(directions, float):
        w, ys = zip(
            *(
                scalars(node, x, y, V, lower_step)
                for node, y in zip(nodes, ys, strict=True)
            ),
            strict=False,
        )
        x = x - upper_step / len(V) * np.mean(w, axis=0) @ V
        yield x, np.array(ys)


def fg2u(nodes, x, y, directions, upper_step, lower_step):
    """Yield the shared x and each node's y of (FG)²U."""
    steps = upper_step, lower_step
    yield from exchange_scalars(forward_scalars, nodes, x, y, directions, *steps)


def fg2u_zo(nodes, x, y, directions, upper_step, lower_step):
    """Yield the shared x and each node's y of (FG)²U-ZO."""
    steps = upper_step, lower_step
    yield from exchange_scalars(difference_scalars, nodes, x, y, directions, *steps)


def cd_adam(gradients, x, learning_rate):
    """Yield the x of CD-Adam, which is AMSGrad on the mean gradient here."""
    b1, b2, eps = 0.9, 0.99, 1e-8
    m, v, peak = np.zeros((3, len(x)))
    for t in count(1):
        u = np.mean([gradient(x) for gradient in gradients], axis=0)
        m, v = b1 * m + (1 - b1) * u, b2 * v + (1 - b2) * u**2
        peak = np.maximum(peak, v)
        x = x - learning_rate * m / (1 - b1**t) / (np.sqrt(peak / (1 - b2**t)) + eps)
        yield x
