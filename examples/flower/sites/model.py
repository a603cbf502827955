"""Ridge regression with a regularization strength for each column."""

import jax
import jax.numpy as jnp
import numpy as np

import dbojax as dbo

x0 = jnp.zeros(10)  # logarithms of the strengths
y0 = {"weights": jnp.zeros(10), "intercept": jnp.zeros(())}
bounds = -8, 4


def upper(x, y, batch):
    """Return a site's squared error; with a sum, all patients weigh equally."""
    errors = batch.data[:, :-1] @ y["weights"] + y["intercept"] - batch.data[:, -1]
    return batch.mean(errors**2) * batch.mask.sum() / 100


def lower(x, y, batch):
    """Add the regularization."""
    return upper(x, y, batch) + jnp.exp(x) @ y["weights"] ** 2


problem = dbo.Problem(upper, lower)


def read(*directories):
    """Return the tables of some sites; every second row is for validation."""
    tables = [
        np.loadtxt(f"{d}/table.csv", delimiter=",", skiprows=1) for d in directories
    ]
    return dbo.shards([t[1::2] for t in tables], [t[::2] for t in tables])


def load(client, t, directory):
    """Return the data of one site, without a node axis."""
    return jax.tree.map(lambda a: a[0], read(directory))


if __name__ == "__main__":  # the simulation
    data = read("client0", "client1", "client2")
    print(dbo.minimize(problem, x0, y0, data, bounds=bounds, max_rounds=40))
