"""Steps of methods with a server over a mesh, for the model of the floors.

Each device gets the messages of all other workers, and computes the server's answer
itself. So the answer does not cross a link here; on Flower it does.
"""

import jax
import optax

import dbojax as dbo
from benchmarks.performance.floors import work as w


def _cd_adam_plus(nodes, mesh):
    tx = dbo.optim.cd_adam_plus(optax.adam(w.RATE), nodes=nodes, mesh=mesh)
    return dbo.algorithms.single_level(w.PROBLEM, tx)


METHODS = {
    "CD-Adam+": _cd_adam_plus,
    "EF-SOBA+": lambda nodes, mesh: dbo.algorithms.ef_soba_plus(w.PROBLEM, steps=1000),
}


def program(method, nodes, trips):
    """A compiled loop of steps, its arguments, a step's traffic and its crossings."""
    mesh, work = dbo.mesh(nodes), w.work(128, nodes)
    algorithm = METHODS[method](nodes, mesh)
    start, batch = dbo.place((dbo.replicate((work.x, work.y), nodes), work.batch), mesh)

    def run(state, batch, key):
        def body(state, key):
            state, metrics = algorithm.step(key, state, batch)
            named = isinstance(metrics, dict)
            return state, metrics["traffic"] if named else metrics.traffic

        return jax.lax.scan(body, state, jax.random.split(key, trips))

    arguments = jax.jit(algorithm.init)(*start), batch, jax.random.key(0)
    compiled = jax.jit(run).lower(*arguments).compile()
    return compiled, arguments, jax.eval_shape(run, *arguments)[1], nodes * (nodes - 1)
