"""Our own programs, and no others, have convolutions in the form that CPUs like."""

import functools
import re
from unittest import mock

import chex
import jax
import jax.numpy as jnp
import numpy as np
import pytest

import dbojax as dbo
from dbojax._helpers import _convolutions
from dbojax._runner import _chunks
from dbojax._tracing import cache, kept
from dbojax.bench.engine import executables


def slow_convolutions(program):
    """Count those of a compiled program that have groups, or another order of axes."""
    lines = re.findall(r" convolution\(.*", program.as_text())
    assert lines
    fast = r"dim_labels=b(\d+)f_\1io->b\1f"
    return sum("group_count" in a or not re.search(fast, a) for a in lines)


def arrays(*shapes):
    return [np.random.default_rng(0).standard_normal((2, *s), "f4") / 3 for s in shapes]


def loss(images, kernel, window_strides=(1, 1), padding="SAME", **options):
    given = images, kernel, window_strides, padding
    return jnp.sin(jax.lax.conv_general_dilated(*given, **options)).sum()


PLAIN = (2, 4, 5, 6), (6, 4, 3, 2)
gradients = dbo.nodes.vmap(jax.grad(loss, (0, 1)))


@pytest.mark.parametrize(
    ("shapes", "options"),
    [
        (PLAIN, {"window_strides": (2, 3), "rhs_dilation": (2, 1)}),
        (PLAIN, {"lhs_dilation": (1, 2), "padding": ((2, -1), (0, 1))}),
        (((2, 4, 5, 6), (6, 2, 3, 2)), {"feature_group_count": 2}),
        (((2, 4, 5, 6), (4, 1, 3, 2)), {"feature_group_count": 4}),
        (((4, 4, 5, 6), (6, 4, 3, 2)), {"batch_group_count": 2}),
        (((5, 4, 6, 2), (3, 6, 2, 4)), {"dimension_numbers": ("HCWN", "WOHI", "CWNH")}),
        (((2, 4, 2, 2), (6, 4, 3, 3)), {}),
        (((2, 3, 7), (4, 3, 2)), {"window_strides": (2,)}),
        (((2, 3, 4, 3, 5), (4, 3, 2, 2, 3)), {"window_strides": (1, 1, 2)}),
        (
            ((2, 4, 5, 3, 4), (4, 2, 2, 2, 3)),
            {
                "window_strides": (3, 1, 1),
                "padding": ((2, -1), (0, 1), (1, 1)),
                "lhs_dilation": (2, 1, 1),
                "rhs_dilation": (2, 1, 1),
                "feature_group_count": 2,
            },
        ),
    ],
)
def test_values_and_two_derivatives_are_those_of_jax(shapes, options):
    both = jax.value_and_grad(functools.partial(loss, **options), (0, 1))
    f, given = jax.vmap(lambda *a: jax.jvp(both, a, a)), arrays(*shapes)
    ours, usual = (jit(f).lower(*given).compile() for jit in (cache.jit, jax.jit))
    assert not slow_convolutions(ours)
    chex.assert_trees_all_close(ours([], *given), usual(*given), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    ("images", "kernel", "stride"),
    [
        ((4, 3, 32, 32), (32, 3, 8, 8), 8),
        ((4, 3, 16, 16), (8, 3, 7, 7), 4),
        ((4, 3, 7, 7), (8, 3, 7, 7), 1),
        ((4, 1, 512), (8, 1, 64), 32),
        ((1, 3, 16, 16, 16), (8, 3, 4, 4, 4), 4),
    ],
    ids=["patches", "overlapping", "whole image", "audio", "video"],
)
def test_the_zeros_in_a_gradient_by_the_images_are_not_computed(images, kernel, stride):
    def convolution(jit):
        def gradient(x, w):
            strides = [stride] * (x.ndim - 2)
            return jax.grad(lambda x: jax.lax.conv(x, w, strides, "VALID").sum())(x)

        lowered = jit(jax.vmap(gradient)).lower(*arrays(images, kernel))
        return re.findall(r"stablehlo\.convolution\(.*?\)(.*)", lowered.as_text())

    assert convolution(cache.jit) == convolution(jax.jit) != []


def test_volumes_are_convolved_as_planes():
    f = functools.partial(jax.grad(loss, (0, 1)), window_strides=(1, 1, 1))
    text = cache.jit(f).lower(*arrays((3, 4, 4, 4), (3, 3, 3, 3))).as_text()
    assert re.findall(r"dim_numbers = (\[.*?\])", text) == ["[b, 0, 1, f]"] * 3


@pytest.mark.parametrize("devices", [1, 2])
def test_the_loop_of_run_is_fast_and_gathers_nothing(key, monkeypatch, devices):
    programs, build = [], _chunks.Steps._compiled

    def spy(*args):
        programs.append(build(*args))
        return programs[-1]

    monkeypatch.setattr(_chunks.Steps, "_compiled", spy)
    start = tuple(arrays(*PLAIN))
    placed = dbo.place(start, dbo.mesh(2)) if devices > 1 else start
    end, _ = dbo.run(lambda key, s, batch: (gradients(*s), {}), key, placed, (), 1)
    assert not slow_convolutions(programs[0])
    assert "all-gather" not in programs[0].as_text()
    chex.assert_trees_all_close(end, jax.jit(gradients)(*start), atol=1e-5)


@pytest.mark.parametrize(
    ("call", "is_ours"),
    [
        (lambda f, *a: cache.jit(f)(*a), True),
        (lambda f, *a: kept.jit("work", f)(*a), True),
        (lambda f, *a: executables.compiled(jax.jit(f), *a), True),
        (lambda f, *a: jax.jit(f)(*a), False),
    ],
    ids=["minimize", "client", "bench", "user"],
)
def test_only_our_programs_are_rewritten(call, is_ours):
    with mock.patch.object(
        _convolutions, "_by_group", wraps=_convolutions._by_group
    ) as rewrite:
        call(lambda *a: gradients(*a), *arrays(*PLAIN))
    assert rewrite.called == is_ours
