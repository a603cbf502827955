"""Four sites tune C, epsilon and ten feature scales of scikit-learn's SVR."""

import jax
import numpy as np
import optax
from sklearn.datasets import make_friedman1
from sklearn.svm import SVR

import dbojax as dbo


def sites(seed):
    """Return the training, validation and test rows; the target is the last column."""
    table = np.column_stack(make_friedman1(4 * 460, noise=1.0, random_state=seed))
    table = np.float32((table - table.mean(0)) / table.std(0))
    return np.split(table.reshape(4, 460, 11), [100, 160], 1)


def fit(x, batch):
    """Fit one site's model, and return its predictions as y."""
    (c, epsilon, *scales), (valid, train) = np.exp(np.float64(x)), batch
    model = SVR(C=c, epsilon=0.1 * epsilon, gamma=0.1)
    model.fit(train[:, :-1] * scales, train[:, -1])
    return model.predict(valid[:, :-1] * scales)


problem = dbo.Problem(lambda x, y, rows: ((y - rows[:, -1]) ** 2).mean())
solver = dbo.hypergradients.black_box(fit)
adam = optax.adam(optax.linear_schedule(0.4, 0, 25))
method = dbo.algorithms.fg2u(problem, upper_step=adam, inner=solver, directions=3)

if __name__ == "__main__":
    train, valid, _ = sites(seed=0)
    start, data = method.init(np.zeros((4, 12)), 0 * valid[..., 0]), (valid, train)
    state, history = dbo.run(method, jax.random.key(0), start, dbo.Batch(*data), 25)
    print(f"Validation error: {history['upper'][-1]:.3f}, at", np.exp(state.x[0]))
