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
        D = [np.array(d) for d in zip(*map(directions, nodes, *V), strict=True)]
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


def unit(v):
    """Return v over its norm, or 0 for v = 0."""
    return v / (norm(v) or 1)


def rms(v):
    """Return the root mean square."""
    return np.sqrt(np.mean(v**2))


def avg(a, b, weight, t):
    """Update a moving average that begins as a plain mean."""
    return a + max(weight, 1 / (t + 1)) * (b - a)


def rho(a, b):
    """Return the capped quotient, or 0 for b = 0."""
    return min(a / b, 1e6) if b else 0.0


def denominator(nu):
    """Return Adam's denominator of one leaf."""
    return np.sqrt(nu) + 0.2 * rms(np.sqrt(nu))


def measure(node, x, y, z, S, e, w, xi, pi):
    """Return a worker's message in EF-SOBA+, and its next power iterate."""
    dx, dy, dz = soba_directions(node, x, y, z)
    r = np.array([z @ dy, z @ dz, z @ node.upper(x, y)[1]])

    def M(v):
        """Multiply by the preconditioned Hessian."""
        return S * node.products(x, y, S * v)[1]

    q = unit(M(xi))
    change = np.log(1 + w * (len(y) * q**2 - 1))
    b = pi + q / 2 if q @ pi >= 0 else pi - q / 2
    Mb = M(unit(b))
    return (dx, dy, dz, r, change, norm(Mb), e @ M(e)), unit(Mb)


def ef_soba_plus(nodes, x, y, leaves, signs):
    """Yield x, y, z and the multiplier p of EF-SOBA+."""
    c_eta, t_w, c_m, t_h, c_b = 0.7, 15, 1, 20, 25
    c_e, theta, c_y, t_x, c_f = 0.3, 0.17, 0.05, 15, 1
    N, d, x0 = len(signs), len(y), np.array(x, float)
    x, v = x0.copy(), np.array([y, np.zeros(d)])  # the rows of v are y and z
    u, h, kappa = np.zeros((2, d)), np.zeros((2, d)), np.zeros(2)
    ell, pi, L, tau = np.zeros(d), np.zeros((len(nodes), d)), 0.0, 0.0
    m, nu = np.zeros((2, len(x)))
    r_bar, r_hat = np.zeros((2, 3))
    sizes = [rms(x0[j]) or min(1, rms(x0)) or 1 for j in leaves]
    omega = 20 ** np.minimum(0, np.arange(N + 1) / t_w - 1)
    for t in range(N):
        # 1. The workers measure
        S = np.exp(-ell / 2)
        e, w = unit(u[t % 2] / S), min(0.6, 10 * c_e / np.sqrt(t + 1))
        workers = zip(nodes, signs[t], pi, strict=True)
        sent, pi = zip(
            *(measure(node, x, *v, S, e, w, *own) for node, *own in workers),
            strict=True,
        )
        dx, dy, dz, r, change, largest, k = means(sent)

        # 2. y and z move
        kappa[t % 2] = k or kappa[t % 2]
        L = max(largest, 0.9 * L)
        eta = c_eta * omega[t + 1] / L
        for i, dv in enumerate((dy, dz)):
            h[i] = avg(h[i], unit(S * dv), 1 / t_h, t)
            a = h[i] @ h[i]
            sigma = np.sqrt(c_m * eta * abs(kappa[i])) / 2
            mu = 1 - np.clip(2 * sigma / (1 + sigma), 0.01, 1)
            u[i] = mu * u[i] - c_m * min(1, c_b * a) * eta * S**2 * dv
            v[i] += mu * u[i] - min(1, 25 * a) * eta * S**2 * dv

        # 3. The residuals set the speed of x
        U = [
            size + 0.7 * rms(x[j] - x0[j])
            for j, size in zip(leaves, sizes, strict=True)
        ]
        E = sum(
            len(x[j]) * Uj * rms(denominator(nu[j]))
            for j, Uj in zip(leaves, U, strict=True)
        )
        r_bar, r_hat = avg(r_bar, r, theta, t), avg(r_hat, abs(r), theta, t)
        s = np.maximum(0, 2 * abs(r_bar) - r_hat)
        lag_y = rho(s[0], E) / c_y
        lag_z = rho(s[1], min(abs(r_bar[1] + r_bar[2]), r_hat[2])) / 2
        speed = omega[t] / (1 + lag_y**2 + lag_z**2)
        p = 0 if tau < t_x and t < N / 5 else speed
        tau += speed

        # 4. x moves
        m = avg(m, dx, theta, t)
        nu = nu + max(0.01, c_f / (tau + c_f)) * (m**2 - nu)
        alpha = 0.08 * (300 / max(N, 100)) ** 0.75 * min(1, 2 - 2 * t / N) ** 2
        for j, Uj in zip(leaves, U, strict=True):
            D = denominator(nu[j])
            x[j] -= p * alpha * Uj * np.clip(m[j] / np.where(D, D, np.inf), -1, 1)

        # 5. The preconditioner changes
        ell[t % 4 :: 4] += change[t % 4 :: 4]
        ell = np.maximum(ell - np.log(np.mean(np.exp(ell))), -48)
        yield x.copy(), *v.copy(), p
