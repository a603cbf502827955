"""A method's settings are told from the constants of its objectives."""

import jax

from dbojax._tracing import cache, constants


def test_settings_are_found_in_a_jitted_step_that_reads_an_array():
    @jax.jit
    def step(x):
        return x - constants.as_input("rate", 0.5) * jax.grad(lambda x: 7 * x * x)(x)

    program, arrays = cache.trace(step, 1.0)
    assert constants.arguments(program.jaxpr, arrays) == {"rate": [0.5]}
    every, settings = constants.counted(program.jaxpr, arrays)
    assert 0.5 in settings
    assert 7 in every.keys() - settings.keys()
