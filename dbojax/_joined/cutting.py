"""Cut a vector into many pieces, with one compiled kernel for each size of a piece."""

import functools

import jax
import numpy as np

from dbojax._helpers import _trees

FEW = 8  # pieces or leaves that may each have their own kernels


def cut(vector: jax.Array, sizes: tuple[int, ...]) -> list[jax.Array]:
    """Return consecutive pieces of the last axis, which may extend beyond them."""
    if len(sizes) <= FEW or sum(sizes) >= 2**32:
        return _at_constants(sizes, vector)
    return _at_variables(sizes, vector)


def _at_constants(sizes: tuple[int, ...], vector: jax.Array) -> list[jax.Array]:
    return list(jax.lax.split(vector[..., : sum(sizes)], sizes, vector.ndim - 1))


@functools.partial(jax.custom_jvp, nondiff_argnums=(0,))
def _at_variables(sizes: tuple[int, ...], vector: jax.Array) -> list[jax.Array]:
    """Cut at offsets that the compiler for CPUs does not know.

    XLA compiles equal kernels once. A constant offset makes each slice a kernel of its
    own, along with every operation of the model that it is fused into.
    """
    starts = _trees.opaque(list(np.cumsum((0, *sizes[:-1]), dtype=np.uint32)))
    return [
        jax.lax.dynamic_slice_in_dim(vector, start, size, vector.ndim - 1)
        for start, size in zip(starts, sizes, strict=True)
    ]


@_at_variables.defjvp
def _(sizes: tuple[int, ...], primals: tuple, tangents: tuple) -> tuple[list, list]:
    # The transpose of each dynamic slice would write a whole vector.
    return _at_variables(sizes, *primals), _at_constants(sizes, *tangents)
