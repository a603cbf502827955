"""The comparison of two versions' steps finds each change, but not a new order."""

import jax
import jax.numpy as jnp
import pytest

from benchmarks.same_steps import __main__ as command
from benchmarks.same_steps.hashes import of_program
from benchmarks.same_steps.records import recorded
from benchmarks.same_steps.settings import Loop


def hashed(f, platform=None):
    return of_program(jax.make_jaxpr(f)(jnp.ones(3), jnp.ones(3)), platform)


def looping(a, b, length=4, reverse=False, rate=0.5):
    def body(carry, row):
        return carry * a + rate * b * row, carry

    rows = jnp.arange(float(length))
    return jax.lax.scan(body, a, rows, reverse=reverse)[0]


def test_the_order_of_lines_and_calls_does_not_count():
    def plain(a, b):
        first, second = jnp.sin(a), jnp.cos(b)
        return jax.lax.fori_loop(0, 3, lambda _, c: c * first + jnp.exp(second), a)

    def moved(a, b):
        second, _, first = jax.jit(jnp.cos)(b), jnp.tan(b), jnp.sin(a)

        def body(_, c):
            shift = jnp.exp(second)
            return c * first + shift

        return jax.lax.fori_loop(0, 3, body, a)

    assert hashed(plain) == hashed(moved)


def test_each_change_of_a_program_counts():
    def waiting(limit):
        return lambda a, b: jax.lax.while_loop(lambda c: c[0] < limit, b.__add__, a)

    programs = [
        lambda a, b: a - b,
        lambda a, b: b - a,
        lambda a, b: jax.lax.optimization_barrier(a) - b,
        lambda a, b: (a - b).astype(jnp.bfloat16),
        lambda a, b: 2 * (a - b),
        lambda a, b: jax.lax.cond(a[0] > 0, lambda: a, lambda: b),
        lambda a, b: jax.lax.cond(a[0] > 0, lambda: b, lambda: a),
        looping,
        lambda a, b: looping(b, a),
        lambda a, b: looping(a, b, length=5),
        lambda a, b: looping(a, b, reverse=True),
        lambda a, b: looping(a, b, rate=0.25),
        waiting(3),
        waiting(4),
    ]
    assert len(set(map(hashed, programs))) == len(programs)


def test_a_branch_for_gpus_leaves_the_program_of_a_cpu():
    def branching(a, b):
        return jax.lax.platform_dependent(a, b, cuda=jnp.add, default=jnp.subtract)

    assert hashed(branching) != hashed(jnp.subtract)
    assert hashed(branching, "cpu") == hashed(jnp.subtract, "cpu")
    assert hashed(branching, "cuda") == hashed(jnp.add, "cuda")


def test_a_record_has_the_last_bit_and_refuses_nan():
    def record(factor):
        return recorded(Loop(lambda key, a: (a, a * factor), jnp.ones(3)), True)

    first, second = record(2.0), record(jnp.nextafter(2.0, 3.0))
    assert first["trees"] == second["trees"]
    assert first["bits"] != second["bits"]
    assert first["bits"] == record(2.0)["bits"]
    with pytest.raises(FloatingPointError, match="not finite"):
        recorded(Loop(lambda key, a: (a / 0, ()), jnp.ones(3)), True)


@pytest.mark.parametrize("only", ["no such setting", "("])
def test_a_pattern_must_select_settings(only, capsys):
    with pytest.raises(SystemExit):
        command.main(["HEAD", "--only", only])
    assert "--only m" in capsys.readouterr().err
